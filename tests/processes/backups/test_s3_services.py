"""The S3 repository with the answers that services give, on a fake server."""

import base64
import hashlib
import re
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest
from botocore.retries.standard import ThrottledRetryableChecker, TransientRetryableChecker
from fakes.proxy import running_proxy
from fakes.s3 import DATA, PATH, URL, Request, refusal
from real_nodes.s3_server import s3_variables, use_only

from rewind.backup.purging import Purge
from rewind.cli import program
from rewind_cluster.backups import s3
from rewind_cluster.backups.errors import (
    MissingFileError,
    ReadsRefusedError,
    RepositoryError,
    RepositoryFullError,
    UnreadableFileError,
)
from rewind_cluster.backups.urls import open_repository
from rewind_node.testing import MemoryCluster

pytestmark = pytest.mark.usefixtures("pauses", "server")

DENIED, UNSUPPORTED = refusal(403, "AccessDenied"), refusal(501, "NotImplemented")
AMBIGUOUS = [
    DENIED,
    refusal(403, "InvalidObjectState"),
    refusal(400, "KMS.DisabledException"),
    refusal(500, "InternalError"),
    refusal(404, "NoSuchKey"),
]
WEB_PAGE = (200, b"<html><body>Sign in</body></html>", {})


def read():
    return open_repository(URL).read(PATH, 0, 99)


def test_an_upload_has_the_checksum_for_object_lock_and_nothing_that_other_services_lack(server):
    open_repository(URL).write("new", DATA)

    (request,) = server.requests
    assert base64.b64decode(request.headers["Content-MD5"]) == hashlib.md5(DATA, usedforsecurity=False).digest()
    assert not re.search("checksum|trailer|expect", str(request.headers).lower())
    assert server.objects["p/new"] == DATA


@pytest.mark.parametrize(
    "answer",
    [refusal(503, "SlowDown"), refusal(400, "RequestTimeout"), (429, b"", {}), (502, b"<html>Bad<hr></html>", {})],
    ids=lambda answer: answer[0],
)
def test_each_request_outlasts_a_minute_of_transient_failures(server, pauses, answer):
    repository = open_repository(URL)
    server.override = lambda _: answer if sum(pauses) < 60 else None

    def after_failures(call, *arguments):
        pauses.clear()
        return call(*arguments)

    after_failures(repository.write, "new", DATA)
    after_failures(repository.delete, PATH)

    assert after_failures(repository.list_files) == [("new", 10)]
    assert after_failures(repository.read, "new", 0, 99) == DATA


def test_retries_end_and_a_busy_service_is_no_damage(server, pauses):
    server.override = lambda request: request.key and refusal(503, "SlowDown")

    with pytest.raises(RepositoryError, match="SlowDown"):
        read()
    assert sum(pauses[:-1]) < 60 <= sum(pauses)


@pytest.mark.parametrize(
    "headers",
    [
        {"Content-Length": "10", "Content-Range": "bytes 0-9/10"},
        {"Content-Range": "bytes 0-9/10"},  # A proxy has buffered what it got, and given it a length of its own.
        {"Content-Range": "bytes 0-9/*"},
        {"Content-Range": "bytes 0-3/10"},
    ],
)
def test_a_download_that_breaks_off_is_repeated(server, pauses, headers):
    cut = (206, DATA[:4], headers)
    server.override = lambda _: None if pauses else cut

    assert read() == DATA


def test_a_service_may_ignore_ranges(server):
    server.override = lambda _: (200, DATA, {"ETag": '"1"'})

    parts = [open_repository(URL).read(PATH, *each) for each in ((2, 5), (8, 99), (10, 99))]

    assert parts == [b"234", b"89", b""]


def test_what_botocore_would_retry_is_retried_whichever_status_it_has(server):
    codes = [*ThrottledRetryableChecker._THROTTLED_ERROR_CODES, *TransientRetryableChecker._TRANSIENT_ERROR_CODES]
    answers = [refusal(status, code) for status in (400, 403) for code in (*codes, "KMS.ThrottlingException")]
    repository = open_repository(URL)
    server.override = lambda _: pending.pop() if pending else None

    for answer in answers:
        pending = [answer] * 3
        assert repository.read(PATH, 0, 99) == DATA
    pending = [refusal(200, "InternalError"), (200, b"<ListBucketResult><Contents>", {})]
    assert repository.list_files() == [(PATH, 10)]


