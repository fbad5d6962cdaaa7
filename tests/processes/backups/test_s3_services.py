"""The S3 repository with the settings that people write and the answers that services give, on a fake server."""

import base64
import hashlib
import os
import re
import socket
import ssl
from functools import cache
from unittest.mock import patch

import botocore.session
import pytest
import trustme
from fake_s3 import refusal, running_fake_s3
from s3_server import s3_variables, use_only

from rewind_cluster.backups import s3_failures
from rewind_cluster.backups.errors import MissingFileError, RepositoryError, RepositoryFullError, UnreadableFileError
from rewind_cluster.backups.urls import open_repository
from rewind_cluster.errors import InvalidArgumentError

URL, PATH, DATA = "s3://bucket/p", "a/1/x", b"0123456789"
DENIED, UNSUPPORTED = refusal(403, "AccessDenied"), refusal(501, "NotImplemented")
WEB_PAGE = (200, b"<html><body>Sign in</body></html>", {})
shared_loader = cache(botocore.session.create_loader)  # Loading the description of S3 would be most of each test.


@pytest.fixture(autouse=True)
def pauses(monkeypatch):
    """Return the pauses between retries, which take only simulated time."""
    taken = []
    monkeypatch.setattr(s3_failures, "sleep", taken.append)
    monkeypatch.setattr(s3_failures, "monotonic", lambda: sum(taken))
    return taken


@pytest.fixture(autouse=True)
def server():
    """Return a server with one file. No other host can be reached, even if a setting is misread."""
    resolve = socket.getaddrinfo

    def only_loopback(host, *rest):
        if host != "127.0.0.1":
            pytest.fail(f"a request was meant for {host}")
        return resolve(host, *rest)

    with patch.dict(os.environ), pytest.MonkeyPatch.context() as patches, running_fake_s3() as server:
        patches.setattr(socket, "getaddrinfo", only_loopback)
        patches.setattr(botocore.session, "create_loader", shared_loader)
        use_only(patches, s3_variables(server.endpoint))
        server.objects[f"p/{PATH}"] = DATA
        yield server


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


def test_a_download_that_breaks_off_is_repeated(server, pauses):
    cut = (206, DATA[:4], {"Content-Length": "10", "Content-Range": "bytes 0-9/10"})
    server.override = lambda _: None if pauses else cut

    assert read() == DATA


def test_a_service_may_ignore_ranges(server):
    server.override = lambda _: (200, DATA, {"ETag": '"1"'})

    parts = [open_repository(URL).read(PATH, *each) for each in ((2, 5), (8, 99), (10, 99))]

    assert parts == [b"234", b"89", b""]


@pytest.mark.parametrize(
    ("status", "code"), [(403, "InvalidObjectState"), (403, "AccessDenied"), (400, "KMS.DisabledException")]
)
def test_an_object_that_is_listed_but_not_returned_is_unreadable(server, status, code):
    server.override = lambda request: request.key and refusal(status, code)

    with pytest.raises(UnreadableFileError, match=f"{PATH} cannot be read: {code}"):
        read()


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


@pytest.mark.parametrize("form", ["{}\n", '"{}"\r', " '{}' "])
def test_line_ends_and_quotes_are_not_part_of_variables_or_of_the_url(server, form):
    os.environ |= {"AWS_REGION": "eu-west-1", "AWS_SESSION_TOKEN": "", "AWS_PROFILE": ""}
    os.environ |= {name: form.format(value) for name, value in os.environ.items() if name.startswith("AWS_")}

    assert open_repository(form.format(URL)).read(PATH, 0, 99) == DATA
    assert re.search(r"Credential=test/\d+/eu-west-1/s3", server.requests[0].headers["Authorization"])


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("AWS_ENDPOINT_URL", "127.0.0.1:1"),
        ("AWS_ENDPOINT_URL", "http://user:hidden@127.0.0.1:1"),
        ("AWS_SESSION_TOKEN", "hidden\nhidden"),
        ("AWS_REGION", "us-east-1 # Virginia"),
        ("AWS_ACCESS_KEY_ID", ""),
        ("AWS_SECRET_ACCESS_KEY", ""),
        ("AWS_ALLOW_HTTP", "false"),
        ("AWS_PROFILE", "absent"),
        ("AWS_CA_BUNDLE", "/absent"),
        ("AWS_CA_BUNDLE", os.devnull),
    ],
)
def test_an_invalid_variable_is_named_before_any_request(server, name, value):
    os.environ[name] = value

    with pytest.raises(RepositoryError, match=rf"\A.*{name}.*\Z") as raised:
        open_repository(URL)
    assert "hidden" not in str(raised.value)
    assert not server.requests


