"""The manual's four procedures, with each step left out in turn: the result is right, or the last command names it.

The steps come from the pages. Each runs its blocks as they are written, and `Operator` does what its prose asks for.
Without the last command, an operator would have noticed nothing, so this one ignores all errors before it.
"""

import json
import re
import shlex
import shutil
import subprocess
from contextlib import ExitStack
from itertools import takewhile
from types import SimpleNamespace

import pytest
from manual import block
from procedures import SECTIONS, last_command, steps_of
from real_nodes.cluster import WAIT_MAX_S
from real_nodes.keyed_cluster import KeyedCluster, command, key_command
from real_nodes.shell import run_script
from waiting import until

import rewind
from rewind_node.cli import execute

pytestmark = pytest.mark.processes

# The beginning of a step's title, and what the last command must say without that step. None: the result is right.
NAMED = {
    "Stop the applications and the old nodes": "missing: old-nodes",
    "Stop the applications and all nodes": "missing: recovery",
    "Stop the applications": "missing: old-nodes",
    "Install": "missing: nodes",
    "Prepare each seed": "missing: restore",
    "Start a standby": None,
    "Copy each surviving": None,
    "Take the last backup": "missing: old-nodes",
    "Stop the old nodes": "missing: old-nodes|missing: restore",
    "Set the old data aside": "missing: restore",
    "Restore on each": "missing: restore",
    "Finish the restore": "missing: restore",
    "Recover on every node": "missing: recovery|missing: nodes",
    "Add the backup": "missing: old-backup",
    "Start the n": "missing: nodes",
    "Check the old nodes": "missing: old-nodes",
    "Rule out a newer backup": None,  # It asks for nothing once the backup was added.
    "Repeat the revocations": "missing: deletions",
    "Confirm each retention": "missing: status: the recovery has paused the retention of context default",
    "Update the users' files": "missing: applications",
    "Reset the reactors": "missing: reactors",
    "Rebuild the read models": "missing: read-models",
    "Start the applications": "missing: applications",
    "Take a backup": "missing: backup",
    "Start the standbys over": "missing: standbys",
}
EVENT = rewind.NewEvent("Placed", b"{}")


def by_title(table, title):
    return next(value for beginning, value in table.items() if title.startswith(beginning))


@pytest.fixture(scope="session")
def template(tmp_path_factory):
    """Return the stopped node of a cluster with a key, a user, a retention, a group and a backup of its event."""
    home = tmp_path_factory.mktemp("old")
    (home / "repository").mkdir()
    with KeyedCluster(home, nodes=1) as old:
        old.serve().admin("settings", "replicas", "1")
        old.admin("context", "retention", "default", "--max-events", "1000", "--yes")
        old.admin("append", "first", "--type", "Placed", "--data", "{}")
        old.admin("group", "reset", "booking", "--to", "start")
        key = key_command(home / "backup.key")
        point = json.loads(old.admin("--json", "backup", "run", home / "repository", "--backup-key", key))
    return SimpleNamespace(home=home, cluster_id=point["cluster_id"], until=point["until"])


