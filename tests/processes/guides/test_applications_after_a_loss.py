"""A recovery and a restore with their checklist, from top to bottom, for an application with all kinds of workers."""

import re
import runpy
import shutil
import sqlite3
import subprocess
import sys
from collections import Counter
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from app_examples.domain import WAIT_S
from manual import ROOT, block
from procedures import last_command, steps_of
from real_nodes.keyed_cluster import command
from real_nodes.shell import run_script
from waiting import until

import rewind
from rewind.app import Commands, Projection, Reactor, Timer
from rewind_node.tools.local.local_cluster import PROGRAM

pytestmark = pytest.mark.processes

IMPORTS = "from dataclasses import dataclass\nimport rewind\nfrom rewind.app import Codec, Commands\n"
PLANS, PERIODS = 3, 2
KEPT = ["order-done", "order-failing", *(f"order-waiting-{number}" for number in range(5)), "order-acknowledged"]


class Shop:
    """The read model and the reactor of the example service, and the timers and the effect of the manual."""

    def __init__(self, cluster, folder, monkeypatch):
        self.cluster, self.folder = cluster, shutil.copytree(ROOT / "client/examples/deployment", folder / "shop")
        monkeypatch.chdir(self.folder)
        self._domain = SimpleNamespace(**runpy.run_path("domain.py"))
        monkeypatch.setitem(sys.modules, "domain", self._domain)
        self._service, self._payments = SimpleNamespace(**runpy.run_path("service.py")), MagicMock()
        self.charge = self._payments.connect().__enter__().charge
        (self.folder / "payments.py").write_text(IMPORTS + block("effects-charge"))
        self.has_bug = True

    @contextmanager
    def connected(self):
        service, codec = self._service, self._domain.ORDER_CODEC
        with rewind.connect(self.cluster.url, timeout=WAIT_S) as store:
            page = runpy.run_path("payments.py", {"store": store, "payment_service": self._payments})
            ledgers = Commands(store, service.LEDGER_CODEC, int, service.add_booking)
            yield SimpleNamespace(
                **page,
                pay=lambda stream: store.append(stream, codec.encode(self._domain.Paid(5))),
                totals=Projection(store, service.TABLE, codec, service.database, service.add_up, prefix="order-"),
                booking=Reactor(ledgers, "booking", codec, self._book, prefix="order-", after=None),
            )

    def _book(self, value, event):
        if self.has_bug and event.stream == "order-failing":
            raise ValueError("a bug")
        return self._service.book(value, event)

    def work_until_behind(self):
        """Leave the reactor behind, with a retry and an acknowledgement whose command is lost. Return when that was."""
        with self.connected() as app:
            app.pay("order-done")
            app.pay("order-failing")
            with app.booking, app.charges:
                until(lambda: ((status := app.store.group_status("booking")).lag, status.waiting) == (1, 1))
            for number in range(PLANS):
                app.plans.execute(f"plan-{number}", lambda _: [Timer.after("renew", -timedelta(days=31))])
            *_, last = [app.pay(stream) for stream in KEPT[2:-1]]
            app.pay("order-acknowledged")
            with app.store.group("booking", prefix="order-") as group:
                assert next(each for each in group if each.event.stream == "order-acknowledged").ack()
        return last.time.isoformat()

    def work_on_what_will_be_lost(self):
        with self.connected() as app:
            app.pay("order-lost")
            self._renew(app)
            app.totals.catch_up()

    def _renew(self, app):
        with app.charges, app.renewals:
            until(lambda: len(list(app.store.read_all(types=["Renewed"]))) == PLANS * PERIODS)
            app.charges.catch_up(timeout=WAIT_S)

    def follow(self, script, **words):
        """Run commands of a list, with values in place of its capitalized words."""
        for word, value in words.items():
            if f"${{{word}" in script:  # The shell edits this value.
                script = f"{word}={value}\n{script}"
            else:
                script = re.sub(rf"\$?\b{word}\b" if word.isupper() else word, str(value), script)
        return run_script(f"export REWIND_SERVERS={self.cluster.url}\n{script}", self.folder)

    def start_and_check(self, checklist, **words):
        self.has_bug = False
        with self.connected() as app:
            app.totals.catch_up()
            app.pay("order-new")
            with app.totals, app.booking:
                self._renew(app)
                until(lambda: not app.store.group_status("booking").lag)
                app.totals.catch_up()
                until(lambda: any(row["members"] for row in app.store.status()["groups"]))
                assert "is complete" in self.follow(checklist, **words)
            booked = Counter(event.stream.removeprefix("ledger-") for event in app.store.read_all(prefix="ledger-"))
            rows = self._rows()
            app.totals.rebuild(lambda tx: tx.execute("DELETE FROM totals_1"))
            app.totals.catch_up()

        keys = [each.kwargs["idempotency_key"] for each in self.charge.call_args_list]
        assert booked == Counter([*KEPT, "order-new"])
        assert rows == self._rows() == dict.fromkeys(booked, 5)
        assert len(set(keys)) == PLANS * PERIODS <= len(keys) / 2

    def _rows(self):
        with closing(sqlite3.connect(self.folder / "shop.db")) as database:
            return dict(database.execute("SELECT * FROM totals_1"))


