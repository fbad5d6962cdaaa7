"""The S3 repository against a real server."""

import ipaddress
import socket

import psutil
import pytest

from rewind_cluster.backups import s3 as s3_module
from rewind_cluster.backups import s3_failures
from rewind_cluster.backups.errors import MissingFileError, RepositoryError
from rewind_cluster.backups.s3_settings import S3Settings
from rewind_cluster.backups.urls import open_repository

pytestmark = pytest.mark.processes


def test_the_server_of_the_tests_uses_only_loopback_addresses(s3_server):
    connections = psutil.Process(s3_server.pid).net_connections("inet")

    addresses = {address.ip for each in connections for address in (each.laddr, each.raddr) if address}

    assert addresses
    assert all(ipaddress.ip_address(address).is_loopback for address in addresses)


def test_a_listing_is_sorted_and_limited_to_a_prefix_a_folder_and_a_start(s3):
    repository, paths = open_repository(s3), ["a/1/x", "a/1/y", "a/2/x", "ab/1/x", "b/1/x"]
    open_repository(f"{s3}-other/").write("a/1/z", b"")
    for path in reversed(paths):
        repository.write(path, path.encode())

    assert repository.list_files() == [(path, len(path)) for path in paths]
    assert [file.path for file in repository.list_files("a")] == paths[:3]
    assert [file.path for file in repository.list_files("a/", after="a/1/x")] == paths[1:3]
    assert repository.list_files("c") == []


def test_a_range_ends_with_the_file(s3):
    repository = open_repository(s3)
    repository.write("a/1/x", b"0123456789")
    repository.write("a/1/empty", b"")

    assert [repository.read("a/1/x", start, end) for start, end in ((2, 5), (8, 99), (10, 99))] == [b"234", b"89", b""]
    assert repository.read("a/1/empty", 0, 99) == b""


def test_a_deleted_file_is_missing_and_can_be_deleted_again(s3):
    repository = open_repository(s3)
    repository.write("a/1/x", b"x")

    repository.delete("a/1/x")
    repository.delete("a/1/x")

    assert repository.list_files() == repository.hidden_files() == []
    with pytest.raises(MissingFileError):
        repository.read("a/1/x", 0, 1)


@pytest.mark.usefixtures("s3")
def test_a_file_deleted_under_object_lock_is_hidden_until_its_delete_marker_is_removed():
    client, repository = S3Settings("locked", pytest.fail).clients(60, 60)[0], open_repository("s3://locked/p")
    lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}}
    client.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
    client.put_object_lock_configuration(Bucket="locked", ObjectLockConfiguration=lock)
    for path in ("a/1/x", "a/2/x"):
        repository.write(path, b"x")

    repository.delete("a/1/x")

    assert repository.list_files() == [("a/2/x", 1)]
    assert ([file.path for file in repository.hidden_files("a")], repository.hidden_files("a/2")) == (["a/1/x"], [])
    (marker,) = client.list_object_versions(Bucket="locked")["DeleteMarkers"]
    client.delete_object(Bucket="locked", Key=marker["Key"], VersionId=marker["VersionId"])
    assert (repository.read("a/1/x", 0, 9), repository.hidden_files()) == (b"x", [])


def errors_of(url):
    """Return the one-line messages of a listing and a read, neither of which may be taken for a missing file."""
    repository, messages = open_repository(url), []
    for call in (repository.list_files, lambda: repository.read("a/1/x", 0, 1)):
        with pytest.raises(RepositoryError, match=rf"\A{url}: cannot (list|read a/1/x): .*\Z") as raised:
            call()
        messages.append(str(raised.value))
    return messages


@pytest.mark.parametrize(
    ("variable", "value", "cause"),
    [
        ("AWS_SECRET_ACCESS_KEY", "wrong-secret", "SignatureDoesNotMatch"),
        ("AWS_ACCESS_KEY_ID", "nobody", "InvalidAccessKeyId"),
    ],
)
def test_wrong_settings_are_named_in_one_line(s3, monkeypatch, variable, value, cause):
    monkeypatch.setenv(variable, value)

    for message in errors_of(s3):
        assert cause in message
        assert "wrong-secret" not in message


@pytest.mark.usefixtures("s3")
def test_a_missing_bucket_is_no_missing_file():
    assert ["NoSuchBucket" in message for message in errors_of("s3://absent/prefix")] == [True, True]


@pytest.mark.parametrize(("listens", "cause"), [(False, "refused"), (True, "timed out")])
def test_a_server_that_does_not_answer_ends_the_request(s3, monkeypatch, listens, cause):
    monkeypatch.setattr(s3_module, "SILENCE_TIMEOUT_S", 0.2)
    monkeypatch.setattr(s3_failures, "RETRY_FOR_S", 0)
    monkeypatch.setattr(s3_failures, "CONNECT_FOR_S", 0)
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        if listens:
            silent.listen()
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{silent.getsockname()[1]}")

        for message in errors_of(s3):
            assert cause in message
            assert f"127.0.0.1:{silent.getsockname()[1]}" in message
