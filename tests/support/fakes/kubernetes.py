"""A stand-in for Kubernetes and `kubectl`, which runs the pods of `deploy/kubernetes` as processes on this machine.

A container gets only what its manifest and the image give it: command, variables, secrets and volumes. Its absolute
paths lead into a directory of its own, and the pods' addresses are mapped to loopback ports. Only the commands that
the manual uses exist.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Self

import yaml
from waiting import until

from rewind_node.tools.local.demo import free_port_base
from rewind_node.tools.local.local_cluster import HOST, PORTS_PER_NODE, PROGRAM, LocalNode, readiness_problem
from rewind_node.tools.local.parent_death import dying_with_this_process

DEPLOY = Path(__file__).parents[3] / "deploy"
PODS = 3
ZONE_FIELD = "metadata.labels['topology.kubernetes.io/zone']"
PROGRAMS = {"rewind-node": PROGRAM, "rewind": (sys.executable, "-P", "-m", "rewind")}
DOCKERFILE = (DEPLOY / "container/Dockerfile").read_text("utf-8")
IMAGE_VARIABLES = dict(re.findall(r"^ +(REWIND_\w+)=(\S+)", DOCKERFILE, re.MULTILINE))
IMAGE_COMMAND = json.loads(DOCKERFILE.rpartition("CMD")[2])


def merged(base: Any, patch: Any) -> Any:
    """Return a strategic merge, in which named items are merged and come first, as with Kustomize."""
    if isinstance(base, dict) and isinstance(patch, dict):
        return base | {key: merged(base.get(key), value) for key, value in patch.items()}
    if isinstance(base, list) and all(isinstance(item, dict) and "name" in item for item in base):
        rest = {item["name"]: item for item in base}
        return [merged(rest.pop(item["name"], None), item) for item in patch] + list(rest.values())
    return patch


def documents(path: Path) -> list[Any]:
    return list(yaml.safe_load_all(path.read_text("utf-8")))


def kustomized(folder: Path) -> list[Any]:
    """Return the resources of a folder's kustomization."""
    (kustomization,) = documents(folder / "kustomization.yaml")
    resources = [each for name in kustomization["resources"] for each in documents(folder / name)]
    for patch in (each for row in kustomization["patches"] for each in documents(folder / row["path"])):
        resources = [merged(each, patch) if _key(each) == _key(patch) else each for each in resources]
    return resources


