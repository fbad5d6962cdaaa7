"""Shell scripts whose `rewind` and `rewind-node` are started by the test's process, and so by its fork servers.

The shell finds a small program under each name. That sends its arguments, variables and streams to the test, and exits
with the code that it gets back. It passes on neither signals nor the umask.
"""

import json
import os
import socket
import subprocess
import sys
from pathlib import Path
from socketserver import BaseRequestHandler, ThreadingUnixStreamServer
from tempfile import TemporaryDirectory
from threading import Thread

from fork_server import REQUEST_BYTES_MAX
from waiting import POLL_S

from real_nodes.cluster import WAIT_MAX_S
from real_nodes.guides import shell_environment

PROXY = f"""#!{Path(sys.executable).resolve()} -IS
import json, os, socket, sys
folder, name = os.path.split(sys.argv[0])
request = [name.replace("-", "_"), *sys.argv[1:]], os.getcwd(), dict(os.environ)
with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as test:
    test.connect(folder + "/socket")
    socket.send_fds(test, [json.dumps(request).encode()], [0, 1, 2])
    sys.exit(int(test.recv(8)))
"""


class _Server(ThreadingUnixStreamServer):
    socket_type = socket.SOCK_SEQPACKET


class _Handler(BaseRequestHandler):
    def handle(self) -> None:
        request, descriptors, *_ = socket.recv_fds(self.request, REQUEST_BYTES_MAX, 3)
        arguments, directory, variables = json.loads(request)
        streams = dict(zip(("stdin", "stdout", "stderr"), descriptors, strict=True))
        try:
            command = [sys.executable, "-P", "-m", *arguments]
            code = subprocess.call(command, cwd=directory, env=variables, timeout=WAIT_MAX_S, **streams)
        finally:
            for descriptor in descriptors:
                os.close(descriptor)
        self.request.send(str(code).encode())


def run_script(script: str, cwd: Path | None = None) -> str:
    """Run commands that must all succeed in Bash, and return what they print."""
    with TemporaryDirectory() as folder, _Server(f"{folder}/socket", _Handler) as server:
        for name in ("rewind", "rewind-node"):
            Path(folder, name).write_text(PROXY, encoding="utf-8")
            Path(folder, name).chmod(0o755)
        variables = shell_environment()
        variables["PATH"] = f"{folder}:{variables['PATH']}"
        Thread(target=server.serve_forever, args=[POLL_S]).start()
        try:
            command = ["/bin/bash", "-e", "-c", script]
            return subprocess.check_output(command, cwd=cwd, env=variables, text=True)
        finally:
            server.shutdown()
