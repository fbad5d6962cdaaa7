"""The status during a key rotation and after a node has left: one next step, and only a safe one."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import pytest

from rewind_cluster.access.dialling import HandshakeFailure
from rewind_cluster.access.keys import ClusterKey, fingerprint, new_secret
from rewind_cluster.access.users import LoadedFile
from rewind_node.access.overview import handshake_failure_lines, key_attention, key_status, security_lines
from rewind_node.keys import key_file

REPORTS_MS = 1200  # until every node has reported once more


@dataclass
class Rotation:
    """A cluster, and the operator's copy of its key file."""

    keyed: Any
    path: Path

    @property
    def hosts(self):
        return self.keyed.cluster.hosts

    def copy(self, *hosts):
        for host in hosts or self.hosts:
            keyring = host.state.keyring
            keyring.keys, keyring.new, keyring.revision = key_file.read_key_file(self.path)

    def step(self, step, *hosts):
        step(self.path)
        self.copy(*hosts)

    def restart(self, *hosts):
        for host in hosts or self.hosts:
            host.crash()
            host.keys = key_file.read_keys(self.path)
            host.start()
            self.copy(host)
        self.keyed.admin = self.keyed.client("admin", host.keys[0].administrator.public)

    def output(self):
        self.keyed.cluster.turns(REPORTS_MS)
        return key_status(self.keyed.host.state)["rotation"], security_lines(self.keyed.host.state)


def rotation_of(keyed, tmp_path):
    path = tmp_path / "cluster.key"
    path.write_text(f'secrets = ["{keyed.host.keys[0].secret}"]')  # as 0.2.0 wrote it
    return Rotation(keyed, path)


def connect(keyed, key, cluster_keys, servers=()):
    client = keyed.client("shop", key)
    client.file = msgspec.msgpack.encode(LoadedFile("shop", key, cluster_keys, False, servers))
    client.hello(keyed.host)
    return client


@pytest.mark.slow
def test_each_point_of_a_rotation_has_one_next_step(three, tmp_path):
    rotation = rotation_of(three, tmp_path)
    n1, n2, n3 = rotation.hosts
    assert rotation.output() == (None, [])

    rotation.step(key_file.add, n2)
    assert rotation.output() == ("copy", ["the key file differs: copy the newer one from n2 to n1, n3"])
    rotation.copy()
    step, (line,) = rotation.output()
    assert (step, "--swap" in line, "--drop" in line) == ("swap", True, False)

    rotation.step(key_file.swap, n1, n3)
    assert rotation.output() == ("copy", ["the key file differs: copy the newer one from n1, n3 to n2"])
    rotation.restart(n2)
    assert rotation.output() == ("restart", ["restart n1, n3, one at a time, to listen with the new secret"])
    nodes = key_status(n1.state)["nodes"]
    assert [nodes[host.node_id]["secret"] for host in rotation.hosts] == ["old", "new", "old"]
    assert nodes[n2.node_id]["fingerprint"] == fingerprint(n2.keys[0].clients_port.public)

    n3.crash()
    rotation.restart(n1)
    assert rotation.output() == ("wait", ["the key rotation waits for a report from n3: take no step until then"])
    rotation.restart(n3)
    step, (line,) = rotation.output()
    assert (step, "--swap" in line, "--drop" in line) == ("drop", False, True)

    rotation.step(key_file.drop)
    assert rotation.output() == (None, [])
    assert key_status(n1.state)["secure"]


def test_a_swap_that_is_taken_back_never_leads_to_a_drop(keyed, tmp_path):
    rotation = rotation_of(keyed, tmp_path)
    rotation.step(key_file.add)
    rotation.step(key_file.swap)
    rotation.restart()

    rotation.step(key_file.swap)

    assert rotation.output() == ("restart", ["restart n1, one at a time, to listen with the old secret again"])
    rotation.restart()
    assert rotation.output()[0] == "swap"


