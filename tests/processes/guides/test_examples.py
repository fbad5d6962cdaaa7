"""The programs in client/examples against a real cluster: run, run twice, killed, and more than one at a time."""

import importlib.util
import os
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import ModuleType
from typing import Any
from uuid import uuid4

import pytest
from fork_server import python_with
from real_nodes.cluster import RealCluster
from waiting import until

import rewind
from rewind.app import Commands
from rewind_node.tools.local.parent_death import dying_with_this_process

pytestmark = pytest.mark.processes

EXAMPLES = Path(__file__).parents[3] / "client" / "examples"
PAID_IN_CENTS = 400_00


def load(name: str) -> ModuleType:
    spec = importlib.util.spec_from_file_location(f"example_{name}", EXAMPLES / f"{name}.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    return module


@pytest.fixture(scope="module")
def bank() -> ModuleType:
    return load("bank")


def accounts_in(bank: ModuleType, store: rewind.Store) -> Commands:
    return Commands(store, bank.CODEC, bank.Account, bank.evolve)


@pytest.fixture
def store(served: RealCluster, bank: ModuleType) -> Iterator[rewind.Store]:
    """Return the bank's store, with its accounts open."""
    with rewind.connect(served.url) as default:
        default.create_context(bank.CONTEXT, ordered=True)
    with rewind.connect(served.url, context=bank.CONTEXT) as store:
        for account in bank.ACCOUNTS:
            accounts_in(bank, store).execute(account, bank.open_account)
        yield store


def program(name: str, served: RealCluster, *arguments: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-u", str(EXAMPLES / f"{name}.py"), "--servers", served.servers, *arguments]
    return subprocess.Popen(dying_with_this_process(command), stdout=subprocess.PIPE, text=True, env=os.environ)


def run(name: str, served: RealCluster, *arguments: str) -> str:
    with program(name, served, *arguments) as process:
        output, _ = process.communicate()
    assert process.returncode == 0
    return output


def kill(process: subprocess.Popen[str]) -> None:
    with process:
        process.kill()


DYING = """
import functools, os, signal, sqlite3, sys
sys.path.insert(0, {folder!r})
import projection

class Dying(sqlite3.Connection):
    left = {statements}

    def execute(self, *arguments):
        Dying.left -= 1
        if not Dying.left:
            os.kill(os.getpid(), signal.SIGKILL)
        return super().execute(*arguments)

connect = sqlite3.connect
sqlite3.connect = functools.partial(connect, factory=Dying)
projection.Projection = functools.partial(projection.Projection, batch=2)
projection.main(["--servers", {servers!r}, "--once", {file!r}])
"""


def die_before(statements: int, served: RealCluster, file: Path) -> None:
    """Run the projection until it is about to execute SQL statement number `statements`, and kill it there."""
    code = DYING.format(folder=str(EXAMPLES), statements=statements, servers=served.servers, file=str(file))
    assert subprocess.run([*python_with("rewind"), "-c", code], check=False).returncode == -signal.SIGKILL


def balances(bank: ModuleType, store: rewind.Store) -> dict[str, tuple[int, int]]:
    """Return each account's cents and number of events, by the streams themselves."""
    accounts = {name: accounts_in(bank, store).load(name) for name in bank.ACCOUNTS}
    return {name.removeprefix("account-"): (each.state.cents, each.version) for name, each in accounts.items()}


def table(file: Path) -> dict[str, tuple[int, int]]:
    with closing(sqlite3.connect(file)) as database:
        return {name: (cents, events) for name, cents, events in database.execute("SELECT * FROM accounts")}


def test_the_bank_keeps_all_its_money_each_time_it_is_run(served: RealCluster) -> None:
    first = run("bank", served, "--transfers", "10")
    second = run("bank", served, "--transfers", "10")

    assert "0 accounts opened, 4 were open" in second
    for output in (first, second):
        assert f"{PAID_IN_CENTS} cents in all accounts, {PAID_IN_CENTS} were paid in" in output


def test_the_bank_keeps_all_its_money_when_it_is_killed(
    served: RealCluster, bank: ModuleType, store: rewind.Store
) -> None:
    before = sum(events for _, events in balances(bank, store).values())
    process = program("bank", served, "--transfers", "100000")

    until(lambda: sum(map(store.version, bank.ACCOUNTS)) > before + 50, "the bank makes transfers")
    kill(process)

    assert sum(cents for cents, _ in balances(bank, store).values()) == PAID_IN_CENTS


def test_a_transfer_whose_answer_was_lost_is_made_once(bank: ModuleType, store: rewind.Store) -> None:
    name, accounts, append_many = f"account-{uuid4()}", accounts_in(bank, store), store.append_many
    accounts.execute(name, bank.open_account)

    def lose_the_answer(*arguments: Any, **options: Any) -> None:
        append_many(*arguments, **options)
        raise rewind.OutcomeUnknown("the answer was lost")

    store.append_many = lose_the_answer
    bank.transfer(accounts, name, f"{name}-other", 60_00, uuid4())

    with pytest.raises(bank.InsufficientFundsError, match="holds 4000 cents"):
        bank.transfer(accounts, name, f"{name}-other", 60_00, uuid4())
    assert [event.type for event in store.read(f"{name}-other")] == ["Deposited"]


def test_the_projection_has_each_event_once_wherever_it_is_killed(
    served: RealCluster, bank: ModuleType, store: rewind.Store, tmp_path: Path
) -> None:
    file = tmp_path / "accounts.sqlite"
    for _ in range(40):
        store.append("account-ada", map(bank.CODEC.encode, [bank.Deposited(1), bank.Withdrawn(1)]))

    for statements in range(6, 16):  # A transaction has seven statements, after five that prepare the database.
        die_before(statements, served, file)
    run("projection", served, str(file), "--once")

    kept = table(file)
    assert {name: kept[name] for name in balances(bank, store)} == balances(bank, store)


def test_the_projection_follows_new_events_and_resumes_after_a_kill(
    served: RealCluster, bank: ModuleType, store: rewind.Store, tmp_path: Path
) -> None:
    file = tmp_path / "accounts.sqlite"
    work = program("bank", served, "--transfers", "100000")
    for _ in range(2):
        process = program("projection", served, str(file))
        assert process.stdout is not None
        assert "up to date" in process.stdout.readline()
        goal = store.version("account-ada") + 10
        until(lambda goal=goal: table(file)["ada"][1] > goal, "the projection follows")
        kill(process)
    kill(work)

    run("projection", served, str(file), "--once")

    kept = table(file)
    assert {name: kept[name] for name in balances(bank, store)} == balances(bank, store)
