"""Nodes that start as copies of a process that has imported their code: imports are most of what a short node costs.

Within `forked_nodes` a `Popen` of `python -P -m rewind_node` gets such a copy. It is the caller's own child, with the
arguments, environment and streams that were asked for, and runs the shipped `__main__`. Any other command, and a node
that needs another interpreter state than the server has, is started in the usual way.

Copies share the server's string hashes, limits and umask, and all die with the test's process.

    test ── server       waits for orders, and forks twice for each, so that the test adopts the node
        └── node
            └── spare    forked before the node has threads or files; becomes its admin process
"""

import ctypes
import fcntl
import gc
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from threading import Lock
from typing import Any, NamedTuple

from rewind_node.admin.process import PROGRAM as ADMIN
from rewind_node.local.local_cluster import PROGRAM as NODE
from rewind_node.local.parent_death import PR_SET_PDEATHSIG, dying_with_this_process

PR_SET_CHILD_SUBREAPER = 36
ORDER_BYTES_MAX = 1 << 17
DESCRIPTORS_MAX = 8
READ_AT_START = ("PYTHON", "LD_", "LC_", "LANG", "TZ")  # variables that a running interpreter does not look at again

prctl = ctypes.CDLL(None).prctl


class Order(NamedTuple):
    """A program to become. `numbers`: those that its descriptors get, which are sent along."""

    command: list[str]
    directory: str
    environment: dict[str, str]
    numbers: list[int]
    new_session: bool

    def send(self, line: socket.socket, descriptors: list[int]) -> None:
        socket.send_fds(line, [json.dumps(self).encode()], descriptors)


def _divert(start: Callable[[Order, list[int]], int | None]) -> Any:
    """Let `Popen` ask `start` first, which returns a child's ID or declines. Return what `Popen` called before."""
    usual = subprocess._fork_exec

    def fork_exec(*arguments: Any) -> int:
        command, _, _, kept, directory, variables, stdin, _, _, stdout, _, stderr, _, failures, _, session = arguments[
            :16
        ]
        if any(each not in (None, -1) for each in arguments[16:22]):  # another group, user or umask, or `preexec_fn`
            return usual(*arguments)
        streams = {number: number if given == -1 else given for number, given in enumerate((stdin, stdout, stderr))}
        streams |= {number: number for number in kept if number != failures}
        environment = dict(os.environ if variables is None else (os.fsdecode(each).split("=", 1) for each in variables))
        order = Order(
            [*map(os.fsdecode, command)], os.path.realpath(directory or "."), environment, [*streams], session
        )
        return start(order, [*streams.values()]) or usual(*arguments)

    subprocess._fork_exec = fork_exec
    return usual


def _start_settings(environment: dict[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.startswith(READ_AT_START)}


@contextmanager
def forked_nodes() -> Iterator[None]:
    """Have this process start its nodes from a server of its own."""
    line, far_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
    wrapper, settings, lock = dying_with_this_process([]), _start_settings(dict(os.environ)), Lock()

    def start(order: Order, descriptors: list[int]) -> int | None:
        command = order.command[len(wrapper) :] if order.command[: len(wrapper)] == wrapper else order.command
        if tuple(command[: len(NODE)]) != NODE or _start_settings(order.environment) != settings:
            return None
        answer, answering = socket.socketpair()  # its own, which ends with a copy that fails
        with lock, answer:
            prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # only meanwhile: nobody here would reap other orphans
            try:
                with answering:
                    order._replace(command=command).send(line, [*descriptors, answering.fileno()])
                return int(answer.recv(ORDER_BYTES_MAX))
            finally:
                prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)

    with far_end:
        command = dying_with_this_process([sys.executable, "-P", __file__, str(far_end.fileno())])
        # Pipes, for Python asks only once whether its streams can seek.
        server = subprocess.Popen(command, pass_fds=[far_end.fileno()], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    with server, line:
        usual = _divert(start)
        try:
            yield
        finally:
            subprocess._fork_exec = usual


def _receive(line: socket.socket) -> tuple[Order, list[int]]:
    """Return the next order with its descriptors; end this process when no more can come."""
    packed, descriptors, *_ = socket.recv_fds(line, ORDER_BYTES_MAX, DESCRIPTORS_MAX)
    if not packed:
        os._exit(0)
    return Order(*json.loads(packed)), descriptors


def _take_on(order: Order, descriptors: list[int]) -> None:
    """Give this process what `Popen` would have given a new one."""
    aside = [fcntl.fcntl(descriptor, fcntl.F_DUPFD, max(order.numbers) + 1) for descriptor in descriptors]
    for descriptor in descriptors:
        os.close(descriptor)
    for descriptor, number in zip(aside, order.numbers, strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)
    os.chdir(order.directory)
    os.environ.clear()
    os.environ.update(order.environment)
    sys.argv[1:] = order.command[len(NODE) :]


def _serve(line: socket.socket) -> tuple[Order, list[int]]:
    """Fork for each order. Returns only in the copies, once the test has adopted them."""
    test = os.getppid()
    while True:
        order, descriptors = _receive(line)
        if not os.fork():
            break
        os.wait()
        for descriptor in descriptors:
            os.close(descriptor)
    go_between = os.getpid()
    if os.fork():
        os._exit(0)
    while os.getppid() == go_between:
        time.sleep(0.001)
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != test:
        os._exit(1)
    if order.new_session:
        os.setsid()
    with line, socket.socket(fileno=descriptors.pop()) as answering:
        answering.send(str(os.getpid()).encode())
    return order, descriptors


def _keep_a_spare() -> None:
    """Fork what becomes this node's first admin process."""
    line, far_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
    if not (spare := os.fork()):
        line.close()
        with far_end:
            ordered = _receive(far_end)
        _take_on(*ordered)
        sys.exit(import_module(ADMIN[-1]).main())
    far_end.close()

    def start(order: Order, descriptors: list[int]) -> int | None:
        if tuple(order.command[: len(ADMIN)]) != ADMIN:
            return None
        subprocess._fork_exec = usual
        with line:
            order.send(line, descriptors)
        return spare

    usual = _divert(start)


if __name__ == "__main__":
    for module in ("rewind_node.cli", "rewind_node.server", ADMIN[-1]):
        import_module(module)
    gc.freeze()  # a collection would write to every page, which the copies share
    _take_on(*_serve(socket.socket(fileno=int(sys.argv[1]))))
    if sys.argv[1:2] == ["run"]:
        _keep_a_spare()
    runpy.run_module(NODE[-1], run_name="__main__")
