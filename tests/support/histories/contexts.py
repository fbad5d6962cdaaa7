"""Checks of context creation and deletion.

* A context is reported missing only if somebody had begun to delete it.
* Once its deletion is acknowledged, opening its name never leads to it again.
* A name leads to a new context only if somebody had begun to delete the one before.
"""

from collections.abc import Iterator, Sequence

from histories.history import ContextDone, ContextEvent
from histories.violations import Kind, Violation


def check_contexts(operations: Sequence[ContextDone]) -> Iterator[Violation]:
    """Yield the violations among operations on contexts."""
    deletions = [each for each in operations if each.event in (ContextEvent.DELETED, ContextEvent.MAYBE_DELETED)]
    opened = [each for each in operations if each.event is ContextEvent.OPENED]

    def may_be_gone(context: int, by_us: int) -> bool:
        return any(each.context == context and each.begun_us <= by_us for each in deletions)

    for operation in operations:
        if operation.event is ContextEvent.MISSING and not may_be_gone(operation.context, operation.ended_us):
            yield Violation(Kind.CONTEXT, "a context that nobody had deleted was not found", (operation,))
    for operation in opened:
        for earlier in operations:
            if earlier.name != operation.name or earlier.ended_us >= operation.begun_us:
                continue
            if earlier.context == operation.context and earlier.event in (ContextEvent.DELETED, ContextEvent.MISSING):
                yield Violation(Kind.CONTEXT, "a deleted context was opened again", (earlier, operation))
                break
            if earlier.context != operation.context and not may_be_gone(earlier.context, operation.ended_us):
                yield Violation(Kind.CONTEXT, "a context was replaced without being deleted", (earlier, operation))
                break
