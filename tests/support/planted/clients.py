"""Bugs of the client library: numbering, and what an answer means."""

from planted.places import ALL
from planted.plant import Change, Plant
from rewind.core.appends.idempotency import IdempotentAppend
from rewind.core.appends.in_doubt import InDoubtAppends
from rewind.core.appends.writer import Writer

PLANTS = (
    Plant(
        "retry numbered again",
        "what is sent again gets a new number",
        "the leader cannot know it again, and takes it twice",
        3,
        ("crashes", "lossy"),
        (
            Change(
                Writer._take_due,
                """
                  if append.sequence not in outstanding:
                      continue
                + del outstanding[append.sequence]
                + append.sequence = self._next_sequence
                + self._next_sequence += 1
                + outstanding[append.sequence] = append
                """,
            ),
        ),
    ),
    Plant(
        "open copy taken for a failed one",
        "OPEN, which says that nobody knows, is taken for a refusal",
        "an append is told to have failed though it stands in a log",
        4,
        ("crashes", "cuts"),
        (
            Change(
                Writer._refused,
                """
                - if code == Code.OPEN or code not in KNOWN_CODES:
                + if code not in KNOWN_CODES:
                """,
            ),
        ),
    ),
    Plant(
        "refusal final with a copy open",
        "a wrong version is told though another copy of the append may yet be taken",
        "an append that was surely refused takes effect",
        4,
        ("stragglers",),
        (
            Change(
                Writer._refused,
                """
                - if logged or not append.open:
                + if True:
                """,
            ),
        ),
    ),
    Plant(
        "repetition that does not wait",
        "who appends again what takes any version does not wait for what became of the first attempt",
        "both attempts take effect",
        3,
        ("crashes", "cuts", "stragglers"),
        (
            Change(
                InDoubtAppends.ready,
                """
                - if append.key in self.probes:
                + if False:
                """,
            ),
        ),
    ),
    Plant(
        "idempotent append without a condition",
        "after the search for its IDs, an idempotent append takes any version",
        "two clients that repeat one command at the same time both write it",
        3,
        ALL,
        (
            Change(
                IdempotentAppend._append_at_version,
                """
                - append, parts = self.append, ((self._stream, self._searched, self._events),)
                + append, parts = self.append, ((self._stream, ANY, self._events),)
                """,
            ),
        ),
    ),
    Plant(
        "idempotent append compares IDs alone",
        "an idempotent append whose IDs are stored with other data gets the first result",
        "what was acknowledged is not stored",
        1,
        ALL,
        (
            Change(
                IdempotentAppend._first_result,
                """
                - raise DuplicateEventId(self._stream, event.id, event.version, "with other content")
                + pass
                """,
            ),
        ),
    ),
)
