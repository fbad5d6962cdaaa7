"""One namespace of the cluster of `kubernetes.sh`, and an operator's shell for it."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import waiting
from manual import block

from real_kubernetes.commands import ROOT, command_lines

SCRIPT = Path(__file__).with_name("kubernetes.sh")
HUB = "10.77.0.1"  # the address at which pods reach the servers of the tests
WAIT_MAX_S = int(os.environ.get("KUBE_WAIT_S", "900"))
NODES = "--selector app.kubernetes.io/name=rewind"

until = partial(waiting.until, limit_s=WAIT_MAX_S, poll_s=2)  # Pods take minutes, and most checks run `kubectl`.


def cluster(*words):
    """Run a command of `kubernetes.sh`."""
    subprocess.run([SCRIPT, *words], check=True)


def manual(name, topic="kubernetes"):
    return command_lines(block(f"{topic}-{name}"))


def is_ready(pod):
    return any(each["type"] == "Ready" and each["status"] == "True" for each in pod["status"].get("conditions", ()))


class Namespace:
    """A shell with the manual's functions, in which `~` is `home` and the namespace is kubectl's current one."""

    def __init__(self, name, home, bucket_url):
        self.name, self.home, self.bucket_url = name, home, bucket_url
        self.folder = ROOT
        self._began_s = time.monotonic()

    def command(self, *lines, **variables):
        """Return a command that runs lines in the cluster's network, and stops at the first that fails."""
        variables |= {"HOME": self.home, "KUBECONFIG": self.home / "kubeconfig", "PYTHONPATH": SCRIPT.parents[1]}
        prelude = [f'PATH="{Path(sys.executable).parent}:$PATH"', *manual("function"), *manual("rotation")]
        script = "\n".join((*prelude, *lines)).replace("s3://BUCKET/PREFIX", self.bucket_url)
        settings = (f"{name}={value}" for name, value in variables.items())
        return [SCRIPT, "run", f"--chdir={self.folder}", *settings, "bash", "-euo", "pipefail", "-c", script]

    def attempt(self, *lines, **variables):
        command = self.command(*lines, **variables)
        return subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=WAIT_MAX_S, check=False
        )

    def run(self, *lines, **variables):
        """Run lines that must succeed, and return their standard output."""
        self._log(lines, variables)
        done = self.attempt(*lines, **variables)
        assert done.returncode == 0, f"{lines}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def refusal(self, *lines, **variables):
        """Run lines that must fail, and return all that they print."""
        self._log(lines, variables)
        done = self.attempt(*lines, **variables)
        assert done.returncode != 0, f"{lines}\n{done.stdout}"
        return done.stdout + done.stderr

    def repeat(self, *lines):
        """Run lines until they succeed, and return their standard output."""
        self._log(lines, {})
        return until(lambda: (done := self.attempt(*lines)).returncode == 0 and [done.stdout], str(lines))[0]

    def _log(self, lines, variables):
        text = "; ".join((*(f"{name}={value}" for name, value in variables.items()), *lines))
        print(f"{time.monotonic() - self._began_s:4.0f} s  {text[:150]}", file=sys.__stderr__)

    def items(self, what):
        """Return the objects that `kubectl get` lists, by name."""
        found = json.loads(self.repeat_quietly(f"kubectl get {what} --output json"))
        return {item["metadata"]["name"]: item for item in found.get("items", [found])}

    def repeat_quietly(self, line):
        return until(lambda: (done := self.attempt(line)).returncode == 0 and done.stdout, line)

    def pods(self):
        return self.items(f"pods {NODES}")

    def containers(self):
        """Return the ID of each node's container, which changes with any restart."""
        return {name: pod["status"]["containerStatuses"][0]["containerID"] for name, pod in self.pods().items()}

    def machine_of(self, pod):
        return self.pods()[pod]["spec"]["nodeName"]

    def claim_sizes(self):
        claims = self.items(f"pvc {NODES}")
        return {name: claim["spec"]["resources"]["requests"]["storage"] for name, claim in claims.items()}

    def status(self):
        return json.loads(self.repeat_quietly("kubectl exec rewind-0 -- rewind status --json"))

    def well(self):
        """Return the status once all is well."""
        return json.loads(self.repeat("kubectl exec rewind-0 -- rewind status --json --wait --timeout 60"))

    @contextmanager
    def one_pod_away_at_most(self) -> Iterator[None]:
        """Check that no pod begins to stop until the successor of the last one has been ready."""
        columns = "N:.metadata.name,U:.metadata.uid,D:.metadata.deletionTimestamp,R:.status.containerStatuses[0].ready"
        watch = f"kubectl get pods {NODES} --watch --no-headers --output 'custom-columns={columns}' > ~/pods.log"
        log = self.home / "pods.log"
        with subprocess.Popen(self.command(f"{watch} &", "read || kill $!"), stdin=subprocess.PIPE):
            until(lambda: log.exists() and log.read_text("utf-8"), "the watch has begun")
            yield
        away, stopped = set(), set()
        for name, uid, deletion, ready in map(str.split, log.read_text("utf-8").splitlines()):
            if deletion != "<none>" and uid not in stopped:
                stopped.add(uid)
                away.add(name)
            elif ready == "true" and uid not in stopped:
                away.discard(name)
            assert len(away) <= 1, log.read_text("utf-8")
        assert stopped, "the watch has seen no restart"

    def description(self):
        """Return what helps to understand a failure."""
        return self.attempt(
            "set +e",
            "kubectl get pods,pvc,jobs,pdb --output wide",
            "kubectl get events --field-selector type=Warning | grep -v 'probe failed' | tail -20",
            "kubectl get pods --output name | xargs -n 1 kubectl logs --prefix --all-containers --tail 8",
            "kubectl exec rewind-0 -- rewind status",
        ).stdout