@pytest.mark.parametrize("answer", AMBIGUOUS, ids=lambda answer: answer[1][13:25])
def test_a_file_is_damaged_if_it_is_refused_while_another_is_returned(server, answer):
    server.objects["p/a/2/y"] = DATA
    server.override = lambda request: answer if request.key.endswith(PATH) else None

    with pytest.raises(MissingFileError if b"NoSuchKey" in answer[1] else UnreadableFileError, match=PATH):
        read()


@pytest.mark.parametrize("may_write", [False, True])
@pytest.mark.parametrize("answer", AMBIGUOUS, ids=lambda answer: answer[1][13:25])
def test_a_service_that_returns_no_file_has_damaged_none(server, answer, may_write):
    server.objects["p/a/2/y"] = DATA
    before = dict(server.objects)
    server.override = lambda request: request.command == "GET" and request.key and answer

    with pytest.raises(ReadsRefusedError):
        open_repository(URL, may_write=may_write).read(PATH, 0, 99)
    assert server.objects == before
    assert any(request.command == "PUT" for request in server.requests) == may_write


def test_a_refusal_that_ends_before_another_file_is_tried_is_no_damage(server):
    server.objects["p/a/2/y"] = DATA
    server.override = lambda _: DENIED if len(server.requests) == 1 else None

    assert read() == DATA


def test_all_files_are_damaged_if_only_a_new_one_can_be_read(server):
    server.override = lambda request: request.key.endswith(PATH) and refusal(400, "KMS.DisabledException")

    with pytest.raises(UnreadableFileError, match=r"KMS\.DisabledException"):
        open_repository(URL, may_write=True).read(PATH, 0, 99)


def test_verify_gives_no_verdict_and_leaves_no_marker_while_all_reads_are_refused(server, capsys):
    with MemoryCluster(partitions=1) as cluster:
        assert program.run(["--servers", cluster.url, "backup", "run", URL]) == 0
    before, _ = dict(server.objects), capsys.readouterr()
    server.override = lambda request: request.command == "GET" and request.key and DENIED

    codes = [program.run(["backup", *words.split(), URL]) for words in ("verify", "verify --latest", "list")]

    assert (codes, server.objects) == ([1, 1, 0], before)
    assert "damaged" not in capsys.readouterr().out


def test_a_purge_whose_reads_are_refused_does_not_advise_to_remove_its_new_backup(server, capsys, monkeypatch):
    def refuse_reads_and_find(purge, point, find=Purge._find_remains):
        with monkeypatch.context() as patch:
            patch.setattr(server, "override", lambda request: request.command == "GET" and request.key and DENIED)
            return find(purge, point)

    monkeypatch.setattr(Purge, "_find_remains", refuse_reads_and_find)
    server.objects.clear()

    with MemoryCluster(partitions=1) as cluster:
        assert program.run(["--servers", cluster.url, "backup", "purge", URL]) == 1

    assert "nor any other file" in (errors := capsys.readouterr().err)
    assert "is an older chain" not in errors


@pytest.mark.parametrize(
    ("answer", "cause"),
    [
        (DENIED, "AccessDenied"),
        (refusal(403, "RequestTimeTooSkewed", "Too\nlarge."), "Too large: set this machine's clock"),
        ((404, b"no such route", {}), "HTTP status 404"),
        ((301, b"", {"Location": "https://127.0.0.1/"}), "redirects to https://127.0.0.1/"),
        (WEB_PAGE, "check AWS_ENDPOINT_URL"),
    ],
)
def test_a_failure_of_the_whole_service_is_neither_damage_nor_an_empty_listing(server, pauses, answer, cause):
    repository = open_repository(URL)
    server.override = lambda _: answer

    for call in (repository.list_files, repository.hidden_files, read):
        with pytest.raises(RepositoryError, match=rf"\A{URL}: cannot .*{cause}.*\Z"):
            call()
    assert not pauses


def test_a_bucket_in_another_region_is_found(server):
    moved = (*refusal(301, "PermanentRedirect")[:2], {"x-amz-bucket-region": "eu-west-1"})
    server.override = lambda request: None if "/eu-west-1/" in request.headers["Authorization"] else moved

    assert read() == DATA


@pytest.mark.parametrize(("status", "code"), [(507, "XMinioStorageFull"), (403, "QuotaExceeded")])
def test_a_full_bucket_is_reported_without_retries(server, pauses, status, code):
    server.override = lambda _: refusal(status, code)

    with pytest.raises(RepositoryFullError, match=code):
        open_repository(URL).write(PATH, DATA)
    assert not pauses


