"""Bugs of the sizes and limits of contexts."""

from planted.places import ALL
from planted.plant import Change, Plant, Returns
from rewind.core.appends.refusals import LimitRefusal
from rewind.core.appends.writer import Writer
from rewind_node.core.handlers.held_appends import HeldAppends
from rewind_node.partition.appends.limiter import Limiter
from rewind_node.partition.indexes.context_sizes import ContextSizes
from rewind_node.state.stored_bytes import StoredBytes

RATE = "node/core/handlers/test_held_appends.py"
FULL = "node/partition/appends/test_limiter.py"
SEEDS = "simulation/test_limit_runs.py", "test_every_promise_holds_under_limits"

SHOWN_BY_TEST: dict[str, tuple[str, ...]] = {}


def _plant(name: str, why: str, change: Change | Returns, *test: str, promise: int = 0) -> Plant:
    """Return a bug that a test shows. `why` says what it does, and after a semicolon what follows."""
    SHOWN_BY_TEST[name] = test
    return Plant(name, *why.split("; "), promise, ALL, (change,))


PLANTS = (
    _plant(
        "compaction not counted",
        "compaction leaves the sizes as they were; a context stays full",
        Returns(ContextSizes.rewritten),
        *SEEDS,
    ),
    _plant(
        "reports added up",
        "a report is added to its partition's last one; a context is full too soon",
        Change(StoredBytes.record, "- sums[context] += size - before.get(context, 0)\n+ sums[context] += size"),
        *SEEDS,
    ),
    _plant(
        "held beyond the deadline",
        "a held append is never refused; its client cannot know the outcome",
        Returns(HeldAppends.expire),
        *SEEDS,
    ),
    _plant(
        "deletion overtakes held appends",
        "an exempt run does not wait behind its own writer; appends take effect out of order",
        Change(HeldAppends._must_wait, "- if self._runs(header.context, (client, header.partition)):\n+ if False:"),
        RATE,
        "test_a_deletion_waits_only_until_the_append_before_it_is_refused",
    ),
    _plant(
        "held at a former leader",
        "appends stay held when leadership ends; they take memory and wait in vain",
        Returns(HeldAppends.leadership_ended),
        RATE,
        "test_held_appends_move_to_the_next_leader_at_once_and_are_written_once",
    ),
    _plant(
        "limit ends all epochs",
        "a limit ends the epoch of the whole partition; the store's other contexts are refused too",
        Change(
            Limiter.refuse,
            """
            - send_epoch.client.refuse_epoch((send_epoch.partition, context), send_epoch.epoch)
            + send_epoch.client.refuse_epoch(send_epoch.partition, send_epoch.epoch)
            """,
        ),
        FULL,
        "test_a_refusal_ends_no_epoch_of_another_context",
    ),
    _plant(
        "limited appends resent",
        "refused appends are resent until their deadlines; a deletion behind them never passes",
        Returns(LimitRefusal.fails, False),
        FULL,
        "test_a_deletion_and_a_mark_pass_behind_a_backlog_of_refused_appends",
    ),
    _plant(
        "resent before the refusal",
        "the next epoch does not wait for the last answers; appends pass the limit as in doubt",
        Change(
            Writer.resolve_limit,
            "- if any(self.epoch in append.open for append in self.outstanding.values()):\n+ if False:",
        ),
        FULL,
        "test_a_batch_whose_refusal_is_late_is_not_resent_as_in_doubt",
    ),
)