@pytest.mark.parametrize("revision", [0, 3], ids=["a file of 0.2.0", "a step taken on two nodes"])
def test_no_file_is_called_newer_where_that_is_not_known(three, tmp_path, revision):
    rotation = rotation_of(three, tmp_path)
    n1, n2, n3 = (host.state.keyring for host in rotation.hosts)
    n1.revision, n2.revision, n3.revision = 3, 3, revision
    n3.keys += (ClusterKey.of(new_secret()),)

    assert rotation.output()[1] == [
        "the key file differs between (n1, n2) and (n3): copy the one that you changed last to each node"
    ]


def test_two_secrets_without_a_mark_are_not_guessed_at(keyed, tmp_path):
    keyed.host.state.keyring.keys += (ClusterKey.of(new_secret()),)

    assert rotation_of(keyed, tmp_path).output()[0] == "unknown"


def test_the_swap_waits_for_each_step_of_a_users_file(keyed, tmp_path):
    rotation, application, new_key = rotation_of(keyed, tmp_path), keyed.user("shop"), new_secret()

    def advice():
        step, (line,) = rotation.output()
        return step, line.partition(": ")[2]

    rotation.step(key_file.add)
    assert advice() == ("renew", "rewind user renew shop")
    keyed.operate("user renew", name="shop", key=new_key)
    assert advice() == ("renew", "restart the application with its renewed file")
    keyed.host.core.client_protocol.disconnected(application.route(keyed.host))
    assert advice()[1].startswith("give the application its renewed file, then")
    connect(keyed, new_key, keyed.host.state.keyring.public)
    assert advice() == ("renew", "the renewed file is in use, so run: rewind user renew shop --drop-old")
    keyed.operate("user drop", name="shop", keys=application.caller.key)
    assert advice()[0] == "swap"

    rotation.step(key_file.swap)
    rotation.restart()
    rotation.step(key_file.drop)
    assert rotation.output() == (None, ["files of shop still trust a dropped cluster key: rewind user renew shop"])


def test_users_are_named_whose_files_list_a_node_that_leaves(three):
    three.user("shop")
    n1, _, n3 = three.cluster.hosts

    answer = three.operate("node remove", node="n3", replicas="1")
    n3.crash()
    three.user("later")

    line = f"files of shop list former nodes under `servers` ({n3.address}): rewind user renew shop"
    assert line in answer.lines
    assert security_lines(n1.state) == [line]


@pytest.mark.parametrize(
    ("servers", "expected"),
    [(("host3:7070",), ["list no remaining node"]), (("host1:7070",), []), (("proxy:7070",), []), ((), [])],
)
def test_an_edited_file_is_judged_by_what_its_client_reports(three, servers, expected):
    key = three.user("shop").caller.key
    three.operate("node remove", node="n3", replicas="1")
    three.cluster.hosts[2].crash()

    connect(three, key, three.host.state.keyring.public, servers)
    three.cluster.turns(REPORTS_MS)

    assert [line.removeprefix("files of shop ")[:22] for line in security_lines(three.host.state)] == expected


def test_only_members_that_refuse_need_attention_and_their_key_is_not_recommended(three):
    state, away = three.host.state, three.cluster.hosts[2]
    state.keyring.handshake_failures = {"former:7071": HandshakeFailure.OTHER_KEY}
    assert key_attention(state) == []

    away.crash()
    three.cluster.turns(10)
    state.keyring.handshake_failures[away.peer_address] = HandshakeFailure.OTHER_KEY

    (line,) = handshake_failure_lines(state)
    assert line.endswith("if n3 still runs there, give both nodes this cluster's current key file")


def test_a_node_that_has_just_read_a_new_secret_asks_to_copy_it_and_not_yet_to_renew(three, tmp_path):
    rotation = rotation_of(three, tmp_path)
    three.user("shop")
    assert rotation.output() == (None, [])

    rotation.step(key_file.add, three.host)

    assert security_lines(three.host.state) == ["the key file differs: copy the newer one from n1 to n2, n3"]
