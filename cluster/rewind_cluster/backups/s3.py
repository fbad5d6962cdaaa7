"""A repository in an S3 bucket. Backups need only the oldest requests, which every compatible service has.

A refused read is the fault of one file only if another file can be read between two refusals. Otherwise it is that of
the service or the credentials, which is no damage. After such a failure, the settings and credentials are read again.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from http import HTTPStatus
from threading import Lock
from time import monotonic
from typing import Any, NamedTuple

from botocore.exceptions import BotoCoreError, ClientError, IncompleteReadError

from rewind_cluster.backups.errors import (
    DamagedFileError,
    MissingFileError,
    ReadsRefusedError,
    RepositoryError,
    RepositoryFullError,
    UnreadableFileError,
)
from rewind_cluster.backups.repository import HiddenFile, OnUnreadable, StoredFile, folder_prefix
from rewind_cluster.backups.s3_failures import CREDENTIAL_CODES, Retrier, cause_of, code_of, is_full
from rewind_cluster.backups.s3_settings import S3Settings, prefer_session_token

SILENCE_TIMEOUT_S = 30.0
UPLOAD_TIMEOUT_S = 300.0  # A proxy may take a whole file and then forward it. The largest takes this long at 2 Mbit/s.
IDLE_S = 20.0  # S3 closes idle connections after about this long, and a firewall may have forgotten older ones.
EXPECT_BYTES_MIN = 1024 * 1024  # Sending a smaller file in vain costs less than asking first.
# These answers may concern one object or the whole service.
AMBIGUOUS_CODE = re.compile(r"AccessDenied.*|KMS\..*|InternalError|InvalidObjectState|NoSuchKey|403|404")
SAMPLE_FILES = 8  # So many other files are tried after a refused read. Then a new one is, if it may be written.
TEST_FILE = "rewind-read-test"  # It is written if none of them can be read. Listings leave it out.
UNSUPPORTED_CODES = ("NotImplemented", "501")
_ROOT_ELEMENTS = {
    "ListObjectsV2": rb"<(\w+:)?List(Bucket|Objects)",
    "ListObjectVersions": rb"<(\w+:)?List\w*Versions",
    "GetBucketVersioning": rb"<(\w+:)?\w*Versioning",
}


class _Clients(NamedTuple):
    """Two clients of `botocore` that differ in their timeouts."""

    general: Any
    uploads: Any


class S3Repository:
    """A repository at `s3://BUCKET/PREFIX`. The other arguments are those of `open_repository`."""

    def __init__(self, url: str, warn: Callable[[str], None] = lambda _: None, *, may_write: bool = False) -> None:
        self.url = url
        self._bucket, _, prefix = url.removeprefix("s3://").partition("/")
        self._prefix = folder_prefix(prefix.strip("/"))
        self._may_write = may_write
        self._has_seen_versions = False
        self._readable_path = ""  # This file could be read when another was last refused.
        self._retrier = Retrier()
        self._clients: _Clients | None = None
        self._used_s = monotonic()
        self._opening = Lock()
        with self._errors("open it"):
            self._settings = S3Settings(self._bucket, warn)
            self._open()

    def list_files(
        self,
        folder: str = "",
        after: str = "",
        on_unreadable: OnUnreadable | None = None,  # noqa: ARG002 - a bucket is listed without entering folders
    ) -> list[StoredFile]:
        """Return the files below a folder, sorted by path."""
        with self._errors(f"list {folder}"):
            files = self._objects(folder_prefix(folder), after)
            # Consoles store a folder as an empty object whose name ends with a slash.
            files = (file for file in files if not file.path.endswith("/") and file.path != TEST_FILE)
            return sorted(file for file in files if file.path > after)

    def hidden_files(self, folder: str = "") -> list[HiddenFile]:
        """Return the files below a folder that have an old version with any bytes."""
        with self._errors(f"list the old versions in {folder or 'it'} (s3:ListBucketVersions)"):
            try:
                paths = set(self._old_versions(folder_prefix(folder)))
            except ClientError as error:
                if self._may_have_versions(error):
                    raise
                return []
        return [HiddenFile(path, "an old version") for path in sorted(paths - {TEST_FILE})]

    def read(self, path: str, start: int, end: int) -> bytes:
        """Return a range of a file."""
        download = partial(self._download, path, start, end)
        with self._errors(f"read {path}"):
            try:
                return self._call(download) if start < end else b""
            except ClientError as error:
                self._check_refusal(path, error)
                code = code_of(error)
            try:  # The service may have recovered just before the other file was read.
                return self._call(download, code)
            except ClientError as error:
                if code_of(error) == "NoSuchKey":
                    raise MissingFileError(path) from None
                if code_of(error) == code:
                    raise UnreadableFileError(path, cause_of(error)) from error
                raise

    def write(self, path: str, data: bytes) -> None:
        """Store a file with one request, because an interrupted multipart upload leaves parts behind."""
        parameters = self._settings.for_write(data)
        with self._errors(f"write {path}"):
            self._call(lambda clients: clients.uploads.put_object(**parameters, Key=self._prefix + path))

    def delete(self, path: str) -> None:
        """Delete a file, if it exists."""
        with self._errors(f"delete {path}"):
            try:
                self._request("delete_object", Key=self._prefix + path)
            except ClientError as error:
                if code_of(error) not in ("NoSuchKey", "404") or self._is_listed(path):
                    raise

    def _open(self) -> _Clients:
        with self._opening:
            if (clients := self._clients) is None:
                clients = _Clients(*self._settings.clients(SILENCE_TIMEOUT_S, SILENCE_TIMEOUT_S, UPLOAD_TIMEOUT_S))
                for client in clients:
                    client.meta.events.register("before-parse.s3", self._check_answer)
                clients.uploads.meta.events.register("before-send.s3.PutObject", _send_small_file_at_once)
                self._clients = clients
            return clients

    def _call[T](self, request: Callable[[_Clients], T], final_code: str | None = None) -> T:
        """Return a request's result, after retries. Refused credentials are loaded once more: they may be renewed."""
        try:
            return self._retrier.call(partial(self._attempt, request, self._open()), final_code)
        except ClientError as error:
            if code_of(error) not in CREDENTIAL_CODES:
                raise
        prefer_session_token()
        self._clients = None
        return self._retrier.call(partial(self._attempt, request, self._open()), final_code)

    def _attempt[T](self, request: Callable[[_Clients], T], clients: _Clients) -> T:
        """Make a request once. Pooled connections that may be lost are not used: each would take a whole timeout."""
        if monotonic() - self._used_s >= IDLE_S:
            self._close_connections(clients)
        try:
            return request(clients)
        except BotoCoreError:
            self._close_connections(clients)
            raise
        finally:
            self._used_s = monotonic()

    def _close_connections(self, clients: _Clients) -> None:
        """Close the pooled connections. Requests in flight go on, and later ones connect again."""
        for client in clients:
            client.close()

    def _request(self, operation: str, **parameters: str) -> Any:
        return self._call(
            lambda clients: getattr(clients.general, operation)(**self._settings.for_bucket, **parameters)
        )

    def _check_refusal(self, path: str, error: ClientError) -> None:
        """Raise unless a refused read may be the fault of a file that exists."""
        if not AMBIGUOUS_CODE.fullmatch(code_of(error)):
            raise error
        if not self._is_listed(path):
            raise MissingFileError(path) from None
        if not self._can_read_another(path):
            raise ReadsRefusedError(
                f"{self.url}: cannot read {path}, nor any other file that was tried: {cause_of(error)}; "
                "check the service, the permissions and the storage class"
            ) from error

    def _can_read_another(self, path: str) -> bool:
        """Try files of all ages in the cluster's folder, and then a new one, because all may need a lost KMS key."""
        if self._readable_path not in ("", path) and self._can_read(self._readable_path):
            return True
        files = self._objects(path.partition("/")[0], "")
        others = sorted((file.path for file in files if file.size and file.path != path), reverse=True)
        if found := next(filter(self._can_read, others[:: len(others) // SAMPLE_FILES + 1]), None):
            self._readable_path = found
            return True
        is_readable = False
        if self._may_write:
            with suppress(RepositoryError):
                self.write(TEST_FILE, b"test")
                is_readable = self._can_read(TEST_FILE)
                self.delete(TEST_FILE)
        return is_readable

    def _can_read(self, path: str) -> bool:
        try:
            return bool(self._download(path, 0, 1, self._open()))
        except BotoCoreError, ClientError:
            return False

    def _is_listed(self, path: str) -> bool:
        """Return whether a file exists. This raises if the service as a whole fails or refuses this user."""
        return any(file.path == path for file in self._objects(path, ""))

    def _objects(self, prefix: str, after: str) -> Iterator[StoredFile]:
        position = {"StartAfter": self._prefix + after} if after and not self._settings.is_express else {}
        while True:
            page = self._request("list_objects_v2", Prefix=self._prefix + prefix, **position)
            rows, token = page.get("Contents", ()), page.get("NextContinuationToken")
            yield from (StoredFile(row["Key"].removeprefix(self._prefix), row["Size"]) for row in rows)
            if not page.get("IsTruncated", token):
                return
            if token:
                position = _next_position(position, ContinuationToken=token)
            else:  # Some services leave out the token.
                position = _next_position(position, StartAfter=rows[-1]["Key"] if rows else None)

    def _old_versions(self, prefix: str) -> Iterator[str]:
        position: dict[str, str] = {}
        while True:
            page = self._request("list_object_versions", Prefix=self._prefix + prefix, **position)
            for row in page.get("Versions", ()):
                if not row.get("IsLatest") and row.get("Size") != 0:
                    yield row["Key"].removeprefix(self._prefix)
            if not page.get("IsTruncated"):
                return
            position = _next_position(
                position, KeyMarker=page.get("NextKeyMarker"), VersionIdMarker=page.get("NextVersionIdMarker")
            )

    def _may_have_versions(self, listing_error: ClientError) -> bool:
        """Return False if the bucket has never had versioning, or if the service has no such feature."""
        if self._has_seen_versions:
            return True
        try:
            versioning = self._call(lambda clients: clients.general.get_bucket_versioning(Bucket=self._bucket))
        except ClientError as error:
            return not all(code_of(each) in UNSUPPORTED_CODES for each in (listing_error, error))
        return bool(versioning.get("Status"))

    def _download(self, path: str, start: int, end: int, clients: _Clients) -> bytes:
        wanted = f"bytes={start}-{end - 1}"
        try:
            answer = clients.general.get_object(**self._settings.for_read, Key=self._prefix + path, Range=wanted)
        except ClientError as error:
            if code_of(error) in ("InvalidRange", "416"):  # The range starts beyond the end of the file.
                return b""
            raise
        with closing(answer["Body"]) as body:
            if found := re.match(r"bytes (\d+)-(\d*)/?(\d*)", answer.get("ContentRange", "")):
                first, size_min = int(found[1]), int(found[3] or 0) or int(found[2] or -1) + 1
            elif "ETag" in answer and answer["ResponseMetadata"]["HTTPStatusCode"] == HTTPStatus.OK:
                first = size_min = 0  # HTTP allows a server to ignore the range.
            else:
                raise ValueError("the server's answer is not a file: check AWS_ENDPOINT_URL and any proxy")
            if first > start:
                raise ValueError(f"the server answers a request for {wanted} with {answer['ContentRange']}")
            data = b""
            while len(data) < end - first and (more := body.read(end - first - len(data))):
                data += more
            if len(data) < (promised := min(end, size_min) - first):  # It would be taken for a truncated file.
                raise IncompleteReadError(actual_bytes=len(data), expected_bytes=promised)
            return data[start - first :]

    def _check_answer(self, operation_model: Any, response_dict: dict[str, Any], **_: Any) -> None:
        """Refuse what `botocore` would take for an empty listing, or follow without end, and note signs of versions."""
        status, headers, body = (response_dict[name] for name in ("status_code", "headers", "body"))
        if headers.get("x-amz-version-id", "null") != "null" or headers.get("x-amz-delete-marker") == "true":
            self._has_seen_versions = True
        if HTTPStatus.MULTIPLE_CHOICES <= status < HTTPStatus.BAD_REQUEST and "x-amz-bucket-region" not in headers:
            target = headers.get("location", "another address").partition("?")[0]
            raise ValueError(f"the server redirects to {target}: check AWS_ENDPOINT_URL and AWS_REGION")
        root = _ROOT_ELEMENTS.get(operation_model.name)
        if root and status < HTTPStatus.MULTIPLE_CHOICES and not re.search(root + b"|<Error>", body):
            if re.search(_ROOT_ELEMENTS["ListObjectsV2"], body):  # A service may ignore a query that it does not know.
                raise ClientError({"Error": {"Code": "NotImplemented"}}, operation_model.name)
            raise ValueError("the server's answer is not that of S3: check AWS_ENDPOINT_URL and any proxy")

    @contextmanager
    def _errors(self, action: str) -> Iterator[None]:
        try:
            yield
        except DamagedFileError:
            raise
        except Exception as error:  # The errors of `botocore`'s parsers and credential sources share no other base.
            self._clients = None
            if isinstance(error, RepositoryError):
                raise
            kind = RepositoryFullError if is_full(error) else RepositoryError
            raise kind(f"{self.url}: cannot {action.strip()}: {cause_of(error)}") from error


def _next_position(previous: dict[str, str], **markers: str | None) -> dict[str, str]:
    """Return the parameters for the next page of a listing."""
    position = {name: value for name, value in markers.items() if value}
    if not position or position == previous:
        raise ValueError("the server cuts the listing short, and does not continue it")
    return position


def _send_small_file_at_once(request: Any, **_: Any) -> None:
    """Remove `Expect: 100-continue`. With an empty file, it makes the next request to some services hang."""
    if int(request.headers["Content-Length"]) < EXPECT_BYTES_MIN:
        request.headers.pop("Expect", None)
