"""Host names with several addresses for a simulated `Cluster`."""

from node_cores.cluster import Cluster, Host


def start_behind_names(cluster: Cluster, names: dict[str, list[Host]], *hosts: Host, **plan: object) -> None:
    """Start hosts with these names as their seeds. A name has an address for each host, and leads to the first."""
    endpoints = {name: tuple(f"{number}.{name}" for number in range(len(behind))) for name, behind in names.items()}
    at = {
        address: host for name, behind in names.items() for address, host in zip(endpoints[name], behind, strict=True)
    }
    at |= {name: behind[0] for name, behind in names.items()}
    cluster.host_at = lambda address: at.get(address) or Cluster.host_at(cluster, address)
    for host in hosts:
        host.start(seeds=tuple(names), **plan)
        host.state.peers.seed_endpoints = lambda name: endpoints.get(name, ())
