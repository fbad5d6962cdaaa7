"""What of a status an operator should look at: for `rewind status` and the dashboard, which show the same."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from rewind_cluster.control_records import NodeState
from rewind_cluster.founding import odd
from rewind_cluster.names import CONTROL
from rewind_cluster.planning.obstacles import shown_age
from rewind_node.peers.founding import claimed_twice

LAG_MAX = 10_000  # entries a replica may be behind before that is worth a line

Row = Mapping[str, Any]


def attention(
    nodes: Sequence[Row], partitions: Sequence[Row], replicas: int = 0, *, places_replicas: bool = True
) -> list[str]:
    """Return a line for each thing that is not as it should be, worst first: none if the next node may be stopped.

    `replicas`: how many each partition should have, 0 where that is not known. `places_replicas`: whether the cluster
    gives nodes replicas by itself.
    """
    lines = [
        f"partition {row['partition']} has no leader: it takes no appends until a majority of its replicas is up"
        for row in partitions
        if row["leader"] is None
    ]
    lines += _of_copies(nodes, partitions, replicas, places_replicas=places_replicas)
    lines += _of_addresses(nodes)
    for row in partitions:
        lines.extend(_of_replicas(row))
    names = Counter(row["name"] for row in nodes)
    lines += [
        _of_state(row, is_former=names[row["name"]] > 1, places_replicas=places_replicas)
        for row in nodes
        if row["state"] != "up" and not _is_done_with(row)
    ]
    lines += [
        f"{row['name']} is drained since {shown_age(row['duty_s'])}: rewind node undrain {row['name']}"
        for row in nodes
        if row.get("duty") == NodeState.DRAINED
    ]
    lines += [f"node {row['name']}: {reason}" for row in nodes for reason in row["reasons"] or ()]
    lines += [
        f"the clock of node {row['name']} is {row['clock_ahead_ms'] / 1000:,.1f} s ahead of the others': set "
        "right whichever is wrong; until then events get the earlier time"
        for row in nodes
        if row["clock_ahead_ms"]
    ]
    return lines


def _of_copies(
    nodes: Sequence[Row], partitions: Sequence[Row], replicas: int, *, places_replicas: bool
) -> Iterator[str]:
    voting = [
        sum(replica["role"] != "learner" for replica in row["replicas"])
        for row in partitions
        if row["partition"] != CONTROL
    ]
    copies = min(voting, default=0)
    wanted = min(replicas, odd(sum(row.get("duty") != NodeState.LEAVING for row in nodes)))
    if 0 < copies < wanted:
        way_out = (
            "the others are being made"
            if places_replicas
            else "nodes that came after the founding get some once all nodes are upgraded"
        )
        events = "each event" if max(voting) == copies else "some events"
        has = "has" if max(voting) == copies else "have"
        yield f"{events} {has} {copies} {'copy' if copies == 1 else 'copies'}, not {wanted}: {way_out}"


def _is_done_with(row: Row) -> bool:
    """Return whether a node leaves and nothing is there any more that others lack."""
    return row.get("duty") == NodeState.LEAVING and not row.get("replicas")


def _of_state(row: Row, *, is_former: bool, places_replicas: bool) -> str:
    """Return a line about a node that is not up. `is_former`: another has come in its place, under its name."""
    if row.get("duty") == NodeState.LEAVING:
        count = row["replicas"]
        name = f"the former {row['name']}" if is_former else row["name"]
        return f"{name} leaves and is {row['state']}: {count} replica{'' if count == 1 else 's'} to replace"
    line = f"node {row['name']} at {row['address']} is {row['state']}"
    if places_replicas and row["state"] == "down" and row.get("replicas") == 0 and not is_former:
        return f"{line}, and has no replicas: start it, or say: rewind node remove {row['name']}"
    return line


def _of_addresses(nodes: Sequence[Row]) -> Iterator[str]:
    """Yield what there is to tell of nodes that live and advertise one address."""
    names: dict[str, list[str]] = defaultdict(list)
    for row in nodes:
        if row["state"] != "down":
            for address in {row["address"], row["peer_address"]}:
                names[address].append(row["name"])
    yield from (claimed_twice(address, those) for address, those in names.items() if len(those) > 1)


def _of_replicas(row: Row) -> Iterator[str]:
    number, commit = row["partition"], row["commit"]
    for replica in row["replicas"]:
        if replica["role"] == "quarantined":
            yield f"partition {number}: the replica on {replica['node']} is quarantined and waits for repair"
        elif replica["match"] is not None and commit - replica["match"] > LAG_MAX:
            behind = commit - replica["match"]
            yield f"partition {number}: the replica on {replica['node']} is {behind:,} entries behind"
