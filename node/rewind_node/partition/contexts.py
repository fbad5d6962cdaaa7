"""Deleted contexts: which may be deleted, what those are told who still use one, and what is cleared away.

Partition 0 alone says that a context is gone. What a data partition derives from its log never depends on that, for its
replicas hear of it at different times: so its leader logs the end of the context's groups, as an operator would.
"""

from rewind_cluster import feature_levels
from rewind_cluster.client_messages import Code
from rewind_cluster.cluster_map import ClusterMap
from rewind_cluster.control_records import Change, ContextDeletion
from rewind_cluster.errors import InvalidArgumentError
from rewind_cluster.group_records import Delete, pack_operation
from rewind_cluster.names import DEFAULT_CONTEXT
from rewind_cluster.planning.obstacles import level_obstacle
from rewind_node.partition.group_table import GroupTable

DELETED = (Code.CONTEXT_NOT_FOUND, "the context was deleted; connect anew once there is another of its name")


def deletion(cluster_map: ClusterMap, name: str, number: int) -> list[Change]:
    """Return the changes that delete a context, none where it is gone, or raise `InvalidArgumentError`."""
    if cluster_map.is_deleted(number):
        return []
    if cluster_map.context_numbers.get(name) != number:
        raise InvalidArgumentError(f"no context of this name has the number {number}")
    if name == DEFAULT_CONTEXT:
        raise InvalidArgumentError("it is where clients go that name no context, and cannot be deleted")
    if obstacle := level_obstacle(cluster_map, feature_levels.MARKS):
        raise InvalidArgumentError(obstacle)
    return [ContextDeletion(number)]


def absence(cluster_map: ClusterMap | None, context: int) -> tuple[Code, str]:
    """Return the refusal of a request about a context that the map lacks."""
    if cluster_map is not None and cluster_map.is_deleted(context):
        return DELETED
    return Code.CONTEXT_LAGGING, "this node has not heard of the context yet"


def ends_of_groups(cluster_map: ClusterMap, groups: GroupTable) -> bytes:
    """Return the records that end the groups of deleted contexts, which would count against the limit for ever."""
    return b"".join(
        pack_operation(Delete(context, group, state.epoch))
        for (context, group), state in groups.items()
        if cluster_map.is_deleted(context)
    )
