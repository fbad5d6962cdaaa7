"""A repository in an S3 bucket. Backups need only the oldest requests, which every compatible service has."""

import base64
import hashlib
import re
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from http import HTTPStatus
from typing import Any

from botocore.exceptions import ClientError

from rewind_cluster.backups.errors import (
    BackupError,
    MissingFileError,
    RepositoryError,
    RepositoryFullError,
    UnreadableFileError,
)
from rewind_cluster.backups.repository import HiddenFile, OnUnreadable, StoredFile, folder_prefix
from rewind_cluster.backups.s3_failures import Retrier, cause_of, code_of, is_full
from rewind_cluster.backups.s3_settings import S3Settings

SILENCE_TIMEOUT_S = 30.0
UPLOAD_TIMEOUT_S = 300.0  # A proxy may take a whole file and then forward it. The largest takes this long at 2 Mbit/s.
EXPECT_BYTES_MIN = 1024 * 1024  # Sending a smaller file in vain costs less than asking first.
# These answers may concern one object or the whole service.
AMBIGUOUS_CODES = ("AccessDenied", "KMS.", "InternalError", "403", "404")
UNSUPPORTED_CODES = ("NotImplemented", "501")
_ROOT_ELEMENTS = {
    "ListObjectsV2": rb"<(\w+:)?List(Bucket|Objects)",
    "ListObjectVersions": rb"<(\w+:)?List\w*Versions",
    "GetBucketVersioning": rb"<(\w+:)?\w*Versioning",
}


class S3Repository:
    """A repository at `s3://BUCKET/PREFIX`."""

    def __init__(self, url: str) -> None:
        self.url = url
        self._bucket, _, prefix = url.removeprefix("s3://").partition("/")
        self._prefix = folder_prefix(prefix.strip("/"))
        self._is_express = self._bucket.endswith("--x-s3")  # Such a bucket takes neither `StartAfter` nor MD5.
        self._has_seen_versions = False
        self._retrier = Retrier()
        with self._errors("open it"):
            self._settings = S3Settings(self._bucket)
            self._client = self._settings.client(SILENCE_TIMEOUT_S, SILENCE_TIMEOUT_S)
            self._uploads = self._settings.client(SILENCE_TIMEOUT_S, UPLOAD_TIMEOUT_S)
        for client in (self._client, self._uploads):
            client.meta.events.register("before-parse.s3", self._check_answer)
        self._uploads.meta.events.register("before-send.s3.PutObject", _send_small_file_at_once)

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
            return sorted(file for file in files if file.path > after and not file.path.endswith("/"))

    def hidden_files(self, folder: str = "") -> list[HiddenFile]:
        """Return the files below a folder that have an old version with any bytes."""
        with self._errors(f"list the old versions in {folder or 'it'} (s3:ListBucketVersions)"):
            try:
                paths = set(self._old_versions(folder_prefix(folder)))
            except ClientError as error:
                if self._may_have_versions(error):
                    raise
                return []
        return [HiddenFile(path, "an old version") for path in sorted(paths)]

    def read(self, path: str, start: int, end: int) -> bytes:
        """Return a range of a file."""
        with self._errors(f"read {path}"):
            try:
                return self._retrier.call(partial(self._download, path, start, end)) if start < end else b""
            except ClientError as error:
                code = code_of(error)
                if code in ("InvalidRange", "416"):  # The range starts beyond the end of the file.
                    return b""
                is_ambiguous = code.startswith(AMBIGUOUS_CODES)
                if code == "NoSuchKey" or (is_ambiguous and not self._is_listed(path)):
                    raise MissingFileError(path) from None
                if code == "InvalidObjectState" or is_ambiguous:
                    raise UnreadableFileError(path, cause_of(error)) from error
                raise

    def write(self, path: str, data: bytes) -> None:
        """Store a file with one request, because an interrupted multipart upload leaves parts behind."""
        parameters = self._settings.for_write | {"Key": self._prefix + path, "Body": data}
        if not self._is_express:  # Object Lock needs a checksum, and this is the one that all services know.
            parameters["ContentMD5"] = base64.b64encode(hashlib.md5(data, usedforsecurity=False).digest()).decode()
        with self._errors(f"write {path}"):
            self._retrier.call(partial(self._uploads.put_object, **parameters))

    def delete(self, path: str) -> None:
        """Delete a file, if it exists."""
        with self._errors(f"delete {path}"):
            try:
                self._request(self._client.delete_object, Key=self._prefix + path)
            except ClientError as error:
                if code_of(error) not in ("NoSuchKey", "404") or self._is_listed(path):
                    raise

    def _request(self, operation: Any, **parameters: str) -> Any:
        return self._retrier.call(partial(operation, **self._settings.for_bucket, **parameters))

    def _is_listed(self, path: str) -> bool:
        """Return whether a file exists. This raises if the service as a whole fails or refuses this user."""
        return any(file.path == path for file in self._objects(path, ""))

    def _objects(self, prefix: str, after: str) -> Iterator[StoredFile]:
        position = {"StartAfter": self._prefix + after} if after and not self._is_express else {}
        while True:
            page = self._request(self._client.list_objects_v2, Prefix=self._prefix + prefix, **position)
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
            page = self._request(self._client.list_object_versions, Prefix=self._prefix + prefix, **position)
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
            versioning = self._retrier.call(partial(self._client.get_bucket_versioning, Bucket=self._bucket))
        except ClientError as error:
            return not all(code_of(each) in UNSUPPORTED_CODES for each in (listing_error, error))
        return bool(versioning.get("Status"))

    def _download(self, path: str, start: int, end: int) -> bytes:
        wanted = f"bytes={start}-{end - 1}"
        answer = self._client.get_object(**self._settings.for_read, Key=self._prefix + path, Range=wanted)
        with closing(answer["Body"]) as body:
            if found := re.match(r"bytes (\d+)-", answer.get("ContentRange", "")):
                first = int(found[1])
            elif "ETag" in answer and answer["ResponseMetadata"]["HTTPStatusCode"] == HTTPStatus.OK:
                first = 0  # HTTP allows a server to ignore the range.
            else:
                raise ValueError("the server's answer is not a file: check AWS_ENDPOINT_URL and any proxy")
            if first > start:
                raise ValueError(f"the server answers a request for {wanted} with {answer['ContentRange']}")
            data = b""
            while len(data) < end - first and (more := body.read(end - first - len(data))):
                data += more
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
        except BackupError:
            raise
        except Exception as error:  # The errors of `botocore`'s parsers and credential sources share no other base.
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
