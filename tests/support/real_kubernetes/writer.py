"""An application that appends four events a second, and the check that each acknowledged one is stored once.

As a program it takes a credentials file, reports each append as a line of JSON, and stops when its input is closed.
"""

import json
import select
import subprocess
import sys
import time
from collections import Counter
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import rewind
from real_kubernetes.namespace import until

STREAMS = 32  # enough to reach most partitions
PAUSE_S = 0.25


class Writer:
    """The program, as the user `shop` of a namespace. Outside an `outage`, no append may fail."""

    def __init__(self, namespace):
        self._namespace, self._log = namespace, namespace.home / "appends.jsonl"
        self._outages, self._losses = [], []
        self._process = None

    def start(self):
        self.fetch_credentials()
        command = self._namespace.command("exec python -m real_kubernetes.writer ~/shop.rewind")
        with self._log.open("w") as log:
            self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log)
        self._wait_for_append()

    def stop(self):
        if self._process:
            self._process.communicate()
        self._process = None

    def fetch_credentials(self):
        """Copy the secret `shop`. The program connects again when the file has changed."""
        fetch = r"kubectl get secret shop --output 'jsonpath={.data.shop\.rewind}'"
        self._namespace.run("umask 077", f"{fetch} | base64 --decode > ~/new", "mv ~/new ~/shop.rewind")

    @contextmanager
    def outage(self, *, loses_events=False):
        """Let appends fail, and perhaps be lost, until the first one after this block has succeeded."""
        began_s = self._wait_for_append()
        yield
        span = began_s, self._wait_for_append()
        self._outages.append(span)
        if loses_events:
            self._losses.append(span)

    def check(self):
        """Stop, compare the cluster with the reports, and return the number of events and the longest wait."""
        self._wait_for_append()
        self.stop()
        exported = self._namespace.run("rewind --credentials ~/shop.rewind --timeout 120 export")
        events = map(json.loads, exported.splitlines())
        stored = Counter(event["data"] for event in events if event.get("type") == "Counted")
        served = self._outside(self._outages)
        kept = {each["number"] for each in self._outside(self._losses) if not each["error"]}
        assert [each for each in served if each["error"]] == []
        assert kept - stored.keys() == set()
        assert set(stored.values()) == {1}
        return len(kept), max(each["ended_s"] - each["began_s"] for each in served)

    def _appends(self):
        return [json.loads(line) for line in self._log.read_text("utf-8").split("\n")[:-1]]

    def _outside(self, spans):
        return [each for each in self._appends() if not any(start < each["ended_s"] <= stop for start, stop in spans)]

    def _wait_for_append(self):
        """Return the time at which an append from now on has been acknowledged."""
        now_s = time.monotonic()

        def acknowledged_s():
            assert self._process.poll() is None
            times = [each["ended_s"] for each in self._appends() if each["began_s"] > now_s and not each["error"]]
            return max(times, default=0)

        return until(acknowledged_s, "an append succeeds")


def append_until_stopped(credentials):
    store, used = None, ""
    for number in count():
        began_s, error = time.monotonic(), ""
        try:
            if (text := credentials.read_text("utf-8")) != used:
                if store:
                    store.close()
                store, used = rewind.connect(credentials=text), text
            store.append(f"counter-{number % STREAMS}", rewind.NewEvent("Counted", str(number).encode()))
        except rewind.RewindError as failure:
            error, used = repr(failure), ""  # After a restore or a recovery, only a new connection works.
        report = {"number": number, "began_s": began_s, "ended_s": time.monotonic(), "error": error}
        print(json.dumps(report), flush=True)  # noqa: T201
        if select.select([sys.stdin], [], [], PAUSE_S)[0]:
            return


if __name__ == "__main__":
    append_until_stopped(Path(sys.argv[1]))
