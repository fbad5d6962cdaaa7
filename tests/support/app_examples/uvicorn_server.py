"""An application under uvicorn, in a process of its own."""

import http.client
import json
import os
import re
import signal
import subprocess
from contextlib import closing
from uuid import uuid4

from fork_server import python_with
from waiting import until

from app_examples.domain import WAIT_S


class Server:
    """A process of uvicorn with the application `target` from `source`. It works in `folder`, and logs there."""

    def __init__(self, target, source, folder, url):
        self._output, self._log = (folder / f"{uuid4()}.{kind}" for kind in ("out", "log"))
        command = [*python_with("rewind"), "-m", "uvicorn", target, "--app-dir", source, "--port=0", "--no-access-log"]
        environment = os.environ | {"REWIND_SERVERS": url}
        with self._output.open("w") as output, self._log.open("w") as log:
            self._process = subprocess.Popen(command, cwd=folder, env=environment, stdout=output, stderr=log)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._process.kill()
        self._process.wait()

    def wait_for_start(self):
        until(lambda: "running on" in self._log.read_text() or self._process.poll() is not None)
        found = re.search(r"running on \S+:(\d+)", log := self._log.read_text())
        assert found, log
        self._port = int(found[1])
        return self

    def ask(self, method, path, key=""):
        with closing(http.client.HTTPConnection("127.0.0.1", self._port, timeout=WAIT_S)) as connection:
            connection.request(method, path, headers={"Idempotency-Key": key})
            response = connection.getresponse()
            body = response.read()
            return response.status, json.loads(body) if response.status != 500 else body

    def stop(self):
        """Send SIGTERM, check that it ends in order, and return what it has printed."""
        self._process.terminate()
        code, log = self._process.wait(WAIT_S), self._log.read_text()
        assert code in (0, -signal.SIGTERM), log
        assert "shutdown complete" in log
        assert "Traceback" not in log, log
        return self._output.read_text()
