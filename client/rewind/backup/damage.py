"""The quick check for damage, which every run makes: missing, emptied and resized files, and an unreadable first file.

Each header has a checksum of the sizes of the files before it. So a listing and two headers are enough, however long
the chain is. Only a verification finds changed bytes.
"""

from rewind_cluster.backups.chains import Chain, checksum_of_sizes
from rewind_cluster.backups.errors import DamagedFileError
from rewind_cluster.backups.reader import read_header
from rewind_cluster.backups.repository import Repository


def find_damage(repository: Repository, chain: Chain) -> DamagedFileError | None:
    """Return the error of a damaged file in a chain, or None."""
    if holes := chain.holes:
        return holes[0]
    if empty := next((name for name, size in chain.sizes.items() if not size), None):
        return DamagedFileError(empty.path, "is empty")
    path = chain.path_to(chain.head) if chain.head else []
    checksums = [0]
    for name in path[:-1]:
        checksums.append(checksum_of_sizes([chain.sizes[name]], checksums[-1]))
    try:
        for name in path[:1]:  # A lifecycle rule archives the oldest file first.
            read_header(repository, name, chain.sizes[name])
        # Reading a header checks its own file's size. Files of 0.3.0 have no checksum, so each of them is read.
        for name in reversed(path[1:]):
            if read_header(repository, name, chain.sizes[name]).sizes_checksum == checksums[name.number - 1]:
                break
    except DamagedFileError as error:
        return error
    return None