def test_a_profile_gives_the_credentials_and_the_region(server, tmp_path):
    del os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
    with pytest.raises(RepositoryError, match="there are no credentials"):
        read()
    profile = b"[profile shop]\r\nregion=eu-west-2\r\naws_access_key_id=shop\r\naws_secret_access_key=s\r\n"
    (tmp_path / "config").write_bytes(profile)
    os.environ |= {"AWS_PROFILE": "shop", "AWS_CONFIG_FILE": str(tmp_path / "config")}

    assert read() == DATA
    assert re.search(r"Credential=shop/\d+/eu-west-2/s3", server.requests[0].headers["Authorization"])


def test_a_pod_s_token_is_exchanged_for_the_credentials_of_its_role(server, tmp_path):
    del os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
    (tmp_path / "token").write_bytes(b"token")
    os.environ["AWS_WEB_IDENTITY_TOKEN_FILE"] = str(tmp_path / "token")
    os.environ["AWS_ROLE_ARN"] = "arn:aws:iam::000000000000:role/backup"
    granted = b"""<Response><AssumeRoleWithWebIdentityResult><Credentials>
        <AccessKeyId>role</AccessKeyId><SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken>
        <Expiration>2999-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleWithWebIdentityResult></Response>"""
    server.override = lambda request: request.command == "POST" and (200, granted, {})

    assert read() == DATA
    assert "Credential=role/" in server.requests[-1].headers["Authorization"]


def test_the_other_variables_of_version_0_3_still_apply(server):
    os.environ["AWS_ENDPOINT"] = os.environ.pop("AWS_ENDPOINT_URL")
    os.environ |= {"AWS_TOKEN": "t", "AWS_REQUEST_PAYER": "true"}
    os.environ |= {"AWS_SERVER_SIDE_ENCRYPTION": "aws:kms", "AWS_SSE_KMS_KEY_ID": "k"}
    key = base64.b64encode(bytes(32)).decode()

    open_repository(URL).write(PATH, DATA)
    os.environ |= {"AWS_SERVER_SIDE_ENCRYPTION": "sse-c", "AWS_SSE_CUSTOMER_KEY_BASE64": key}
    read()

    put, get = (request.headers for request in server.requests)
    names = ("security-token", "request-payer", "server-side-encryption", "server-side-encryption-aws-kms-key-id")
    assert [put[f"x-amz-{name}"] for name in names] == ["t", "requester", "aws:kms", "k"]
    assert get["x-amz-server-side-encryption-customer-key"] == key


@pytest.mark.parametrize("variable", ["AWS_CA_BUNDLE", "SSL_CERT_FILE"])
def test_a_private_certificate_authority_is_trusted_once_it_is_named(tmp_path, pauses, variable):
    authority, tls = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(tls)
    authority.cert_pem.write_to_path(tmp_path / "authority.crt")

    with running_fake_s3(tls) as secure:
        os.environ["AWS_ENDPOINT_URL"] = secure.endpoint
        with pytest.raises(RepositoryError, match=r"certificate of 127\.0\.0\.1:\d+ is not trusted.*AWS_CA_BUNDLE"):
            read()
        os.environ[variable] = str(tmp_path / "authority.crt")

        assert open_repository(URL).list_files() == []
    assert not pauses


@pytest.mark.parametrize(
    ("url", "advice"),
    [
        ("s3://bucket/p?region=eu-west-1", "AWS_REGION"),
        ("s3://bucket/p?endpoint=http://127.0.0.1/", "AWS_ENDPOINT_URL"),
        ("s3://127.0.0.1:9000/bucket", "AWS_ENDPOINT_URL"),
        ("s3://key:hidden/hidden@bucket/p", "AWS_ACCESS_KEY_ID"),
        ("s3://my bucket/p", "bucket's name"),
        ("s3:///p", "bucket's name"),
        ("s3://bucket/a/../b", "prefix"),
    ],
)
def test_a_url_that_would_be_misread_is_refused(url, advice):
    with pytest.raises(InvalidArgumentError, match=advice) as raised:
        open_repository(url)

    assert "hidden" not in str(raised.value)


@pytest.mark.parametrize("prefix", ["p ", "p?region=x"])
def test_a_final_slash_reaches_a_prefix_that_version_0_3_took_literally(server, prefix):
    server.objects[f"{prefix}/old"] = DATA

    assert open_repository(f"s3://bucket/{prefix}/").read("old", 0, 99) == DATA
