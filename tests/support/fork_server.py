"""Fork servers for `rewind-node` and `rewind`, because imports are most of the cost of a short-lived process.

Within `forked_programs` a `Popen` of `python -m rewind_node` or `python -m rewind` gets a copy of that program's
server. It is the caller's own child, with the arguments, environment and streams that were asked for, and runs the
shipped `__main__`. Other Python code gets such a copy through `python_with`. Any other command, and one that needs
another interpreter state than the server has, is started in the usual way.

Copies share the server's string hashes, limits and umask, and all die with the test's process. A copy that exits joins
its threads and runs its exit handlers, but leaves its modules alone: removing them costs more than most commands do.

    test ── server       waits for requests, and forks twice for each, so that the test adopts the node
        └── node
            └── spare    forked before the node has threads or files; becomes its admin process
"""

import atexit
import ctypes
import fcntl
import gc
import json
import os
import re
import resource
import runpy
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

from rewind_node.admin.process import PROGRAM as ADMIN
from rewind_node.tools.local.parent_death import PR_SET_PDEATHSIG, dying_with_this_process

PRELOADED = {
    "rewind_node": ("rewind_node.cli", "rewind_node.server", ADMIN[-1]),
    "rewind": ("rewind.cli", "rewind.app"),
}
PR_SET_CHILD_SUBREAPER = 36
REQUEST_BYTES_MAX = 1 << 17
DESCRIPTORS_MAX = 8
READ_AT_START = ("PYTHON", "LD_", "LC_", "LANG", "TZ")  # variables that the interpreter reads only at startup
# The chaos harness starts a node with these words, which give it a network namespace and a limit on descriptors.
ON_MACHINE = re.compile(r"/usr/bin/nsenter --net=(\S+) -- /usr/bin/prlimit --nofile=(\d+)")
ON_MACHINE_WORDS = 5

prctl = ctypes.CDLL(None).prctl
subreaper_lock = threading.Lock()  # one for both servers, because the setting belongs to the process


class SpawnRequest(NamedTuple):
    """A request to start a program. `numbers`: the target numbers of the descriptors that are sent with it."""

    command: list[str]
    directory: str
    environment: dict[str, str]
    numbers: list[int]
    new_session: bool
    machine: tuple[str, str] | None = None  # the groups of `ON_MACHINE`

    def send(self, channel: socket.socket, descriptors: list[int]) -> None:
        socket.send_fds(channel, [json.dumps(self).encode()], descriptors)


def python_with(module: str) -> list[str]:
    """Return a command for Python, to be followed by `-c`, `-m` or a file, in which a program may be imported already.

    Python itself ignores the option, so the command also works without a server. `PYTHONPATH` may add folders, but
    cannot replace what is imported already.
    """
    return [sys.executable, "-P", f"-Xpreloaded={module}"]


def _patch_popen(start: Callable[[SpawnRequest, list[int]], int | None]) -> Any:
    """Patch `Popen` to try `start` first, which returns a process ID or None. Return the original function."""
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
        request = SpawnRequest(
            [*map(os.fsdecode, command)], os.path.realpath(directory or "."), environment, [*streams], session
        )
        return start(request, [*streams.values()]) or usual(*arguments)

    subprocess._fork_exec = fork_exec
    return usual


