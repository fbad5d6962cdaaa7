"""Exports against those of the last release. `tox -e upgrade` installs that, and names it in `OLD_PYTHON`."""

import os
import subprocess
from random import Random

import pytest
from client_lab.copied_contexts import STREAMS, Context


def old_export(context, *words):
    options = ["--servers", context._url, "--timeout", "60", "--context", context.name]
    command = [os.environ["OLD_PYTHON"], "-P", "-m", "rewind", *options, "export", *words]
    return subprocess.run(command, stdout=subprocess.PIPE, encoding="utf-8", check=True).stdout


@pytest.mark.parametrize("ordered", [True, False])
def test_an_export_beside_no_deletion_has_the_bytes_of_the_last_release(original, tmp_path, ordered):
    original, random, times = Context(original.store, original._url, tmp_path, ordered=ordered), Random(1), []
    for stream in STREAMS:
        original.append(stream, 3)
    for _ in range(2):
        original.change(random, 30)
        times.append(original.append("s1").time.isoformat())
    forms = [[], ["s1"], ["--prefix", "s2"], ["--consistency", "any"], ["--after", times[0]], ["--until", times[1]]]

    for words in forms + [["--keep-positions"]] * ordered:
        assert original.export(*words) == old_export(original, *words), words


def test_the_parts_of_the_last_release_are_imported_together(original):
    parts, after = [], []
    for streams in STREAMS[:5], STREAMS[3:9], STREAMS[6:12]:
        for stream in streams:
            original.append(stream, 3)
        original.store.truncate_stream(streams[-1], 2)
        original.store.erase(streams[-2], [2])
        end = original.append("last").time.isoformat()
        parts.append(old_export(original, *after, "--until", end))
        after = ["--after", end]

    copy, refused = original.copy(*parts)

    assert original.differences(copy) == refused == set()
