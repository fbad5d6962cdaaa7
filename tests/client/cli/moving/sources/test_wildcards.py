"""Wildcards give each file once, and never pass over a folder."""

from pathlib import Path

import pytest

from rewind.cli.moving.sources.formats import files_below
from rewind.cli.moving.sources.wildcards import expand_wildcards
from rewind.errors import InvalidArgument


def created(folder, *names):
    for name in names:
        (folder / name).parent.mkdir(exist_ok=True, parents=True)
        (folder / name).touch()
    return [str(folder / name) for name in names]


@pytest.mark.parametrize("pattern", ["**/*.csv", "**", "**/**/*.csv"])
def test_two_stars_stand_for_any_number_of_folders(tmp_path, pattern):
    files = created(tmp_path, "a.csv", "b/b.csv", "b/c/c.csv")
    created(tmp_path, ".hidden/a.csv", "b/.hidden.csv")

    assert expand_wildcards(str(tmp_path / pattern)) == files


@pytest.mark.parametrize("pattern", ["**/*.csv", "*/*.csv", "*/a.csv"])
def test_a_file_is_given_once_whatever_links_lead_to_it(tmp_path, pattern):
    created(tmp_path, "archive/a.csv", "lake/month-1/a.csv", "lake/month-2/a.csv")
    for link, target in {"latest": "month-2", "month-0": "../archive", "here": ".", "month-1/up": ".."}.items():
        (tmp_path / "lake" / link).symlink_to(target)

    found = expand_wildcards(str(tmp_path / "lake" / pattern))

    assert found == [str(tmp_path / f"lake/month-{month}/a.csv") for month in range(3)]


@pytest.mark.parametrize("find", [lambda folder: expand_wildcards(f"{folder}/**/*.csv"), files_below])
def test_a_folder_that_cannot_be_listed_is_an_error_unless_it_is_lost_and_found(tmp_path, monkeypatch, find):
    files, iterdir = created(tmp_path, "a/a.csv"), Path.iterdir

    def listed(folder):
        if folder.name in ("lost+found", "private"):
            raise PermissionError(13, "Permission denied")
        return iterdir(folder)

    monkeypatch.setattr(Path, "iterdir", listed)  # Root may list any folder.
    (tmp_path / "lost+found").mkdir()
    assert list(map(str, find(tmp_path))) == files
    (tmp_path / "private").mkdir()

    with pytest.raises(InvalidArgument, match="private cannot be listed"):
        list(find(tmp_path))
