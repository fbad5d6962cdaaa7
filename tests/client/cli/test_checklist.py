"""The arguments of `rewind checklist` and `rewind confirm`. `processes/guides/test_missed_steps.py` has their work."""

import socket
from unittest.mock import Mock

import pytest
from real_nodes.keyed_cluster import command

from rewind.cli.old_nodes import ask_old_nodes
from rewind.urls import parse_target

ID = "a" * 32


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        (("checklist", "recovery", ID, "2026-01-01T00:00Z"), "a recovery has no TIME"),
        (("checklist", "switch", ID, "noon"), "not an ISO time"),
        (("checklist", "switch", ID, "2026-01-01 12:00"), "has no time zone"),
        (("checklist", "switch", ID, "2026-01-01T00:00Z", "old.example"), "is not HOST:PORT"),
        (("confirm", "old-nodes"), "is not 'reactors'"),
        (("confirm",), "Missing argument"),
    ],
)
def test_wrong_arguments_are_refused_without_a_cluster(words, reason):
    done = command(*words)

    assert (done.code, reason in done.err) == (2, True)


def test_a_cluster_that_began_empty_has_missed_the_restore(memory):
    done = command("--servers", memory.url, "checklist", "restore")

    assert (done.code, done.out.startswith("missing: restore:"), "empty disks" in done.out) == (1, True, True)


def test_only_a_closed_port_and_this_cluster_count_as_an_old_node_that_is_off(memory):
    target = parse_target(memory.url)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        addresses = [f"127.0.0.1:{closed.getsockname()[1]}", *target.addresses]
        own = command("--servers", memory.url, "status").out.split()[1]

        assert [each.is_off for each in ask_old_nodes(target, addresses, own)] == [True, True]
        assert [each.is_off for each in ask_old_nodes(target, addresses, ID)] == [True, False]


@pytest.mark.slow
def test_an_old_node_that_hangs_is_not_taken_for_one_that_is_off():
    with socket.create_server(("127.0.0.1", 0)) as hung:
        address = f"127.0.0.1:{hung.getsockname()[1]}"

        (found,) = ask_old_nodes(parse_target(address, timeout=0.2), [address], ID)

    assert (found.is_off, "something runs" in found.text) == (False, True)


def test_a_mistyped_name_is_not_taken_for_an_old_node_that_is_off(monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=socket.gaierror(-2, "Name or service not known")))

    (found,) = ask_old_nodes(parse_target("127.0.0.1:1"), ["lod.example:7070"], ID)

    assert (found.is_off, "cannot be resolved" in found.text) == (None, True)
