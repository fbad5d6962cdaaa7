"""An operator's actions on a cluster of node cores: commands, and the runbook's "A node has lost its data"."""

from node_cores.cluster import Cluster, Host
from rewind.cli.needed_data import reasons_to_keep
from rewind_cluster.names import CONTROL
from rewind_cluster.planning.operations import changes_for
from rewind_cluster.protocol.client_messages import Code
from rewind_node.health.status import status
from rewind_node.placement.controller import current_situation

PATIENCE_MS = 60_000
LOOK_MS = 100  # A status is too slow to be built in every turn.


def operate(cluster: Cluster, verb: str, **arguments: str) -> None:
    """Let an operator ask for something."""
    state = cluster.await_leader(CONTROL).state
    reported = []
    state.control.change(
        lambda: changes_for(verb, arguments, current_situation(state)), lambda *answer: reported.append(answer)
    )
    cluster.until(lambda: reported)
    assert reported == [(Code.OK, "")]


def keep_reasons(asked: Host, *names: str) -> list[str]:
    """Return the reasons that `rewind status --without` gives if a host answers it."""
    return reasons_to_keep(status(asked.state), names)


def becomes_well(cluster: Cluster) -> bool:
    """Wait until every running host says that all is well."""
    for _ in range(PATIENCE_MS // LOOK_MS):
        if all(status(host.state)["well"] for host in cluster.hosts if host.node):
            return True
        cluster.turns(LOOK_MS)
    raise AssertionError([status(host.state)["attention"] for host in cluster.hosts if host.node])


def give_up_data(cluster: Cluster, host: Host) -> None:
    """Wait for the check, start a host on an empty disk, and wait until all is well."""
    asked = next(other for other in cluster.hosts if other is not host and other.node)
    cluster.until(lambda: not keep_reasons(asked, host.name))
    host.wipe()
    host.start()
    becomes_well(cluster)
