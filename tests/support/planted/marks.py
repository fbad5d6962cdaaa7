"""Bugs of tracking marks and of deleted contexts."""

from planted.places import ALL
from planted.plant import Change, Plant, Returns
from rewind_cluster.cluster_map import ClusterMap
from rewind_node.partition.appends.append_validation import AppendValidator
from rewind_node.partition.appends.appender import Appender
from rewind_node.partition.applied.applying import MarkTable

PLANTS = (
    Plant(
        "stale mark written all the same",
        "an append whose mark does not rise writes its events without the mark",
        "two processors of one input both write their results",
        3,
        ALL,
        (
            Change(
                AppendValidator.validate_with_marks,
                """
                - return msgspec.structs.replace(validated, mismatch=stale or validated.mismatch)
                + if stale and single.streams:
                +     single.marks.clear()
                +     return validated
                + return msgspec.structs.replace(validated, mismatch=stale or validated.mismatch)
                """,
            ),
        ),
        elastic=True,
    ),
    Plant(
        "marks left out of checkpoints",
        "a checkpoint does not store the marks that have changed",
        "after a restart a mark is lower than it was, and its input is processed again",
        3,
        ALL,
        (
            Change(
                MarkTable.take_rows,
                """
                - changed, self._changed = self._changed, set()
                + changed = self._changed = set()
                """,
            ),
        ),
        elastic=True,
    ),
    Plant(
        "deleted context takes appends",
        "a leader does not check whether the context of an append was deleted",
        "appends are acknowledged that nobody can ever read",
        1,
        ALL,
        (
            Change(
                Appender.append,
                """
                  context = self._map.contexts.get(batch.context)
                + if self._map.is_deleted(batch.context):
                +     from msgspec.structs import replace
                +     context = self._map.contexts[self._map.context_numbers["default"]]
                +     context = replace(context, number=batch.context)
                """,
            ),
            Returns(Appender._is_deleted, False),
        ),
        elastic=True,
    ),
    Plant(
        "deletion acknowledged and not applied",
        "the cluster map keeps a context whose deletion is committed",
        "its name leads to the old events again",
        1,
        ALL,
        (
            Change(
                ClusterMap._delete_context,
                """
                - del self.context_numbers[self.contexts.pop(number).name]
                + pass
                """,
            ),
        ),
        elastic=True,
    ),
)
