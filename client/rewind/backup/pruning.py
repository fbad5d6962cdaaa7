"""Pruning: deleting the chains that a newer one replaced at least `--keep` ago.

A *chain* is a full backup with its increments, and a *recovery point* is a time up to which it has all events.
These rules keep the last good copy, also while other runs work in the same repository:

1. A run lists the chains *before* it chooses its own recovery point. That point is therefore later than any in the
   chains that the run deletes.
2. Only chains older than the *successor* are deleted. That is the newest chain which is complete, old enough and not
   known to be damaged. It must have passed a verification within the last day, and its files must still be readable.
3. A chain is deleted only if the cluster's logs continue it, because after a rollback it may hold lost events.
4. Files are deleted newest first, so what a crash leaves is a valid, shorter chain.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from rewind.backup import markers
from rewind.backup.history import RolledBackError, check_logs, open_newest_file
from rewind.backup.runtime import Runtime, Steps, wait
from rewind.backup.source import LogCut, Source
from rewind_cluster.backups.chains import Chain
from rewind_cluster.backups.errors import NewerFormatError, RepositoryError, WrongKeyError
from rewind_cluster.backups.keys import BackupKey
from rewind_cluster.backups.repository import Repository


def choose_successor(chains: Sequence[Chain], now_us: int, keep_us: int) -> Chain | None:
    """Return the chain that makes all older ones unnecessary, or None if there is nothing to prune.

    `chains` are sorted oldest first. The first is no candidate, because no chain is older.
    """
    for chain in reversed(chains[1:]):
        first_us = chain.first_point_us
        if first_us and max(0, now_us - first_us) >= keep_us and not markers.is_known_damaged(chain):
            return chain
    return None


class Pruner:
    """The deleter of chains. It warns about those that it must keep or cannot delete."""

    def __init__(
        self,
        runtime: Runtime,
        source: Source,
        repository: Repository,
        keys: Sequence[BackupKey],
        warn: Callable[[str], None],
    ) -> None:
        self._runtime = runtime
        self._source = source
        self._repository = repository
        self._keys = keys
        self._warn = warn

    def prune(self, chains: Sequence[Chain], successor: Chain, cut: LogCut) -> Steps[list[str]]:
        """Delete the chains that are older than a verified successor, and return their names.

        All are checked before any is deleted. `continued` collects the chains that the cluster's logs continue.
        """
        older = chains[: chains.index(successor)]
        continued = list(chains[len(older) :])
        for chain in reversed(older):  # Newest first, because a chain without its key is checked against newer ones.
            with self._warning_if_kept(chain):
                yield from self._check_history(chain, continued, cut)
                continued.append(chain)
        pruned = []
        for chain in older:
            if chain in continued:
                with self._warning_if_kept(chain):
                    yield from self._delete(chain)
                    pruned.append(chain.name)
        return pruned

    @contextmanager
    def _warning_if_kept(self, chain: Chain) -> Iterator[None]:
        try:
            yield
        except RolledBackError as error:
            self._warn(f"chain {chain.name} is not pruned, because {error}")
        except WrongKeyError:
            self._warn(
                f"chain {chain.name} is not pruned, because it cannot be compared with the cluster without its "
                f"secret: add that to the key file, or delete the folder {chain.folder}"
            )
        except (NewerFormatError, RepositoryError) as error:
            self._warn(f"chain {chain.name} is not pruned: {error}")

    def _check_history(self, chain: Chain, continued: Sequence[Chain], cut: LogCut) -> Steps[None]:
        """Raise unless the cluster's logs continue a chain. They are known to continue the newer chains `continued`."""
        try:
            file = yield from open_newest_file(self._runtime, self._repository, chain, self._keys)
        except WrongKeyError:
            # The chain cannot be read, but it passes if it has the first recovery point of a chain in `continued`.
            # The run that wrote this point to both chains had both secrets, and compared the logs then.
            times_us = {name.time_us for name in chain.sizes} - {0}
            if not any(each.first_point_us in times_us for each in continued):
                raise
        else:
            if file is not None:
                yield from check_logs(self._source, cut, file.table.ends)

    def _delete(self, chain: Chain) -> Steps[None]:
        for path in (*(name.path for name in sorted(chain.sizes, reverse=True)), *markers.marker_paths(chain)):
            yield from wait(self._runtime.call(partial(self._repository.delete, path)))