def expanded(text: str, variables: Mapping[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda name: variables[name[1]], text)


def container_variables(container: Any, pod: str, namespace: str, objects: Path | None = None) -> dict[str, str]:
    """Return a container's variables, on a machine without a zone. `objects` has the secrets and the ConfigMaps."""
    variables = {}
    for source in container.get("envFrom", ()):
        ((kind, reference),) = source.items()
        files = (objects / {"secretRef": "secrets", "configMapRef": "configmaps"}[kind] / reference["name"]).iterdir()
        variables |= {file.name: file.read_text("utf-8") for file in files}
    fields = {"metadata.name": pod, "metadata.namespace": namespace, "spec.nodeName": "machine-1", ZONE_FIELD: ""}
    for each in container.get("env", ()):
        match each:
            case {"value": value}:
                variables[each["name"]] = expanded(value, variables)
            case {"valueFrom": {"configMapKeyRef": {"name": name, "key": key, "optional": True}}}:
                if objects and (file := objects / "configmaps" / name / key).exists():
                    variables[each["name"]] = file.read_text("utf-8")
            case _:
                variables[each["name"]] = fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
    return variables


def _key(resource: Any) -> str:
    return f"{resource['kind'].lower()}/{resource['metadata']['name']}"


class FakeKubernetes:
    """One namespace, and an operator's shell in a copy of `deploy/kubernetes`, with `home` as `~`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.home = directory / "home"
        self.home.mkdir()
        self.folder = Path(shutil.copytree(DEPLOY / "kubernetes", directory / "kubernetes"))
        self.variables = {"HOME": str(self.home), "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        self.resources: dict[str, Any] = {}
        self.logs: dict[tuple[str, str], subprocess.CompletedProcess[str]] = {}  # by pod and container
        self.pods: dict[str, LocalNode] = {}
        self._complete_jobs: set[str] = set()
        self._port_base = free_port_base(PODS)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for name in list(self.pods):
            self._stop(name)

    def shell(self, lines: Iterable[str]) -> str:
        """Run lines that must succeed, and return their output. `kubectl` is handled here, and may be redirected."""
        output = ""
        for line in lines:
            if not line.startswith("kubectl "):
                output += self._bash(line)
                continue
            first, *rest = line.split(" && ")
            words, _, file = first.removeprefix("kubectl ").partition(" > ")
            printed = self.kubectl(*self._bash(f"printf '%s\\0' {words}").split("\0")[:-1])
            output += self._bash(f"cat > {file}", printed) if file else printed
            output += self.shell(rest)
        return output

    def kubectl(self, verb: str, *words: str) -> str:
        return getattr(self, f"_{verb}")(*words) or ""

    def lose_everything(self) -> None:
        self.__exit__()
        self.resources.clear()
        for name in ("secrets", "configmaps", "claims"):
            shutil.rmtree(self.directory / name)

    def _bash(self, line: str, given: str = "") -> str:
        command = ["/bin/bash", "-euc", line]
        done = subprocess.run(
            command, cwd=self.folder, env=self.variables, input=given, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, f"{line}: {done.stderr}"
        return done.stdout

    # The verbs of kubectl.

    def _create(self, *words: str) -> None:
        match words:
            case ("secret", "generic", name, "--from-file" | "--from-env-file" as kind, file):
                (secret := self.directory / "secrets" / name).mkdir(parents=True, exist_ok=True)
                text = Path(file).read_text("utf-8")
                rows = (
                    [(Path(file).name, text)] if kind == "--from-file" else [row.split("=", 1) for row in text.split()]
                )
                for key, value in rows:
                    (secret / key).write_text(value, encoding="utf-8")
            case ("configmap", name, *options):
                (config_map := self.directory / "configmaps" / name).mkdir(parents=True)
                for key, value in (literal.split("=", 1) for literal in options[1::2]):
                    (config_map / key).write_text(value, encoding="utf-8")
            case ("job", name, "--from", source):
                spec = self.resources[source]["spec"]["jobTemplate"]["spec"]["template"]["spec"]
                (container,) = spec["containers"]
                done = self._run(name, spec, container, container["command"])
                assert done.returncode == 0, done.stderr
                self._complete_jobs.add(f"job/{name}")
            case _:
                raise AssertionError(words)

    def _apply(self, *words: str) -> None:
        for flag, name in zip(words[::2], words[1::2], strict=True):
            read = {"--filename": documents, "--kustomize": kustomized}[flag]
            self.resources |= {_key(resource): resource for resource in read(self.folder / name)}
        self._reconcile()

    def _patch(self, key: str, *words: str) -> None:
        if words[0] == "--patch-file":
            self.resources[key] = merged(self.resources[key], *documents(self.folder / words[1]))
            return
        assert words[:3] == ("--type", "json", "--patch")
        for operation in json.loads(words[3]):
            assert operation["op"] == "remove"
            _, *parents, last = operation["path"].split("/")
            target = self.resources[key]
            for parent in parents:
                target = target[parent]
            del target[last]

    def _scale(self, key: str, flag: str, count: str) -> None:
        assert flag == "--replicas"
        self.resources[key]["spec"]["replicas"] = int(count)
        self._reconcile()

    def _delete(self, kind: str, *names: str) -> None:
        if (kind, *names) == ("pvc", "--selector", "app.kubernetes.io/name=rewind"):
            names = tuple(claim.name for claim in (self.directory / "claims").iterdir())
        for name in names:
            if kind == "pod":
                self._stop(name)
            elif kind == "job":
                self._complete_jobs.remove(f"job/{name}")
            elif kind == "configmap":
                shutil.rmtree(self.directory / "configmaps" / name, ignore_errors=True)
            else:
                assert (kind, name.removeprefix("data-") in self.pods) == ("pvc", False), (
                    "a claim in use is not deleted"
                )
                shutil.rmtree(self.directory / "claims" / name)
        self._reconcile()

    def _wait(self, *words: str) -> None:
        if words[0].startswith("job/"):
            assert (words[0] in self._complete_jobs, words[1]) == (True, "--for=condition=complete")
            return
        if "--for=delete" in words:
            assert not self.pods
            return
        assert f"--for=jsonpath={{.status.readyReplicas}}={len(self.pods)}" in words, self.logs
        for pod in self.pods.values():
            until(lambda pod=pod: pod.exit_code() is not None or not readiness_problem(pod), f"{pod.name} is ready")
            assert pod.exit_code() is None, pod.last_log_line()

    def _exec(self, pod: str, separator: str, *command: str) -> str:
        assert (separator, pod in self.pods) == ("--", True)
        done = self._run(pod, self._pod_spec, self._pod_spec["containers"][0], command)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def _logs(self, pod: str, flag: str, container: str, *_: str) -> str:
        assert flag == "--container"
        return self.logs[pod, container].stderr + self.logs[pod, container].stdout

    # Pods.

    @property
    def _pod_spec(self) -> Any:
        return self.resources["statefulset/rewind"]["spec"]["template"]["spec"]

    def _reconcile(self) -> None:
        """Start and stop pods. Running ones stay as they are, and one whose init container fails does not start."""
        spec = self._pod_spec
        for number in range(PODS):
            name = f"rewind-{number}"
            if number >= self.resources["statefulset/rewind"]["spec"]["replicas"]:
                self._stop(name)
            elif name not in self.pods and all(
                self._run(name, spec, each, each["command"]).returncode == 0 for each in spec.get("initContainers", ())
            ):
                pod = self.pods[name] = LocalNode(
                    name, self._port_base + PORTS_PER_NODE * number, self.directory / name
                )
                options = self._process_options(name, spec, spec["containers"][0], IMAGE_COMMAND)
                with pod.log_file.open("ab") as log:
                    pod.process = subprocess.Popen(**options, stdout=log, stderr=log)

    def _stop(self, name: str) -> None:
        if pod := self.pods.pop(name, None):
            pod.process.kill()
            pod.process.wait()

    def _run(self, pod: str, spec: Any, container: Any, command: Iterable[str]) -> subprocess.CompletedProcess[str]:
        options = self._process_options(pod, spec, container, command)
        self.logs[pod, container["name"]] = subprocess.run(**options, capture_output=True, text=True, check=False)
        return self.logs[pod, container["name"]]

    def _process_options(self, pod: str, spec: Any, container: Any, command: Iterable[str]) -> dict[str, Any]:
        root = self.directory / pod / container["name"]
        (root / "tmp").mkdir(parents=True, exist_ok=True)
        secrets = {each["name"]: each["secret"]["secretName"] for each in spec["volumes"] if "secret" in each}
        for mount in container["volumeMounts"]:
            name, link = mount["name"], root / mount["mountPath"].lstrip("/")
            source = self.directory / (f"secrets/{secrets[name]}" if name in secrets else f"claims/{name}-{pod}")
            if name == "data":
                source.mkdir(parents=True, exist_ok=True)
            if not link.exists():
                link.parent.mkdir(parents=True, exist_ok=True)
                link.symlink_to(source.resolve(strict=True))
        given = IMAGE_VARIABLES | container_variables(container, pod, "shop", self.directory)
        variables = {name: self._local(value, pod, root) for name, value in given.items()}
        program, *words = (expanded(word, given) for word in command)
        if any(word.startswith("s3://") for word in words):  # without these, the client would look for Amazon's servers
            assert variables["AWS_ENDPOINT_URL"].startswith(f"http://{HOST}:")
            assert variables.keys() >= {"AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"}
        arguments = dying_with_this_process([*(PROGRAMS.get(program) or [shutil.which(program)]), *words])
        inherited = {
            name: value for name, value in os.environ.items() if name.startswith(("PYTHON", "LC_", "LANG", "LD_", "TZ"))
        }
        return {"args": arguments, "env": inherited | variables, "cwd": root / "tmp", "stdin": subprocess.DEVNULL}

    def _local(self, value: str, pod: str, root: Path) -> str:
        """Return a variable's value with this machine's paths and addresses."""

        def address(found: re.Match[str]) -> str:
            return f"{HOST}:{self._port_base + PORTS_PER_NODE * int(found[1]) + int(found[2])}"

        if value.startswith("/"):
            return f"{root}{value}"
        value = value.replace("0.0.0.0", f"{pod}.rewind.shop.svc")  # noqa: S104 - replaced by loopback
        return re.sub(r"rewind-(\d)\.rewind\.shop\.svc:707(\d)", address, value)
