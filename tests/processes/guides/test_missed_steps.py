"""The manual's four procedures, with each step left out in turn: the result is right, or the last command names it.

The steps come from the pages. Each runs its blocks as they are written, and `Operator` does what its prose asks for.
This one ignores all errors before the last command, except that of `check-stopped`, which alone sees the old disks.
"""

import json
import re
import shlex
import shutil
import subprocess
from contextlib import ExitStack, closing, suppress
from itertools import takewhile
from types import SimpleNamespace

import pytest
from manual import block
from procedures import SECTIONS, last_command, steps_of
from real_nodes import standby_unit
from real_nodes.cluster import WAIT_MAX_S
from real_nodes.keyed_cluster import KeyedCluster, command, key_command
from real_nodes.shell import run_script
from waiting import until

import rewind
from rewind.cli.cluster_operator import ClusterOperator
from rewind_node.cli import execute
from rewind_node.storage.data_directory import DataDirectory
from rewind_node.storage.log.prepared import mark_standby
from rewind_node.tools.local.local_cluster import NodeExitedError

pytestmark = pytest.mark.processes

LEFT_BEHIND = "which the new cluster lacks"
# The beginning of a step's title, and what the last command must say without that step. None: the result is right.
NAMED = {
    "Stop the applications and the old nodes": "missing: old-nodes",
    "Stop the applications and all nodes": "missing: recovery",
    "Stop the applications": LEFT_BEHIND,
    "Install": "missing: nodes",
    "Copy each surviving": None,
    "Take the last backup": LEFT_BEHIND,
    "Stop and check the old nodes": "missing: old-nodes|missing: restore",
    "Set the old data aside": "missing: nodes",
    "Restore on each": "missing: restore",
    "Finish the restore": "missing: nodes",
    "Recover on every node": "missing: recovery|missing: nodes",
    "Add the backup": "unchecked: old-backup",
    "Start the n": "missing: nodes",
    "Repeat the revocations": "unchecked: deletions",
    "Confirm each retention": "missing: status: (the recovery|--no-retention) has paused the retention of context",
    "Update the users' files": "missing: applications",
    "Reset the reactors": "unchecked: reactors|missing: status: the recovery may have lost commands",
    "Rebuild the read models": "unchecked: read-models",
    "Start the applications": "missing: applications",
    "Take a backup": "missing: backup",
    "Start the standbys over": "unchecked: standbys",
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
        self.check_output = self.last_flags = ""
        self.old.serve()
        if procedure in ("switch", "split"):
            self._run_standby()
        elif procedure == "restore":  # The template's backup has the address of another port.
            self.old.admin("status", "--wait")
            self._variables["TIME"] = json.loads(self._back_up(self.old))["until"]
        self._write()

    def _run_standby(self):
        """Install a standby, and let a restore stand in for the time that it has run."""
        if not self._is_installed:
            self._install()
        script = standby_unit.install(beside_node=self.new is self.old) + standby_unit.start(0)
        assert "Restored" in self.run(re.sub(r" --follow| --http-listen \S+", "", script))
        path = self.new.nodes[0].directory / ("split" if self.new is self.old else "")
        with closing(DataDirectory.open(path)) as directory:
            mark_standby(directory.store, is_standby=True)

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
        text = standby_unit.NO_SYSTEMD + text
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
            '"$ID" --until "$TIME" \\': '"$ID" --until "$TIME" --no-retention \\',
            '"$K" --until "$TIME" \\': f'"$K" --until "$TIME" {self.last_flags} \\',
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
            "Take the last backup": self._take_last_backup,
            "Add the backup": lambda: self._add_backup(block(*blocks)),
            "Start the n": self._start_nodes,
            "Stop and check the old nodes": self._check_old_nodes,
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

    def _check_old_nodes(self):
        self.old.stop()
        self.check_output = self.run(f"{{ {block('standby-old-nodes')} }} 2>&1", self.old)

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
            with suppress(NodeExitedError):  # The old data of a split is still there, and is marked.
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


def is_always_named(title):
    """Return whether the last command names a step whether or not it was done. The run of all steps shows that."""
    return bool(title and re.fullmatch("unchecked: (deletions|read-models|standbys)", by_title(NAMED, title) or ""))


def titles_of(procedure):
    return [title for title, _ in steps_of(procedure)[:-1]]


@pytest.mark.parametrize(
    ("procedure", "left_out"),
    [(each, title) for each in SECTIONS for title in ["", *titles_of(each)] if not is_always_named(title)],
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
        named = left_out and not is_needless and by_title(NAMED, left_out)
        if named == LEFT_BEHIND:
            assert re.search(f"{named}.*\nfailed", operator.check_output), operator.check_output
        elif named:
            found = re.search(named, output)
            assert found, output
            assert output.endswith("failed") == found[0].startswith("missing")
        else:
            assert output.endswith(f"the {procedure} is complete once you have done the unchecked steps\n"), output
            assert operator.stored_streams() == operator.streams
            assert all(by_title(NAMED, each) in output for each in filter(is_always_named, titles_of(procedure)))


def test_the_checklist_knows_the_old_node_and_the_users_who_lack_a_new_key(template, tmp_path, monkeypatch):
    def missing(arguments=""):
        output = operator.run(f"{last_command('restore')} {arguments}")
        found = re.findall(r"missing: ([\w-]+)", output)
        assert output.endswith("failed") == bool(found), output
        return found

    with ExitStack() as stack:
        operator = Operator("restore", template, tmp_path, stack)
        operator.old.user("shop", "--read", "default")
        operator._install = lambda: setattr(operator, "_is_installed", True)  # The new machine keeps its own key.
        for title, blocks in steps_of("restore")[:-1]:
            operator.do(title, blocks)

        assert missing() == ["users"]
        operator.new.admin("user", "renew", "shop", "--now", "--file", tmp_path / "shop.rewind")
        assert missing() == missing('"$ID" "$TIME" "$OLD"') == []
        assert missing(f'{"a" * 32} "$TIME"') == missing('"$ID" 2026-01-01T00:00Z') == ["restore"]
        operator.old.serve()
        assert missing() == missing(f'"$ID" "$TIME" {operator.new.servers}') == ["old-nodes"]

        operator.old.stop()
        monkeypatch.setattr(ClusterOperator, "old_addresses", lambda *_: [])  # as after a restore by 0.14.0
        asked = command("--servers", operator.new.servers, "--credentials", operator.new.key, "checklist", "restore")
        (advised,) = re.findall(r"missing: old-nodes: .* rewind (checklist .*) HOST:PORT", asked.out)
        assert "old-nodes: 127.0.0.1" in operator.new.admin(*advised.split(), operator.old.servers)


def go_back(operator):
    """Check the new node as the page says, and start the old one with the variable of its block."""
    new_id = operator.new.status()["cluster_id"]
    operator.new.stop()
    output = operator.run(f"ID={new_id}\n{{ {block('standby-old-nodes')} }} 2>&1")
    if not output.endswith("failed"):
        if operator.procedure == "split":
            operator.run(block("partitions-undo-split"))
        ((name, value),) = re.findall(r"systemctl set-environment (\w+)=(\w+)", block("standby-go-back"))
        old, (node,) = operator.old, operator.old.nodes
        node.spawn([*old._program, "run", *old._flags(node)], **{name: value})
        old.wait_serving()
    return output


def exit_code_at_start(cluster):
    cluster.start_node(node := cluster.nodes[0])
    return until(node.exit_code)


def switched(procedure, template, folder, stack, last_flags=""):
    """Return an operator who has started the new nodes, and no application."""
    operator = Operator(procedure, template, folder, stack)
    for title, blocks in takewhile(lambda step: step[0] != "Update the users' files", steps_of(procedure)):
        operator.do(title, blocks)
        if last_flags and title == "Finish the restore":  # The step's output advises to repeat it with the flag.
            operator.last_flags = last_flags
            assert "Restored" in operator.run(block(*blocks))
    if last_flags:
        until(lambda: "has paused the retention" in operator.new.admin("status"))
    else:
        operator.new.admin("status", "--wait")
    return operator


@pytest.mark.parametrize("procedure", ["switch", "split"])
def test_a_replaced_cluster_stays_off_until_the_operator_goes_back(procedure, template, tmp_path):
    with ExitStack() as stack:
        operator = switched(procedure, template, tmp_path, stack, "--no-retention")
        old, new = operator.old, operator.new
        if procedure == "switch":
            assert [exit_code_at_start(old) for _ in range(2)] == [8, 8]
            assert '"Going back" in the manual' in old.nodes[0].last_log_line()

        assert "It now stays off" in go_back(operator)

        if procedure == "switch":
            assert exit_code_at_start(new) == 8
        old.stop()
        operator.new = old.serve()  # Only the first start needs the variable.
        assert old.status()["cluster_id"] == template.cluster_id
        assert operator.stored_streams() == operator.streams
        old.admin("append", "again", "--type", "Placed", "--data", "{}")


@pytest.mark.parametrize("change", ["append new --type Placed --data {}", "settings defrag-every 1d"])
def test_there_is_no_way_back_once_the_new_cluster_has_a_write(change, template, tmp_path):
    with ExitStack() as stack:
        operator = switched("switch", template, tmp_path, stack)
        operator.new.admin(*change.split())

        assert LEFT_BEHIND in go_back(operator)

        operator.new.serve()


def test_the_disks_of_a_replaced_cluster_can_still_be_recovered(template, tmp_path):
    with ExitStack() as stack:
        operator = switched("switch", template, tmp_path, stack)
        operator.new.stop()
        future = operator.run(f"TIME=2099-01-01T00:00Z\n{{ {block('standby-old-nodes')} }} 2>&1", operator.old)

        operator.run(block("recovery-lost-majority"), operator.old)

        assert "is in the future" in future
        operator.old.serve().stop()
        operator.new = operator.old.serve()
        assert operator.stored_streams() == operator.streams