def blocks_of(procedure):
    """Return the names of a procedure's blocks. It must stop the applications first, and start them late."""
    steps = steps_of(procedure)
    assert re.match(r"Stop the applications.*Rebuild.*Start the app", " ".join(title for title, _ in steps))
    return [name for _, names in steps for name in names]


def test_the_list_of_a_recovery_loses_no_reaction_and_repeats_no_charge(make_cluster, tmp_path, monkeypatch):
    cluster = make_cluster(partitions=2).serve()
    shop, (survivor, *lost), old_id = (
        Shop(cluster, tmp_path, monkeypatch),
        cluster.nodes,
        cluster.status()["cluster_id"],
    )
    since = shop.work_until_behind()
    cluster.wait_synced()
    survivor.stop()
    shop.work_on_what_will_be_lost()
    cluster.stop()
    for node in lost:
        shutil.rmtree(node.directory)

    for name in blocks_of("recovery"):
        if name in ("recovery-inspect", "recovery-lost-majority"):
            for node in cluster.nodes if "majority" in name else [survivor]:
                shop.follow(block(name), ID=old_id, **{"/var/lib/rewind": node.directory})
        elif name == "recovery-newer-backup":  # There is none.
            cluster.serve()
        elif name == "checklist-finish":
            assert command("--servers", cluster.servers, "settings", "backup-max-age", "never").code == 0
            shop.start_and_check(last_command("recovery"))
        elif name != "restore-renew":  # This cluster has no key, and so no users.
            shop.follow(block(name), NAME="booking", SINCE=since)

    assert not shop.has_bug


def test_the_list_of_a_restore_loses_no_reaction_and_repeats_no_charge(make_cluster, tmp_path, monkeypatch):
    cluster = make_cluster(nodes=1, partitions=2).serve()
    shop, (node,) = Shop(cluster, tmp_path, monkeypatch), cluster.nodes
    since, restored = shop.work_until_behind(), datetime.now(UTC).isoformat()
    shop.work_on_what_will_be_lost()
    (backups := tmp_path / "backups").mkdir()
    backup = ("--servers", cluster.servers, "--timeout", WAIT_S, "backup", "run", backups)
    assert command(*backup).code == 0
    cluster.stop()
    shutil.rmtree(node.directory)

    for name in blocks_of("restore"):
        if name == "restore-machines":  # The block needs root and an installation.
            subprocess.run([*PROGRAM, "restore", backups, "--until", restored, *cluster._flags(node)], check=True)
            cluster.serve()
        elif name == "checklist-finish":
            assert command(*backup).code == 0
            shop.start_and_check(last_command("restore"))
        elif name != "restore-renew":  # This cluster has no key, and so no users.
            shop.follow(block(name), NAME="booking", SINCE=since)

    assert not shop.has_bug