def test_not_found_is_believed_only_if_the_file_is_not_listed(server):
    repository = open_repository(URL)
    server.override = lambda request: request.key and (404, b"", {})

    repository.delete("absent")
    with pytest.raises(MissingFileError):
        repository.read("absent", 0, 1)
    with pytest.raises(RepositoryError, match=f"cannot delete {PATH}"):
        repository.delete(PATH)


@pytest.mark.parametrize("has_tokens", [True, False])
def test_a_listing_has_all_pages_despite_odd_keys(server, has_tokens):
    odd = ["b/../x", "b/./x", "b//x"]
    server.objects |= {f"p/{path}": b"" for path in ("", "a/1/", *odd)}
    if not has_tokens:
        server.override = lambda request: (200, re.sub(b"<Next.*Token>", b"", server.answer(request)[1]), {})

    assert [file.path for file in open_repository(URL).list_files()] == [PATH, *odd]


def test_a_listing_that_does_not_advance_fails(server):
    page = b"<IsTruncated>true</IsTruncated><NextContinuationToken>0</NextContinuationToken>"
    server.override = lambda _: (200, b"<ListBucketResult>%b</ListBucketResult>" % page, {})

    with pytest.raises(RepositoryError, match="cuts the listing short"):
        open_repository(URL).list_files()


def test_old_versions_are_found_on_later_pages(server):
    version = b"<Version><Key>p/%b</Key><IsLatest>%b</IsLatest><Size>1</Size></Version>"
    pages = {
        None: version % (b"a", b"true") + b"<IsTruncated>true</IsTruncated><NextKeyMarker>p/a</NextKeyMarker>",
        "p/a": version % (b"b", b"false"),
    }
    listing = b"<ListVersionsResult>%b</ListVersionsResult>"
    server.override = lambda request: (200, listing % pages[request.query.get("key-marker")], {})

    assert [file.path for file in open_repository(URL).hidden_files()] == ["b"]


def versioning(content):
    return 200, b"<VersioningConfiguration>%b</VersioningConfiguration>" % content, {}


@pytest.mark.parametrize(("listing", "status"), [(DENIED, versioning(b"")), (UNSUPPORTED, UNSUPPORTED), (None, None)])
def test_a_bucket_that_never_had_versioning_hides_nothing(server, listing, status):
    server.override = lambda request: listing if "versions" in request.query else status

    assert open_repository(URL).hidden_files() == []


@pytest.mark.parametrize(
    ("listing", "status", "headers"),
    [
        (DENIED, versioning(b"<Status>Suspended</Status>"), {}),
        (DENIED, UNSUPPORTED, {}),
        (UNSUPPORTED, DENIED, {}),
        (None, None, {"x-amz-delete-marker": "true"}),
    ],
)
def test_versions_that_cannot_be_listed_are_not_taken_for_none(server, listing, status, headers):
    repository = open_repository(URL)
    server.override = lambda _: (204, b"", headers)
    repository.delete(PATH)
    server.override = lambda request: listing if "versions" in request.query else status

    with pytest.raises(RepositoryError, match="cannot list the old versions"):
        repository.hidden_files()


@pytest.mark.parametrize(("idle_s", "retries"), [(0, 1), (s3.IDLE_S, 0)], ids=["in use", "idle"])
def test_connections_that_a_proxy_has_forgotten_cost_one_attempt_at_most(server, pauses, monkeypatch, idle_s, retries):
    together = Barrier(3)
    monkeypatch.setattr(Request, "protocol_version", "HTTP/1.1")  # It keeps connections open.
    monkeypatch.setattr(s3, "SILENCE_TIMEOUT_S", 2.0)
    monkeypatch.setattr(s3, "monotonic", lambda: 0)
    with running_proxy(server.server_port) as proxy, ThreadPoolExecutor(together.parties) as threads:
        use_only(monkeypatch, s3_variables(f"http://127.0.0.1:{proxy.port}"))
        repository = open_repository(URL)
        server.override = lambda _: [together.wait(20), None][1]
        list(threads.map(lambda _: repository.read(PATH, 0, 99), range(together.parties)))
        server.override = lambda _: None

        proxy.forget_all()
        monkeypatch.setattr(s3, "monotonic", lambda: idle_s)

        assert repository.read(PATH, 0, 99) == DATA
        assert len(pauses) == retries
