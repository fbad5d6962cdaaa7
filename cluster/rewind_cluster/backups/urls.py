"""Repository URLs: a directory, or `s3://BUCKET/PREFIX`."""

from pathlib import Path

from rewind_cluster.backups.directory import DirectoryRepository
from rewind_cluster.backups.extra import require_extra
from rewind_cluster.backups.repository import Repository
from rewind_cluster.errors import InvalidArgumentError


def open_repository(url: str) -> Repository:
    """Return the repository at a URL. Raises `InvalidArgumentError`, `MissingExtraError` or `RepositoryError`."""
    require_extra()
    scheme, separator, rest = url.partition("://")
    if not url or (separator and scheme != "s3"):
        given = f"{scheme}://" if separator else "an empty text"
        raise InvalidArgumentError(f"a repository is a directory or s3://BUCKET/PREFIX, not {given}")
    if not separator:
        return DirectoryRepository(Path(url))
    if "@" in rest.partition("/")[0]:
        raise InvalidArgumentError("give S3 credentials in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, not in the URL")
    from rewind_cluster.backups.s3 import S3Repository  # noqa: PLC0415 - it needs the extra

    return S3Repository(url)
