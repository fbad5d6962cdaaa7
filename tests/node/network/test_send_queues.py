"""Send queues at their limits: a client that is given up, and a process without free file descriptors."""

import subprocess
import sys
from types import SimpleNamespace

import pytest
import zmq

from rewind_node.network.send_queues import HEADERS_BYTES_MAX, SendQueues

WITHOUT_DESCRIPTORS = """
import contextlib, os, resource, types
from rewind_node.network.descriptor_reserve import DescriptorReserve
from rewind_node.network.send_queues import TRACKED_BYTES, SendQueues

resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
DescriptorReserve()
queues = SendQueues(None, types.SimpleNamespace(try_send=lambda *_: 0))
with contextlib.suppress(OSError):
    while True:
        os.dup(0)
queues.send([(b"route", [b"header", bytes(TRACKED_BYTES + 1)])], print)
while queues.flush(print):
    pass
os._exit(0)
"""


def test_a_client_that_is_given_up_gets_none_of_the_messages_behind_the_dropped_ones():
    queues, gone = SendQueues(None, SimpleNamespace(try_send=lambda *_: zmq.EAGAIN)), []
    headers = b"first", bytes(HEADERS_BYTES_MAX), b"behind the gap"

    queues.send([*((b"slow", [each]) for each in headers), (b"other", [b"kept"])], gone.append)

    assert (gone, list(queues.by_route)) == ([b"slow"], [b"other"])


@pytest.mark.slow
def test_the_first_large_message_is_sent_while_clients_have_taken_all_descriptors():
    command = [sys.executable, "-u", "-c", WITHOUT_DESCRIPTORS]

    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=100, check=False)

    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
