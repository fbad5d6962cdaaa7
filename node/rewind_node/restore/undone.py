"""The changes in partition 0 that a restore to an earlier time reverts, and that an operator may have to repeat.

They are the later revocations of users' keys and permissions and of HTTP tokens, and the later deletions of contexts.
"""

from collections.abc import Iterable, Iterator

from rewind_cluster.access.users import Access, AccessChange, TokenChange, User, UserChange
from rewind_cluster.control_records import Change, ContextDeletion, unpack_change
from rewind_cluster.entry import Entry
from rewind_cluster.records import RecordKind
from rewind_node.partition.applying import unpack_control
from rewind_node.restore.state import Undone


class UndoneChanges:
    """A comparison of the `restored` entries of partition 0 with later ones."""

    def __init__(self, restored: Iterable[Entry]) -> None:
        self._access = Access()
        self._last_context = 1  # Contexts with higher numbers were created later, so the restore brings none back.
        self._users: set[str] = set()
        self._tokens: set[str] = set()
        self._deleted: set[int] = set()
        for entry in restored:
            for kind, payload in unpack_control(entry):
                if kind == RecordKind.CONTEXT:
                    self._last_context = max(self._last_context, payload[0])
                elif isinstance(change := unpack_change(kind, payload), AccessChange):
                    self._access.apply(entry.index, entry.timestamp, change)

    def result(self, stream_deletions: int) -> Undone:
        """Return the users and tokens that later lost a key or a permission, and the number of later deletions."""
        return Undone(tuple(sorted(self._users)), tuple(sorted(self._tokens)), len(self._deleted) + stream_deletions)

    def add_later(self, entry: Entry) -> None:
        """Compare with an entry after the time of the restore."""
        for change in changes_in(entry):
            match change:
                case UserChange(user) if _has_less(user, self._access.users.get(user.name)):
                    self._users.add(user.name)
                case TokenChange(token) if self._access.tokens.get(token.name, token) != token:
                    self._tokens.add(token.name)
                case ContextDeletion(number) if number <= self._last_context:
                    self._deleted.add(number)


def changes_in(entry: Entry) -> Iterator[Change]:
    """Yield the changes in an entry of partition 0, apart from new contexts and nodes."""
    return (change for record in unpack_control(entry) if (change := unpack_change(*record)) is not None)


def _has_less(later: User, restored: User | None) -> bool:
    """Return whether a user has later lost a key or a permission that the restore gives back."""
    if restored is None:
        return False
    lost_keys = {key.file.key for key in restored.keys} - {key.file.key for key in later.keys}
    return bool(lost_keys or set(restored.grants) - set(later.grants))
