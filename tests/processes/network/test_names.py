"""Host names that lead to the wrong node, to several nodes, or nowhere."""

import socket
import threading
from contextlib import suppress

import pytest
from chaos.named import DOMAIN
from chaos.network import PEER_PORT
from real_nodes.named_site import append_to_all, in_namespaces
from waiting import until

pytestmark = [pytest.mark.processes, pytest.mark.xdist_group("mounts")]

SHARED_SEED = "--seeds", f"all.{DOMAIN}:{PEER_PORT}"


def logged(node, text):
    return node.log_file.read_text().count(text)


def wait_for_wrong_answer(site, node, name):
    """Wait until the name of a machine has led a node to another node, or to itself."""
    endpoint = f"{socket.gethostbyname(f'{name}.{DOMAIN}')}:{PEER_PORT}"
    until(lambda: endpoint in site.network.connections(node.name))


@in_namespaces()
def test_nodes_and_a_running_client_find_nodes_that_have_swapped_addresses(site):
    n1, n2, n3 = site.nodes
    site.serve()
    with site.connect() as store:
        append_to_all(store)
        old = dict(site.network.addresses)
        site.kill()
        site.network.move({"n1": old["n2"], "n2": old["n3"], "n3": old["n1"]})
        site.start()
        for node, name in (n1, "n2"), (n2, "n3"), (n3, "n1"):
            wait_for_wrong_answer(site, node, name)

        site.network.publish()

        site.wait_well()
        append_to_all(store)


@in_namespaces()
def test_a_node_and_a_running_client_find_the_node_whose_address_another_has_got(site):
    n1, n2, n3 = site.nodes
    site.serve()
    with site.connect() as store:
        append_to_all(store)
        site.kill(n1, n2)
        site.network.move({"n1": site.network.numbered(9), "n2": site.network.address("n1")})
        site.start(n1, n2)
        wait_for_wrong_answer(site, n2, "n1")
        wait_for_wrong_answer(site, n3, "n1")
        until(lambda: f"{site.network.address('n2')}:{n1.port}" in site.network.connections())

        site.network.publish()

        site.wait_well()
        assert site.admin("node", "drain", "n2,n3", "--wait", "--timeout", 60).code == 0
        append_to_all(store)


@in_namespaces()
def test_nodes_find_a_member_whose_name_has_kept_its_former_address_beside_the_new_one(site):
    n1, n2, _ = site.nodes
    site.serve()
    old, new = site.network.address("n1"), site.network.numbered(9)
    site.kill(n1, n2)
    site.network.move({"n1": new, "n2": old})
    site.start(n2)
    wait_for_wrong_answer(site, n2, "n1")

    site.network.publish({"n1": [old, new]})
    site.start(n1)

    until(lambda: site.view(n1).get("well"))


@in_namespaces()
def test_an_empty_node_dials_a_seed_again_whose_name_has_led_to_itself(site):
    n1, n2, n3 = site.nodes
    site.network.publish({"n3": [site.network.address("n1")]})
    site.start(n1)
    until(lambda: (site.view(n1).get("reasons") or [""])[-1].endswith(f"n2.{DOMAIN}:{PEER_PORT} has not answered yet"))

    site.network.publish()
    site.start(n3)
    until(lambda: logged(n1, "peer=n3"))
    site.start(n2)

    site.wait_well()


@in_namespaces(nodes=3, spares=1, partitions=1)
def test_nodes_behind_one_seed_name_form_one_cluster_also_if_a_later_one_sorts_first(site):
    *first, n4 = site.nodes
    site.network.move({"n4": site.network.numbered(10), "n1": site.network.numbered(50)})
    silent = site.network.numbered(99)
    for node in site.nodes:
        node.flags = SHARED_SEED
    site.network.publish({"all": [silent, *(site.network.address(node.name) for node in first)]})
    site.start()
    until(lambda: all(site.view(node).get("cluster_id") for node in first))

    site.network.publish({"all": [silent, *site.network.addresses.values()]})
    site.start(n4)

    until(lambda: site.view(n4).get("cluster_id"))
    assert len({site.view(node)["cluster_id"] for node in site.nodes}) == 1
    until(lambda: [len(site.view(node)["nodes"]) for node in site.nodes] == [4] * 4)


def tunnel(target):
    """Forward a local port to an address, and return the port's address."""
    listener = socket.create_server(("127.0.0.1", 0))

    def copy(source, sink):
        with suppress(OSError):
            while data := source.recv(65536):
                sink.sendall(data)

    def serve():
        while True:
            near, far = listener.accept()[0], socket.create_connection(target)
            for ends in (near, far), (far, near):
                threading.Thread(target=copy, args=ends, daemon=True).start()

    threading.Thread(target=serve, daemon=True).start()
    return f"localhost:{listener.getsockname()[1]}"


@in_namespaces(partitions=1)
def test_an_outage_of_dns_changing_records_and_a_tunnel_drop_no_working_connection(site):
    n1, n2, n3 = site.nodes
    site.serve()
    site.kill(n3)  # Names are checked only while a node is missing.
    own, spare = dict(site.network.addresses), site.network.numbered(100)
    address = tunnel((own["n1"], n1.port))
    with site.connect(f"{address},{n2.address}") as store:
        append_to_all(store)

        def connections():
            """Return the other ends of the client and peer connections of both nodes."""
            return [site.network.connections(node.name) for node in (n1, n2)]

        def advance():
            """Wait until n3 has been down for three more seconds, in which all doubted names are looked up."""
            until_s = site.view(n1)["nodes"][2]["state_s"] + 3
            until(lambda: site.view(n1)["nodes"][2]["state_s"] >= until_s)

        advance()
        before = connections()
        for records in (
            dict.fromkeys(own, ()),
            {name: [spare, ip] for name, ip in own.items()},
            {name: [ip, spare] for name, ip in own.items()},
        ):
            site.network.publish(records)
            advance()
            append_to_all(store)

        assert all(old and old <= new for old, new in zip(before, connections(), strict=True))