class Operator:
    """An operator with one old and one new machine. A split and a recovery stay on the old one."""

    def __init__(self, procedure, template, folder, stack):
        self.procedure, self._stack = procedure, stack
        self.old = stack.enter_context(KeyedCluster(self._folder(folder / "old"), nodes=1))
        shutil.copytree(template.home, self.old.directory, dirs_exist_ok=True)
        self.new, self._is_installed, self._is_writing = self.old, True, True
        if procedure in ("restore", "switch"):
            self.new, self._is_installed = (
                stack.enter_context(KeyedCluster(self._folder(folder / "new"), nodes=1)),
                False,
            )
        self.streams = ["first"]
        self._repository, self._applications_use = self.old.directory / "repository", self.old
        self._variables = {"URL": self._repository, "ID": template.cluster_id, "TIME": template.until}
        self._variables |= {"OLD": self.old.servers, "K": 2 if procedure == "split" else ""}
        self._definitions = ""
        self.old.serve()
        self._write()

    @staticmethod
    def _folder(path):
        path.mkdir()
        return path

    def _write(self):
        """Let the old applications append, if they still run."""
        if self._is_writing and self.old.nodes[0].process and self.old.nodes[0].exit_code() is None:
            self.streams.append(f"later-{len(self.streams)}")
            self.old.admin("append", self.streams[-1], "--type", "Placed", "--data", "{}")

    def run(self, text, cluster=None):
        """Run a block on a machine, by default the new one, and return what it has printed until its first error."""
        cluster = cluster or self.new
        home, node = cluster.directory, cluster.nodes[0]
        (home / "node.toml").write_text(f'data-dir = "{node.directory}"', encoding="utf-8")
        text = self._definitions + text
        for written, local in {
            "runuser -u rewind -- /opt/rewind/bin/": "",
            "-o rewind ": "",
            "-g rewind ": "",
            "/run/": f"{home}/run-",
            "/var/lib/rewind": node.directory,
            "/etc/rewind": home,
            "~/backup.key": self.old.directory / "backup.key",
            "~": home,
            "$(hostname)": "127.0.0.1",
            "python rebuild.py": "true",
            "restore URL": f"restore $URL --backup-key {self.old.directory / 'backup.key'}",
            "--lost n2,n3": "--verify",
            "--timeout 3": f"--timeout {WAIT_MAX_S if self._runs(self.old) else 0.2}",
            "NAME": "booking",
            "SINCE": "$TIME",
            " ID": " $ID",
        }.items():
            text = text.replace(written, str(local))
        variables = self._variables | {"REWIND_SERVERS": self.new.servers, "REWIND_CREDENTIALS": self.new.key}
        exports = "".join(f"export {name}={shlex.quote(str(value))}\n" for name, value in variables.items())
        seconds = WAIT_MAX_S if self._runs(self.new) else 0.2
        try:
            return run_script(exports + re.sub(r"\brewind (?=[a-z])", f"rewind --timeout {seconds} ", text))
        except subprocess.CalledProcessError as error:
            return f"{error.output}failed"

    @staticmethod
    def _runs(cluster):
        return cluster.nodes[0].process is not None and cluster.nodes[0].exit_code() is None

    def do(self, title, blocks):
        """Do one step."""
        actions = {
            "Stop the applications and": self._stop_all,
            "Stop the applications": self._stop_applications,
            "Install": self._install,
            "Prepare each seed": lambda: setattr(self, "_definitions", block(*blocks)),
            "Start a standby": lambda: self.run("restore_seed"),  # It stands for a standby that is stopped again.
            "Take the last backup": self._take_last_backup,
            "Stop the old nodes": self.old.stop,
            "Add the backup": lambda: self._add_backup(block(*blocks)),
            "Start the n": self._start_nodes,
            "Check the old nodes": lambda: self.run(block(*blocks), self.old if self.procedure == "switch" else None),
            "Confirm each retention": self._confirm_retentions,
            "Update the users' files": lambda: setattr(self, "_applications_use", self.new),
            "Start the applications": self._start_applications,
            "Take a backup": lambda: self._back_up(self.new),
            "": lambda: self.run(block(*blocks)),
        }
        by_title(actions, title)()

    def _stop_applications(self):
        self._write()
        self._is_writing = False

    def _stop_all(self):
        self._stop_applications()
        self._take_last_backup()
        self.old.stop()

    def _install(self):
        shutil.copy(self.old.key, self.new.key)
        self._is_installed = True

    def _back_up(self, cluster):
        key = self.old.directory / "backup.key"
        access = "--servers", cluster.servers, "--credentials", cluster.key, "--timeout", WAIT_MAX_S, "--json"
        return self._runs(cluster) and command(*access, "backup", "run", self._repository, "--backup-key", key).out

    def _take_last_backup(self):
        self._variables["TIME"] = json.loads(self._back_up(self.old))["until"]
        self._write()

    def _add_backup(self, text):
        """Restore the backup on this one machine, which therefore stands for an empty replacement."""
        if not self._runs(self.old):
            directory = self.old.nodes[0].directory
            is_prepared = json.loads(command("recover", "--data-dir", directory, "--json", program=execute).out)[
                "prepared"
            ]
            shutil.rmtree(directory)
            self.run((block("recovery-lost-majority") if is_prepared else "") + text)

    def _start_nodes(self):
        if self._is_installed and not self._runs(self.new):
            self.new.serve()

    def _confirm_retentions(self):
        for line in re.findall(r"run: (rewind context retention .+)", self.run("rewind status")):
            self.run(f"{line} --yes")

    def _start_applications(self):
        cluster = self._applications_use
        if self._runs(cluster):
            store = self._stack.enter_context(rewind.connect(cluster.url, credentials=cluster.key, timeout=WAIT_MAX_S))
            group = self._stack.enter_context(store.group("booking", after=None))
            until(lambda: group.poll(timeout=0.05) is None or any(row["members"] for row in store.status()["groups"]))

    def stored_streams(self):
        with rewind.connect(self.new.url, credentials=self.new.key, timeout=WAIT_MAX_S) as store:
            return sorted(event.stream for event in store.read_all())


@pytest.mark.parametrize(
    ("procedure", "left_out"),
    [(procedure, title) for procedure in SECTIONS for title in ["", *(each for each, _ in steps_of(procedure)[:-1])]],
)
def test_without_a_step_the_result_is_right_or_the_last_command_names_it(procedure, left_out, template, tmp_path):
    steps = steps_of(procedure)[:-1]
    with ExitStack() as stack:
        operator = Operator(procedure, template, tmp_path, stack)
        for title, blocks in steps:
            if title != left_out:
                operator.do(title, blocks)

        output = operator.run(last_command(procedure))

        is_needless = left_out == "Update the users' files" and operator.new is operator.old
        if named := left_out and not is_needless and by_title(NAMED, left_out):
            assert re.search(named, output), output
            assert output.endswith("failed")
        else:
            assert output == f"the {procedure} is complete\n"
            assert operator.stored_streams() == operator.streams


@pytest.mark.parametrize("addresses", ["{new},{old}", "{new} {old}", "{keyless}", "127.0.0.1:70700", ""])
def test_a_restore_confirms_nothing_if_an_old_node_runs_or_its_address_is_wrong(addresses, template, tmp_path):
    with ExitStack() as stack:
        operator = Operator("restore", template, tmp_path, stack)
        for title, blocks in takewhile(lambda step: step[0] != "Check the old nodes", steps_of("restore")[1:]):
            operator.do(title, blocks)
        keyless = stack.enter_context(KeyedCluster(Operator._folder(tmp_path / "keyless"), nodes=1))
        if "keyless" in addresses:
            keyless.more = []
            keyless.serve()
        listed = addresses.format(new=operator.new.servers, old=operator.old.servers, keyless=keyless.servers)

        operator.run(f"OLD='{listed}'\n" + block("restore-old-nodes"))

        assert "missing: old-nodes" in operator.run(last_command("restore"))
