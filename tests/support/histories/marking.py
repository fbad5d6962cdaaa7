"""Checks of one partition's tracking marks against its log.

* In the log a mark only increases, and each replica's table of marks follows from its log.
* Each value was set by exactly one append, in the entry that holds that append's events: both are written or neither.
* An acknowledged value is in the log, and so is each value that a read or a `StaleMark` reported.
* No answer reports less than an operation that had ended before it began.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from histories.history import MarkDone, Outcome
from histories.logs import StoredEntry, StoredLog
from histories.violations import Kind, Violation

Key = tuple[int, str]  # context and name


def check_marks(
    final: Sequence[StoredEntry], replicas: Sequence[StoredLog], operations: Sequence[MarkDone]
) -> Iterator[Violation]:
    """Yield the violations of one partition's marks."""
    logged: defaultdict[Key, dict[int, int]] = defaultdict(dict)  # the index of the entry that set each value
    for entry in final:
        for name, value in entry.marks:
            values = logged[entry.context, name]
            if value <= max(values, default=0):
                yield Violation(Kind.MARK, f"entry {entry.index} sets mark {name!r} to {value} after {max(values)}")
            values[value] = entry.index
    yield from _check_tables(logged, replicas, len(final))
    entries = {event: entry.index for entry in final for part in entry.appends for event in part.ids}
    by_key: defaultdict[Key, list[MarkDone]] = defaultdict(list)
    for operation in operations:
        by_key[operation.context, operation.name].append(operation)
    for key in sorted(logged.keys() | by_key.keys()):
        yield from _check_writers(key, logged[key], entries, [each for each in by_key[key] if each.value])
        yield from _check_answers(logged[key], by_key[key])


def _check_tables(logged: dict[Key, dict[int, int]], replicas: Sequence[StoredLog], end: int) -> Iterator[Violation]:
    for log in replicas:
        if log.marks is None or log.committed > end:
            continue
        applied = {key: [each for each, at in values.items() if at <= log.committed] for key, values in logged.items()}
        expected = {key: max(values) for key, values in applied.items() if values}
        if log.marks != expected:
            text = f"partition {log.partition}, node {log.node} has the marks {log.marks}; its log leads to {expected}"
            yield Violation(Kind.MARK, text)


def _check_writers(
    key: Key, values: dict[int, int], entries: dict[str, int], writers: Sequence[MarkDone]
) -> Iterator[Violation]:
    authors: defaultdict[int, dict[object, MarkDone]] = defaultdict(dict)  # a retry with the same events counts once
    for writer in writers:
        if writer.event in entries and entries[writer.event] != values.get(writer.value):
            text = f"its events are in entry {entries[writer.event]}, and its mark is not"
            yield Violation(Kind.TORN_BATCH, text, (writer,))
        elif writer.outcome is Outcome.OK and writer.value not in values:
            yield Violation(Kind.LOST_ACKNOWLEDGEMENT, "the acknowledged mark is not in the log", (writer,))
        elif writer.event in entries or writer.outcome is Outcome.OK:
            authors[writer.value][writer.event or id(writer)] = writer
    in_doubt = {writer.value for writer in writers if not writer.event and writer.outcome is Outcome.UNKNOWN}
    for value, index in values.items():
        what = f"mark {key[1]!r} of context {key[0]} was set to {value} in entry {index}"
        if len(authors[value]) > 1:
            yield Violation(Kind.DUPLICATE, f"{what} by several appends", tuple(authors[value].values()))
        elif not authors[value] and value not in in_doubt:
            candidates = tuple(writer for writer in writers if writer.value == value)
            yield Violation(Kind.PHANTOM, f"{what} by no append that can have taken effect", candidates)


def _check_answers(values: dict[int, int], operations: Sequence[MarkDone]) -> Iterator[Violation]:
    for operation in operations:
        if operation.actual is None:
            continue
        if operation.actual and operation.actual not in values:
            yield Violation(Kind.PHANTOM, f"the log never sets the mark to {operation.actual}", (operation,))
        elif operation.actual < operation.value:
            yield Violation(Kind.FALSE_REFUSAL, "the mark would have risen", (operation,))
        for earlier in operations:
            has_ended = earlier.ended_us is not None and earlier.ended_us < operation.begun_us
            if has_ended and _shown(earlier) > operation.actual:
                text = f"the first had shown the value {_shown(earlier)} before the second began"
                yield Violation(Kind.STALE_READ, text, (earlier, operation))
                break


def _shown(operation: MarkDone) -> int:
    """Return the value that the mark had at least when an operation ended."""
    return operation.actual or (operation.value if operation.outcome is Outcome.OK else 0)
