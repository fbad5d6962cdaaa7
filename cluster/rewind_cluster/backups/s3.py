"""A repository in an S3 bucket, configured by the usual `AWS_*` variables. It needs no conditional writes."""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING

from obstore.exceptions import BaseError
from obstore.store import S3Store

from rewind_cluster.backups.errors import MissingFileError, RepositoryError, UnreadableFileError
from rewind_cluster.backups.repository import HiddenFile, OnUnreadable, StoredFile

if TYPE_CHECKING:
    from obstore.store import ClientConfig

RETRIES_MAX = 5
RETRY_FOR = timedelta(seconds=60)
REQUEST_TIMEOUT = timedelta(seconds=300)  # A file of the largest size takes this long at 2 Mbit/s.
SILENCE_TIMEOUT = timedelta(seconds=30)
PAGE_FILES = 1000
ERROR_CHARACTERS_MAX = 300
_S3_ERROR = re.compile(r"<Code>(.*?)</Code>(?:.*?<Message>(.*?)</Message>)?", re.DOTALL)
_SERVER = re.compile(r"https?://(?:[^/\s]*@)?([^/\s]+)")
_CAUSE = re.compile(r'^\s*message: "(.*?)",?$', re.MULTILINE)


class S3Repository:
    """A repository at `s3://BUCKET/PREFIX`."""

    def __init__(self, url: str) -> None:
        self.url = url
        bucket, _, prefix = url.removeprefix("s3://").partition("/")
        if not bucket:
            raise RepositoryError(f"{url} names no bucket: write s3://BUCKET/PREFIX")
        with self._errors("open it"):
            store = partial(
                S3Store,
                bucket,
                prefix=prefix.strip("/") or None,
                retry_config={"max_retries": RETRIES_MAX, "retry_timeout": RETRY_FOR},
            )
            # Given any client options, `obstore` no longer reads this variable itself.
            allow_http = os.environ.get("AWS_ALLOW_HTTP", "").lower() in ("1", "true", "yes", "on")
            options: ClientConfig = {"allow_http": allow_http, "timeout": REQUEST_TIMEOUT}
            self._store = store(client_options={**options, "read_timeout": SILENCE_TIMEOUT})
            # Uploads get no read timeout, because a server sends nothing until it has the whole file.
            self._uploads = store(client_options=options)

    def list_files(
        self,
        folder: str = "",
        after: str = "",
        on_unreadable: OnUnreadable | None = None,  # noqa: ARG002 - a bucket has no folders
    ) -> list[StoredFile]:
        """Return the files below a folder, sorted by path."""
        with self._errors(f"list {folder}"):
            pages = self._store.list(folder.removesuffix("/") or None, offset=after or None, chunk_size=PAGE_FILES)
            return sorted(StoredFile(row["path"], row["size"]) for page in pages for row in page)

    def hidden_files(self, folder: str = "") -> list[HiddenFile]:
        """Raise `RepositoryError`, because `obstore` cannot list versions."""
        raise RepositoryError(f"{self.url}: cannot list the old versions in {folder or 'it'}")

    def read(self, path: str, start: int, end: int) -> bytes:
        """Return a range of a file."""
        with self._errors(f"read {path}"):
            try:
                return bytes(self._store.get_range(path, start=start, end=end)) if start < end else b""
            except FileNotFoundError as error:
                if "NoSuchBucket" in str(error):
                    raise
                raise MissingFileError(path) from None
            except BaseError as error:
                if "InvalidObjectState" in str(error):
                    raise UnreadableFileError(path, "it is archived") from error
                # S3 refuses a range that starts beyond the end of the file.
                if "Range" in str(error) and self._store.head(path)["size"] <= start:
                    return b""
                raise

    def write(self, path: str, data: bytes) -> None:
        """Store a file with one request, because an interrupted multipart upload leaves parts behind."""
        with self._errors(f"write {path}"):
            self._uploads.put(path, data, use_multipart=False)

    def delete(self, path: str) -> None:
        """Delete a file, if it exists."""
        with self._errors(f"delete {path}"), suppress(FileNotFoundError):
            self._store.delete(path)

    @contextmanager
    def _errors(self, action: str) -> Iterator[None]:
        try:
            yield
        except (BaseError, OSError, ValueError) as error:
            raise RepositoryError(f"{self.url}: cannot {action.strip()}: {_one_line(str(error))}") from error


def _one_line(text: str) -> str:
    """Return the cause in an error of `obstore`, which has dozens of lines."""
    if found := _S3_ERROR.search(text):
        line = ": ".join(filter(None, found.groups()))
    elif "BadScheme" in text:
        line = "the endpoint is not HTTPS; set AWS_ALLOW_HTTP=true if that is intended"
    elif "TimedOut" in text:
        line = f"a request to {_server(text)} timed out"
    elif causes := _CAUSE.findall(text):
        line = f"{_server(text)}: {causes[-1]}"
    else:
        line = text.partition("\n")[0]
    return " ".join(line.split())[:ERROR_CHARACTERS_MAX]


def _server(text: str) -> str:
    found = _SERVER.search(text)
    return found[1] if found else "the server"
