"""The runbook's commands on real nodes, and the events and snapshots for them."""

import re
import shutil
from signal import SIGCONT, SIGSTOP

from manual import block

import rewind
from real_nodes.cluster import WAIT_MAX_S
from real_nodes.shell import run_script

STREAMS = [f"order-{number}" for number in range(8)]


def script(name, cluster, node, **words):
    """Return a block for a node, with values in place of its addresses and of some words."""
    text = block(name)
    for word, value in words.items():
        text = re.sub(rf"\b{word}\b", str(value), text)
    text = text.replace("a.example:7070", cluster.servers)
    return text.replace("/var/lib/rewind", str(node.directory)).replace("~/", f"{node.directory.parent}/")


def run(*arguments, **words):
    """Run a block of `script`, which must succeed, and return its output."""
    return run_script(script(*arguments, **words))


def replace_data(cluster, node):
    """Follow "A node has lost its data" up to the start of the empty node."""
    run_script(script("lost-check", cluster, node, n1=node.name).rstrip() + " --wait")
    if node.process:
        node.stop()
    run("lost-set-aside", cluster, node)
    cluster.start_node(node)


def give_up_data(cluster, node):
    """Follow "A node has lost its data" to its end."""
    replace_data(cluster, node)
    assert "all is well" in run("lost-wait", cluster, node)
    shutil.rmtree(f"{node.directory}-kept")


def append(cluster, kind):
    """Append an event of a type to each stream."""
    with rewind.connect(cluster.url, timeout=WAIT_MAX_S) as store:
        for stream in STREAMS:
            store.append(stream, rewind.NewEvent(kind, b""))


def stored(cluster):
    """Return the types in the streams, which must all have the same."""
    with rewind.connect(cluster.url, timeout=WAIT_MAX_S) as store:
        (types,) = {tuple(event.type for event in store.read(stream)) for stream in STREAMS}
    return types


def take_snapshot(cluster, node):
    """Copy the directory of a running node at one moment."""
    cluster.signal(node, SIGSTOP)
    shutil.copytree(node.directory, node.directory.with_suffix(".snapshot"))
    cluster.signal(node, SIGCONT)


def put_back(cluster, node):
    """Kill a node, and give it its snapshot. The newer directory gets the suffix `.newer`."""
    cluster.kill(node)
    node.process = None
    node.directory.rename(node.directory.with_suffix(".newer"))
    node.directory.with_suffix(".snapshot").rename(node.directory)
