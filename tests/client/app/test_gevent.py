"""A program that gevent patches after it has imported Rewind, as under `gunicorn --preload -k gevent`."""

import subprocess
import sys

import pytest

PROGRAM = """
import sys, dataclasses, rewind
from rewind.app import Codec, Commands, Memory
from rewind.engine.deduplication import this_caller
import gevent.monkey
gevent.monkey.patch_all()

def twice(work):
    return [each.get() for each in [gevent.spawn(work) for _ in range(2)]]

def enter():
    with memory() as inside:
        inside.append(1)
        gevent.sleep(0)
        return [len(inside), inside.pop()][0]

Added, memory = dataclasses.make_dataclass("Added", []), Memory(list)
with rewind.connect(sys.argv[1]) as store:
    commands = Commands(store, Codec(Added), int, lambda count, _: count + 1)
    twice(lambda: commands.execute("s", lambda _: [Added()]))
    print(len(list(store.read("s"))), len(set(twice(this_caller))), twice(enter))
"""


@pytest.mark.slow
def test_greenlets_wait_for_each_other_and_are_told_apart(url):
    assert subprocess.check_output([sys.executable, "-c", PROGRAM, url], text=True) == "2 2 [1, 1]\n"
