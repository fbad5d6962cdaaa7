"""Verification: each kind of damage is named, and nothing else counts as damage."""

import pytest

from rewind.backup.markers import is_marked_damaged, is_recently_verified
from rewind.backup.summary import summarize
from rewind_cluster.backups.errors import RepositoryError, WrongKeyError
from rewind_cluster.backups.keys import BackupKey

KEY = BackupKey.of("ab" * 32)


@pytest.fixture
def points(model):
    """Return three recovery points of one chain, each increment in one file."""
    return [model.run().point for _ in range(3)]


def test_an_intact_chain_gets_one_marker(model, points):
    model.verify()

    (verdict,) = model.verify()

    assert (verdict.problems, verdict.until_us, verdict.events) == ([], points[2].until_us, 18)
    assert len(model.chains[0].others) == 1
    assert is_recently_verified(model.chains[0], model.now_us)


@pytest.mark.parametrize("fault", ["corrupt", "missing", "truncated", "renamed", "renamed to another file's name"])
def test_a_damaged_file_is_named_with_the_last_recovery_point_before_it(model, points, fault):
    files, name = model.repository.files, model.chains[0].reachable[-2]
    path = name.path
    if fault == "corrupt":
        model.corrupt(path)
    elif fault == "truncated":
        files[path] = files[path][:-1]
    elif fault == "missing":
        del files[path]
        path = f"*-{name.number:010}-{name.id}-*"
    else:
        path = f"{path}.old" if fault == "renamed" else name._replace(time_us=name.time_us - 1).path
        files[path] = files.pop(name.path)

    (verdict,) = model.verify()

    assert verdict.problems[0].path.endswith(path)
    assert fault.split()[0] in verdict.problems[0].text
    assert (verdict.until_us, verdict.events) == (points[0].until_us, 14)
    assert not summarize(model.repository, model.chains[0]).ok


def test_a_renamed_last_file_is_named_although_it_leaves_no_hole(model, points):
    path = model.chains[0].head.path
    model.repository.files[f"{path}~"] = model.repository.files.pop(path)

    (verdict,) = model.verify()

    assert ([problem.path for problem in verdict.problems], verdict.until_us) == ([f"{path}~"], points[1].until_us)


@pytest.mark.slow
@pytest.mark.parametrize("keys", [[], [KEY]], ids=["plain", "encrypted"])
def test_a_flipped_bit_is_found_in_every_byte(model, keys):
    model.run(keys=keys)
    model.run(keys=keys)
    path = model.chains[0].head.path
    model.repository.refused = {"write"}

    for place in range(0, len(model.repository.files[path]), 7):
        model.corrupt(path, place)
        assert [problem.path for problem in model.verify(keys=keys)[0].problems] == [path]
        model.corrupt(path, place)


@pytest.mark.usefixtures("points")
def test_all_damaged_files_are_named_at_once(model):
    paths = [model.chains[0].reachable[place].path for place in (0, -1)]
    for path in paths:
        model.corrupt(path)

    (verdict,) = model.verify()

    assert ([problem.path for problem in verdict.problems], verdict.until_us) == (paths, None)


@pytest.mark.usefixtures("points")
def test_a_repaired_chain_is_continued_after_it_has_been_verified(model):
    path = model.chains[0].reachable[0].path
    model.corrupt(path)
    model.verify(ahead_us=10**12)
    assert is_marked_damaged(model.chains[0])
    model.corrupt(path)

    model.verify()

    assert not model.run().point.is_full


@pytest.mark.parametrize(("written", "given"), [([KEY], []), ([], [KEY]), ([KEY], [BackupKey.of("cd" * 32)])])
def test_a_wrong_key_is_not_damage(model, written, given):
    model.run(keys=written)

    with pytest.raises(WrongKeyError):
        model.verify(keys=given)

    assert model.chains[0].others == []


@pytest.mark.usefixtures("points")
def test_a_repository_error_is_not_damage(model):
    model.repository.refused = {"read"}

    with pytest.raises(RepositoryError):
        model.verify()

    assert model.chains[0].others == []


@pytest.mark.usefixtures("points")
def test_a_read_only_repository_can_be_verified_and_unrecorded_damage_is_a_warning(model):
    model.repository.refused = {"write", "delete"}
    intact = model.start_verify().finish()
    model.corrupt(model.chains[0].head.path)

    damaged = model.start_verify().finish()

    assert (intact.result[0].problems, intact.warnings) == ([], [])
    assert "backup run --full" in damaged.warnings[0]


@pytest.mark.usefixtures("points")
def test_a_chain_that_is_pruned_during_its_verification_is_not_damaged(model):
    verifying = model.start_verify()
    for _ in range(6):
        verifying.step()

    point = model.run(full=True, keep_us=0).point

    assert verifying.finish().result == [None]
    assert model.chain_names == [point.chain]


def test_an_unfinished_chain_gets_no_marker(model):
    model.process().start().run_until(lambda: model.repository.files)

    (verdict,) = model.verify()

    assert (verdict.problems, verdict.until_us, model.chains[0].others) == ([], None, [])
