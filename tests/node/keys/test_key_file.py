"""The cluster key file: rotation steps and operators' mistakes. Also the audit log of refusals."""

import os
import stat
from base64 import b64encode

import pytest
from structlog.testing import CapturingLogger

from rewind_cluster.access.keys import ClusterKey
from rewind_node.base.logs import AUDIT_LINES_MAX, AUDIT_QUIET_US, Audit
from rewind_node.config.config_text import path_of
from rewind_node.exits import UsageError
from rewind_node.keys import key_file
from rewind_node.keys.key_file import KeyFile, read_keys


@pytest.fixture
def path(tmp_path):
    key_file.make(tmp_path / "cluster.key")
    return tmp_path / "cluster.key"


def test_the_keys_derived_from_a_secret_never_change():
    key = ClusterKey.of("ab" * 32)

    pairs = key.clients_port, key.peers_port, key.node, key.administrator

    assert [pair.public[:16] for pair in pairs] == [
        "69eeab38c3dcaaa3",
        "cb5595ec0c71b279",
        "d4adec90b7af2543",
        "95213f29b895b092",
    ]
    assert not any(each.secret in repr(key) for each in (key, *pairs))


def test_three_steps_leave_another_secret_and_the_files_mode(path):
    path.chmod(0o640)
    (old,) = read_keys(path)

    key_file.add(path)
    first, new = read_keys(path)
    key_file.swap(path)
    key_file.drop(path)

    assert first == old != new
    assert read_keys(path) == (new,)
    modes = {each.name: stat.S_IMODE(each.stat().st_mode) for each in path.parent.iterdir()}
    assert modes == {"cluster.key": 0o640, "cluster.key.before-drop": 0o600}
    assert read_keys(path.with_name("cluster.key.before-drop")) == (new, old)


@pytest.mark.parametrize("swaps", range(4))
def test_drop_deletes_only_the_old_secret_and_cancel_only_the_new_one(path, swaps):
    key_file.add(path)
    old, new = read_keys(path)
    for _ in range(swaps):
        key_file.swap(path)
    before = path.read_text()
    refused, allowed = (key_file.cancel, key_file.drop) if swaps % 2 else (key_file.drop, key_file.cancel)

    with pytest.raises(UsageError, match=r"left as it is.*--swap"):
        refused(path)
    assert path.read_text() == before
    allowed(path)

    assert read_keys(path) == ((new,) if swaps % 2 else (old,))


def test_a_second_swap_says_that_it_takes_the_first_back(path):
    key_file.add(path)

    assert ["takes the swap back" in key_file.swap(path) for _ in range(3)] == [False, True, False]


@pytest.mark.parametrize("fields", ["", 'new = ["x"]\nrevision = -1\n'], ids=["of 0.2.0", "edited"])
def test_a_file_that_marks_no_secret_as_new_goes_by_position(path, fields):
    one, two = "1" * 64, "2" * 64
    path.write_text(f"{fields}secrets = {[one, two]}")

    key_file.swap(path)
    key_file.drop(path)

    assert read_keys(path) == (ClusterKey.of(two),)


def test_a_file_without_line_ends_is_to_be_copied_again_not_made_again(path):
    path.write_text(path.read_text().replace("\n", " "))

    with pytest.raises(UsageError, match=r"lost its line ends: copy it again$"):
        read_keys(path)


@pytest.mark.parametrize("step", [key_file.make, key_file.swap, key_file.drop, key_file.cancel])
def test_no_step_loses_the_only_secret(path, step):
    before = path.read_text()

    with pytest.raises(UsageError, match="--add"):
        step(path)

    assert path.read_text() == before


@pytest.mark.parametrize(("encoding", "newline"), [("utf-8-sig", "\r\n"), ("utf-16", "\r\n"), ("utf-8", "\r")])
def test_it_is_read_however_it_was_saved(path, encoding, newline):
    keys = read_keys(path)

    path.write_text(path.read_text(), encoding=encoding, newline=newline)

    assert read_keys(path) == keys


@pytest.mark.usefixtures("quiet_logs")
def test_a_half_copied_file_changes_nothing_and_its_secret_is_not_repeated(path):
    file = KeyFile(path)
    keys = file.keys
    key_file.add(path)
    text = path.read_text().rstrip()

    for length in range(len(text)):
        path.write_text(text[:length])
        file.refresh()
        assert file.keys == keys
        assert file.error
        assert keys[0].secret[:8] not in file.error
    path.write_text(text)
    file.refresh()

    assert (len(file.keys), file.error) == (2, "")


def test_a_pipe_is_read_only_once(path):
    reading, writing = os.pipe()
    os.write(writing, path.read_bytes())
    os.close(writing)
    file = KeyFile(path_of(f"/dev/fd/{reading}"))
    os.close(reading)

    file.refresh()

    assert (file.keys, file.error) == (read_keys(path), "")


def test_a_secret_that_is_given_for_its_path_is_not_repeated(path):
    text, secret = path.read_text(), read_keys(path)[0].secret
    packed = b64encode(text.encode()).decode()

    for given in (text, secret, packed, f"-----BEGIN PRIVATE KEY-----\n{secret[:20]}\n"):
        with pytest.raises((ValueError, UsageError)) as refusal:
            read_keys(path_of(given))

        assert secret[:20] not in str(refusal.value)
        assert packed[-60:-20] not in str(refusal.value)


def test_a_flood_of_refusals_is_counted_and_hides_no_other_kind_of_line():
    log = CapturingLogger()
    audit = Audit(log)

    for number in range(4 * AUDIT_LINES_MAX):
        audit.note(0, "refused", host=str(number // 2))
    audit.note(0, "denied")
    audit.note(AUDIT_QUIET_US, "refused", host="0")

    *refused, denied, counted, again = log.calls
    assert [call.kwargs["host"] for call in refused] == list(map(str, range(AUDIT_LINES_MAX)))
    assert (denied.args, counted.kwargs["lines"], again.args) == (("denied",), 3 * AUDIT_LINES_MAX, ("refused",))
