"""The description of a node, as it appears in handshakes, in the bootstrap record and in the log."""

import re
from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import Annotated

from msgspec import Meta

from rewind_cluster import feature_levels
from rewind_cluster.raft.membership import NODE_BYTES_MAX
from rewind_cluster.wire import Row

FIELD_BYTES_MAX = 1024
LABELS_MAX = 32  # Labels per node are limited, because every node keeps all nodes' labels in its map.
# A dialable address: ZeroMQ rejects a host name that does not begin with a letter or a digit.
ADDRESS = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9][A-Za-z0-9._-]*):[0-9]{1,5}\Z")
LOCAL_HOSTS = ("127.0.0.1", "[::1]", "localhost")  # A cluster there has nothing to spread its replicas over.

Address = Annotated[str, Meta(max_length=FIELD_BYTES_MAX, pattern=f"^{ADDRESS.pattern}")]
_Name = Annotated[str, Meta(min_length=1)]
_Label = Annotated[str, Meta(max_length=FIELD_BYTES_MAX)]


class NodeInfo(Row, frozen=True):
    """One node, as it describes itself. Addresses are `host:port` texts, resolved at each connection.

    `level`: the highest feature level that it supports, see `rewind_cluster.feature_levels`.
    """

    id: _Name
    name: _Name
    address: Address
    peer_address: Address
    http_address: Address
    labels: Annotated[Mapping[_Label, _Label], Meta(max_length=LABELS_MAX)] = {}
    level: Annotated[int, Meta(ge=feature_levels.FIRST)] = feature_levels.FIRST

    def __post_init__(self) -> None:
        if max(len(self.id.encode()), len(self.name.encode())) > NODE_BYTES_MAX:
            raise ValueError(f"a node's ID or name is over the limit of {NODE_BYTES_MAX} bytes")


def labels_with_hosts(nodes: Collection[NodeInfo]) -> dict[str, Mapping[str, str]]:
    """Return the nodes' labels by ID. Nodes that advertise one host get the label `host` if they lack it.

    Its value is that of another node on the machine, or else the advertised host. Two nodes with the same port are one
    node and its replacement, which is no reason for a label.
    """
    by_host: defaultdict[str, list[NodeInfo]] = defaultdict(list)
    for node in nodes:
        by_host[node.peer_address.rpartition(":")[0]].append(node)
    labels: dict[str, Mapping[str, str]] = {node.id: node.labels for node in nodes}
    for host, sharing in by_host.items():
        if host not in LOCAL_HOSTS and len({node.peer_address for node in sharing}) > 1:
            name = min((node.labels["host"] for node in sharing if "host" in node.labels), default=host)
            labels |= {node.id: {"host": name, **node.labels} for node in sharing}
    return labels
