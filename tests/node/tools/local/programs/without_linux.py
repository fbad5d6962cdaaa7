"""`python without_linux.py [SYSTEM]`: an application on `MemoryCluster`, and then on `rewind-node dev --memory`.

The hosted workflow runs it on macOS and Windows, so it needs no test library. On Linux, `darwin` or `win32` removes the
names that such a system lacks. Further arguments are those of `rewind-node`, which is then run instead.
"""

import importlib
import socket
import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, datetime

NOT_ON_MACOS = {
    "os": "O_PATH POSIX_FADV_WILLNEED eventfd fdatasync memfd_create posix_fadvise posix_fallocate sched_getaffinity",
    "resource": "RUSAGE_THREAD prlimit",
    "select": "epoll",
    "socket": "MSG_NOSIGNAL TCP_INFO TCP_KEEPIDLE TCP_USER_TIMEOUT",
    "time": "CLOCK_BOOTTIME",
}
NOT_ON_WINDOWS = {
    "os": "O_DIRECTORY O_NONBLOCK fork geteuid getloadavg getuid killpg pread pwrite register_at_fork statvfs sysconf",
    "select": "POLLIN poll",
    "signal": "SIGALRM SIGBUS SIGCONT SIGHUP SIGKILL SIGPIPE SIGUSR1 pthread_sigmask",
    "socket": "MSG_DONTWAIT",
    "time": "CLOCK_MONOTONIC clock_gettime clock_gettime_ns",
}
MODULES_NOT_ON_WINDOWS = ("fcntl", "grp", "pwd", "resource", "termios")
# These have code for each system, which they choose when they are imported.
LIBRARIES = ("asyncio", "click", "concurrent.futures.thread", "ctypes", "structlog", "uuid", "zmq", "zoneinfo")


@dataclass
class Changed:
    status: str


def pretend(system):
    for name in LIBRARIES:
        importlib.import_module(name)
    importlib.import_module("sysconfig").get_config_vars()
    for lacking in (NOT_ON_MACOS, NOT_ON_WINDOWS) if system == "win32" else (NOT_ON_MACOS,):
        for module, names in lacking.items():
            for name in names.split():
                vars(importlib.import_module(module)).pop(name, None)
    if system == "win32":
        sys.modules.update(dict.fromkeys(MODULES_NOT_ON_WINDOWS))
    sys.modules["rewind_cluster.fast._fast"] = None
    sys.platform = system


def use(url):
    rewind, app = importlib.import_module("rewind"), importlib.import_module("rewind.app")
    with rewind.connect(url, timeout=60) as store:
        codec, seen = app.Codec(Changed), app.Memory(list)
        rooms = app.Commands(store, codec, str, lambda _, event: event.status)
        rooms.execute("room-1", lambda _: [app.Timer("unpaid", datetime.now(UTC))], timeout=60)

        app.settle(
            app.Timers(rooms, {"unpaid": lambda *_: [Changed("expired")]}, prefix="room-"),
            app.Reactor(rooms, "tell", codec, lambda *_: {"mail": lambda _: [Changed("sent")]}, prefix="r", after=None),
            app.Projection(store, "all", codec, seen, lambda model, value, _: model.append(value.status)),
        )

        with seen() as statuses:
            assert statuses == ["expired", "sent"], statuses


def main():
    if sys.argv[1:]:
        pretend(sys.argv[1])
    if sys.argv[2:]:
        del sys.argv[1]
        importlib.import_module("rewind_node.__main__").main()
    with importlib.import_module("rewind_node.testing").MemoryCluster(partitions=2) as cluster:
        use(cluster.url)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    program = [__file__, sys.argv[1]] if sys.argv[1:] else ["-m", "rewind_node"]
    command = [sys.executable, *program, "dev", "--memory", "--port-base", str(port)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as node:
        try:
            assert f"Rewind is up at 127.0.0.1:{port}" in node.stdout.readline()
            use(f"rewind://127.0.0.1:{port}")
            second = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
            assert (second.returncode, "--port-base" in second.stderr) == (3, True), second
        finally:
            node.terminate()
            node.communicate()
    print("all is well, and the node has ended with", node.returncode)  # noqa: T201 - its result


if __name__ == "__main__":
    main()