def _start_settings(environment: dict[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.startswith(READ_AT_START)}


@contextmanager
def forked_programs(*modules: str) -> Iterator[None]:
    """Have this process start programs from servers of its own, by default both."""
    with ExitStack() as stack:
        for module in modules or PRELOADED:
            stack.enter_context(_forked(module))
        yield


@contextmanager
def _forked(module: str) -> Iterator[None]:
    channel, far_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
    wrapper, settings = dying_with_this_process([]), _start_settings(dict(os.environ))

    def start(request: SpawnRequest, descriptors: list[int]) -> int | None:
        command = request.command[len(wrapper) :] if request.command[: len(wrapper)] == wrapper else request.command
        if machine := ON_MACHINE.fullmatch(" ".join(command[:ON_MACHINE_WORDS])):
            command, request = command[ON_MACHINE_WORDS:], request._replace(machine=machine.groups())
        wanted = _start_settings(request.environment)
        if command[:3] == python_with(module):
            arguments = command[3:]
            if "PYTHONPATH" not in settings:
                wanted.pop("PYTHONPATH", None)
        elif [word for word in command if word != "-P"][:3] == [sys.executable, "-m", module]:
            arguments = command[command.index("-m") :]
        else:
            return None
        if wanted != settings or any(map(os.isatty, descriptors)):
            return None
        answer, answering = socket.socketpair()  # one per request, so that it closes if the fork fails
        with subreaper_lock, answer:
            prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # only temporarily: nothing here would reap other orphans
            try:
                with answering:
                    request._replace(command=arguments).send(channel, [*descriptors, answering.fileno()])
                return int(answer.recv(REQUEST_BYTES_MAX))
            finally:
                prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)

    with far_end:
        command = dying_with_this_process([sys.executable, "-P", __file__, str(far_end.fileno()), module])
        # Pipes, because Python checks only once whether its streams are seekable.
        server = subprocess.Popen(command, pass_fds=[far_end.fileno()], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    with server, channel:
        usual = _patch_popen(start)
        try:
            yield
        finally:
            subprocess._fork_exec = usual


def _receive(channel: socket.socket) -> tuple[SpawnRequest, list[int]]:
    """Return the next request with its descriptors. Exit when the socket is closed."""
    packed, descriptors, *_ = socket.recv_fds(channel, REQUEST_BYTES_MAX, DESCRIPTORS_MAX)
    if not packed:
        os._exit(0)
    return SpawnRequest(*json.loads(packed)), descriptors


def _configure_process(request: SpawnRequest, descriptors: list[int]) -> None:
    """Set this process's descriptors, directory and environment as `Popen` would have."""
    aside = [fcntl.fcntl(descriptor, fcntl.F_DUPFD, max(request.numbers) + 1) for descriptor in descriptors]
    for descriptor in descriptors:
        os.close(descriptor)
    for descriptor, number in zip(aside, request.numbers, strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)
    if request.machine:
        network, limit = request.machine
        with Path(network).open("rb") as namespace:
            os.setns(namespace, os.CLONE_NEWNET)
        resource.setrlimit(resource.RLIMIT_NOFILE, (int(limit), int(limit)))
    if (folders := request.environment.get("PYTHONPATH")) and "PYTHONPATH" not in os.environ:
        sys.path[:0] = folders.split(os.pathsep)
    os.chdir(request.directory)
    os.environ.clear()
    os.environ.update(request.environment)


def _serve(channel: socket.socket) -> tuple[SpawnRequest, list[int]]:
    """Fork for each request. Return only in the copies, once the test has adopted them."""
    test = os.getppid()
    while True:
        request, descriptors = _receive(channel)
        if not os.fork():
            break
        os.wait()
        for descriptor in descriptors:
            os.close(descriptor)
    intermediate = os.getpid()
    if os.fork():
        os._exit(0)
    while os.getppid() == intermediate:
        time.sleep(0.001)
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != test:
        os._exit(1)
    if request.new_session:
        os.setsid()
    with channel, socket.socket(fileno=descriptors.pop()) as answering:
        answering.send(str(os.getpid()).encode())
    return request, descriptors


def _keep_a_spare() -> None:
    """Fork the process that becomes this node's first admin process."""
    channel, far_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
    if not (spare := os.fork()):
        channel.close()
        with far_end:
            request, descriptors = _receive(far_end)
        _configure_process(request, descriptors)
        sys.argv[1:] = request.command[len(ADMIN) :]
        sys.exit(import_module(ADMIN[-1]).main())
    far_end.close()

    def start(request: SpawnRequest, descriptors: list[int]) -> int | None:
        if tuple(request.command[: len(ADMIN)]) != ADMIN:
            return None
        subprocess._fork_exec = usual
        with channel:
            request.send(channel, descriptors)
        return spare

    usual = _patch_popen(start)


def _run(arguments: list[str]) -> None:
    """Run what these arguments of Python name. Except for a file, the module `__main__` remains this one."""
    match arguments:
        case ["-m", module, *rest]:
            sys.argv[1:] = rest
            runpy.run_module(module, run_name="__main__")
        case ["-c", code, *rest]:
            sys.argv[:] = ["-c", *rest]
            exec(code, {"__name__": "__main__"})  # noqa: S102 - the test's own
        case _:
            sys.argv[:] = arguments
            runpy.run_path(arguments[0], run_name="__main__")


def _exit(code: int | str) -> None:
    """Exit as Python does, up to its removal of the modules. Leave a message or a broken stream to Python."""
    if isinstance(code, int):
        threading._shutdown()
        atexit._run_exitfuncs()
        gc.collect()
        with suppress(OSError, ValueError, AttributeError):
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(code)
    sys.exit(code)


def main(descriptor: str, program: str) -> None:
    """Import a program, and serve the requests that arrive on a socket."""
    for name in PRELOADED[program]:
        import_module(name)
    gc.freeze()  # a collection would write to every page, which the copies share
    request, descriptors = _serve(socket.socket(fileno=int(descriptor)))
    _configure_process(request, descriptors)
    code = 0
    try:
        if [program, *request.command[2:3]] == ["rewind_node", "run"]:
            _keep_a_spare()
        _run(request.command)
    except SystemExit as ending:
        code = ending.code or 0
    _exit(code)


if __name__ == "__main__":
    main(*sys.argv[1:])
