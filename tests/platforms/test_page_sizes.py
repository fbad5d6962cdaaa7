"""A data directory that moves between kernels with pages of 64, 4 and 16 KiB, as some on Arm have.

A preloaded library makes `sysconf` and `getpagesize` report the size, which is all that LMDB and the node ask.
"""

import random
import struct
import subprocess

import pytest
from real_nodes.cluster import RealCluster
from real_nodes.keyed_cluster import command
from waiting import until

import rewind
from rewind_node.tools.local.demo import free_port_base
from rewind_node.tools.local.local_cluster import PROGRAM

pytestmark = pytest.mark.processes

LIBRARY = """
#define _GNU_SOURCE
#include <unistd.h>
extern long __sysconf(int);
long sysconf(int name) { return name == _SC_PAGESIZE ? SIZE : __sysconf(name); }
int getpagesize(void) { return SIZE; }
"""
EVENT_SIZES = (10, 300, 4000, 4080, 8200, 16_400, 33_000, 70_000, 600_000)
LMDB_PAGE_BYTES_MAX, LMDB_PAGE_BYTES_AT = 32_768, 40
SECRET = "personal-text"  # noqa: S105 - it is to be erased


def node_with_pages(folder, size):
    library = folder / f"{size}.so"
    compiler = ["gcc", "-shared", "-fPIC", f"-DSIZE={size}", "-xc", "-", "-o", library]
    subprocess.run(compiler, input=LIBRARY, text=True, check=True)
    return ("/usr/bin/env", f"LD_PRELOAD={library}", *PROGRAM)


def check_events(store, stored):
    in_order = {stream: [] for stream in stored}
    for event in store.read_all(prefix="s"):
        in_order[event.stream].append(event.data)
    assert in_order == stored
    assert {stream: [event.data for event in store.read(stream)] for stream in stored} == stored


def erase_and_defragment(cluster, store, stream):
    store.append(stream, rewind.NewEvent("T", SECRET.encode() * 3000))
    for words in (["erase", stream, "--all", "--yes"], ["settings", "defrag-every", "1s"]):
        assert command("--servers", cluster.servers, "--timeout", 60, *words).code == 0
    until(lambda: command("--servers", cluster.servers, "deletions").code == 0, poll_s=0.5)


@pytest.mark.timeout(600)
def test_events_outlast_kills_erasures_and_defragmentations_with_each_page_size(tmp_path):
    draw, stored, base = random.Random(1), {}, free_port_base(1)

    for size in (65_536, 4096, 16_384):
        program = node_with_pages(tmp_path, size)
        with RealCluster(tmp_path, nodes=1, partitions=2, port_base=base, program=program) as cluster:
            with rewind.connect(cluster.serve().url, timeout=60) as store:
                check_events(store, stored)
                for length in EVENT_SIZES:
                    data = [draw.randbytes(length) for _ in range(3)]
                    store.append(f"s{length}", [rewind.NewEvent("T", each) for each in data])
                    stored.setdefault(f"s{length}", []).extend(data)
                erase_and_defragment(cluster, store, f"x{size}")
                check_events(store, stored)
            cluster.kill_all()
        head = (tmp_path / "n1/shard-0/data.mdb").read_bytes()[:64]
        assert struct.unpack_from("<I", head, LMDB_PAGE_BYTES_AT) == (min(size, LMDB_PAGE_BYTES_MAX),)

    for flags in ([], ["--search", SECRET]):
        subprocess.run([*PROGRAM, "dump", tmp_path / "n1", *flags], stdout=subprocess.DEVNULL, check=True)
