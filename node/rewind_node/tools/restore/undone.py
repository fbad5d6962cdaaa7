"""The changes that a restore to an earlier time reverts, and that an operator may have to repeat.

They are the later revocations of users' keys and permissions and of HTTP tokens, and the later deletions of contexts
and of events.
"""

from collections.abc import Iterable, Iterator

from rewind_cluster.access.users import Access, AccessChange, TokenChange, User, UserChange
from rewind_cluster.clock import microseconds
from rewind_cluster.control_records import Change, ContextDeletion, Retention, unpack_change
from rewind_cluster.deletion.records import Deletion
from rewind_cluster.entry import Entry
from rewind_cluster.names import DEFAULT_CONTEXT
from rewind_cluster.records import RecordKind
from rewind_cluster.util.formatting import shown_time
from rewind_node.partition.applied.applying import unpack_control
from rewind_node.tools.restore.state import Undone, UndoneDeletion

DELETIONS_LISTED_MAX = 200_000  # So many take about 80 MB. Any more are only counted.


class UndoneChanges:
    """A comparison of the `restored` entries of partition 0 with later ones."""

    def __init__(self, restored: Iterable[Entry]) -> None:
        self._access = Access()
        self._users: set[str] = set()
        self._tokens: set[str] = set()
        self._names = {1: DEFAULT_CONTEXT}
        self._of_contexts: dict[int, UndoneDeletion] = {}
        self._of_streams: list[UndoneDeletion] = []
        self._stream_deletions = 0
        for entry in restored:
            self._names |= _contexts_in(entry)
            for change in changes_in(entry):
                if isinstance(change, AccessChange):
                    self._access.apply(entry.index, entry.timestamp, change)
        self._last_context = max(self._names)  # Later contexts have higher numbers, and the restore brings none back.

    def result(self) -> Undone:
        """Return the users and tokens that later lost a key or a permission, and the number of later deletions."""
        count = len(self._of_contexts) + self._stream_deletions
        return Undone(tuple(sorted(self._users)), tuple(sorted(self._tokens)), count)

    def deletions(self) -> tuple[UndoneDeletion, ...]:
        """Return the later deletions, oldest first."""
        return tuple(sorted([*self._of_contexts.values(), *self._of_streams], key=lambda each: each.time))

    def set_stream_deletions(self, deletions: Iterable[tuple[Entry, Deletion]]) -> None:
        """Take the later deletions of events, once the later entries of partition 0 have been added."""
        self._of_streams, self._stream_deletions = [], 0
        for entry, deletion in deletions:
            self._stream_deletions += 1
            if len(self._of_streams) < DELETIONS_LISTED_MAX:
                kind = "erase" if deletion.erased else "delete" if deletion.is_whole else "truncate"
                kind = "erase_fields" if deletion.fields else kind
                versions = tuple(deletion.erased) or ((1, deletion.first_version - 1),)
                context = self._names.get(entry.context, str(entry.context))
                self._of_streams.append(
                    UndoneDeletion(_time_of(entry), kind, context, deletion.stream, versions, deletion.fields)
                )

    def add_later(self, entry: Entry) -> None:
        """Compare with an entry after the time of the restore."""
        self._names |= _contexts_in(entry)
        for change in changes_in(entry):
            match change:
                case UserChange(user) if _has_less(user, self._access.users.get(user.name)):
                    self._users.add(user.name)
                case TokenChange(token) if self._access.tokens.get(token.name, token) != token:
                    self._tokens.add(token.name)
                case ContextDeletion(number) if number <= self._last_context:
                    self._of_contexts[number] = UndoneDeletion(_time_of(entry), "delete_context", self._names[number])


def changes_in(entry: Entry) -> Iterator[Change]:
    """Yield the changes in an entry of partition 0, apart from new contexts and nodes."""
    return (change for record in unpack_control(entry) if (change := unpack_change(*record)) is not None)


def contexts_with_retention(control_log: Iterable[Entry]) -> list[str]:
    """Return the names of the contexts whose events expire, at the end of a log of partition 0."""
    names, expires = {1: DEFAULT_CONTEXT}, {}
    for entry in control_log:
        names |= _contexts_in(entry)
        for change in changes_in(entry):
            if isinstance(change, Retention):
                expires[change.context] = bool(change.max_age_us or change.max_events)
            elif isinstance(change, ContextDeletion):
                expires[change.number] = False
    return sorted(name for number, name in names.items() if expires.get(number))


def _contexts_in(entry: Entry) -> dict[int, str]:
    """Return the names of the contexts that an entry of partition 0 creates, by number."""
    return {payload[0]: payload[1] for kind, payload in unpack_control(entry) if kind == RecordKind.CONTEXT}


def _time_of(entry: Entry) -> str:
    return shown_time(microseconds(entry.timestamp))


def _has_less(later: User, restored: User | None) -> bool:
    """Return whether a user has later lost a key or a permission that the restore gives back."""
    if restored is None:
        return False
    lost_keys = {key.file.key for key in restored.keys} - {key.file.key for key in later.keys}
    return bool(lost_keys or set(restored.grants) - set(later.grants))
