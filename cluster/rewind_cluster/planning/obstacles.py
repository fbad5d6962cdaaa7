"""Why a partition that should move cannot, and why the cluster lacks a level, in words for operators."""

from rewind_cluster.cluster_map import ClusterMap
from rewind_cluster.control_records import NodeState
from rewind_cluster.planning.layout import Layout, Situation

GIGABYTE = 1_000_000_000
MEGABYTE = 1_000_000
LEVEL_HELD = "the cluster is held at its level, so that nodes can go back; to go on: rewind settings hold-level no"


def level_obstacle(cluster_map: ClusterMap, level: int) -> str:
    """Return why the cluster cannot do yet what a level brings, and the way out; "" where it can."""
    if cluster_map.level >= level:
        return ""
    if old := [node.name for node in cluster_map.nodes.values() if node.level < level]:
        return f"{listed(old)} cannot do this yet: upgrade first"
    if cluster_map.settings.hold_level:
        return LEVEL_HELD
    return "all nodes are upgraded, and the cluster follows some ten minutes later: retry then"


def obstacles(situation: Situation) -> dict[int, str]:
    """Return what keeps partitions from moving that should, by partition; who only waits for its turn is not in it."""
    return obstacles_of(Layout(situation))


def obstacles_of(layout: Layout) -> dict[int, str]:
    """Return what `obstacles` does, for a layout that was thought ahead."""
    found: dict[int, str] = {}
    gone = layout.given_up()
    for node, state in layout.states.items():
        leaves = state is NodeState.LEAVING
        if leaves or node in gone:
            for partition in sorted(layout.held[node]):
                if not layout.targets(partition, node, same_domains=not leaves):
                    found.setdefault(partition, _obstacle(layout, partition, node))
    return found


def _obstacle(layout: Layout, partition: int, node: str) -> str:
    names = {each.id: each.name for each in layout.nodes.values()}
    successor = layout.successors[node]
    others = [successor] if successor and partition not in layout.held[successor] else list(layout.states)
    able = [
        other
        for other in others
        if layout.states[other] is NodeState.ACTIVE and partition not in layout.held[other] and other != node
    ]
    up = [other for other in able if layout.answers(other)]
    if not able:
        return f"no other node can take over from {names[node]}; start another node"
    if not up and [names[other] for other in able] == [names[node]]:
        or_keep = f", or keep the former: rewind node undrain {names[node]}" if layout.answers(node) else ""
        return f"the new {names[node]} does not answer; start it{or_keep}"
    if not up:
        return f"{listed([names[other] for other in able])} should take over from {names[node]}, but does not answer"
    largest = max(up, key=lambda other: layout.room.get(other, 0))
    room, needed = max(layout.room.get(largest, 0), 0), layout.needed(partition)
    if largest in layout.situation.full or room < needed:
        has, needs = shown_bytes(room), shown_bytes(needed)
        return f"{names[largest]} has {has} of room and needs {needs}; free some, or start another node"
    return (
        f"{names[node]} is silent, and no other node stands where it did; start one there, or say: "
        f"rewind node remove {names[node]}"
    )


def shown_age(seconds: int) -> str:
    """Return a time in its largest unit."""
    for size, unit in ((86_400, "d"), (3600, "h"), (60, "min")):
        if seconds >= size:
            return f"{seconds // size} {unit}"
    return f"{seconds} s"


def shown_bytes(count: int) -> str:
    """Return a number of bytes for people."""
    return f"{count / GIGABYTE:.1f} GB" if count >= GIGABYTE else f"{-(-count // MEGABYTE)} MB"


def listed(items: list[str]) -> str:
    """Return items as a sentence has them."""
    return " and ".join([", ".join(items[:-1]), items[-1]] if len(items) > 1 else items)
