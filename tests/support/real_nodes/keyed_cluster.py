"""Real nodes with a key, and the commands that an operator gives them."""

import io
import json
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from typing import NamedTuple

from waiting import until

from real_nodes.cluster import RealCluster
from rewind.cli.program import run
from rewind_node.cli import execute
from rewind_node.tools.local.demo import free_port_base


class CommandResult(NamedTuple):
    code: int
    out: str
    err: str


def command(*words, program=run) -> CommandResult:
    """Run `rewind` in this process."""
    out, err = io.TextIOWrapper(io.BytesIO(), write_through=True), io.StringIO()
    with redirect_stdout(out), redirect_stderr(err):
        code = program([str(word) for word in words])
    return CommandResult(code, out.buffer.getvalue().decode(), err.getvalue())


def key_command(path: Path, *flags: str) -> Path:
    output = command("key", path, *flags, program=execute)
    assert output.code == 0, output.err
    return path


class KeyedCluster(RealCluster):
    """A cluster with a key. `more` holds the extra flags of nodes that are started from now on."""

    def __init__(self, directory: Path, nodes: int = 3) -> None:
        super().__init__(directory, nodes=nodes, partitions=2, port_base=free_port_base(nodes))
        self.directory = directory
        self.key = key_command(directory / "cluster.key")
        self.locked = self.more = ["--key", str(self.key)]
        self.half_open = [*self.locked, "--insecure"]

    def _flags(self, node):
        return [*super()._flags(node), *self.more]

    def admin(self, *words) -> str:
        output = command("--servers", self.servers, "--credentials", self.key, "--timeout", 60, *words)
        assert output.code == 0, output.err
        return output.out

    def user(self, name: str, *rights: str) -> Path:
        path = self.directory / f"{name}.rewind"
        self.admin("user", "add", name, *rights, "--file", path)
        return path

    def security(self) -> str:
        return "\n".join(json.loads(self.admin("status", "--json"))["security"])

    def wait_secure(self) -> None:
        def is_secure() -> bool:
            return "the cluster is secure" in self.admin("user", "log")

        until(is_secure, "the cluster is secure")
        self.wait_map_known()

    def wait_map_known(self) -> None:
        index = json.loads(self.admin("status", "--json"))["map_index"]
        for node in self.nodes:
            until(lambda node=node: (self.status_of(node) or {}).get("map_index", 0) >= index, "all have the map")

    def roll(self, flags, after_each=lambda: None) -> None:
        """Restart one node after the other with other flags."""
        self.more = flags
        for node in self.nodes:
            assert self.terminate(node) == 0
            self.start_node(node)
            self.wait_serving()
            after_each()
