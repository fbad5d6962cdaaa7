"""The runbook's steps after a stream was deleted or truncated by mistake, followed to the end."""

from dataclasses import dataclass

import pytest
from manual import block
from real_nodes.cluster import WAIT_MAX_S
from real_nodes.keyed_cluster import key_command
from real_nodes.shell import run_script
from waiting import until

import rewind
from rewind.app import Codec, Commands, Effects, Erased, settle

pytestmark = pytest.mark.processes

NAME = "Ada Quill"


@dataclass(frozen=True)
class Account:
    customer: int = 0
    name: str | None = None
    balance: int = 0


@dataclass
class Opened:
    customer: int
    name: str | None = None


@dataclass
class Paid:
    cents: int


@dataclass
class CarriedForward:
    customer: int
    balance: int
    name: str | None = None


PERSONAL = {Opened: {"name": "customer"}, CarriedForward: {"name": "customer"}}
CODEC = Codec(Opened | Paid | CarriedForward | Erased, tags={"customer": "customer"}, personal=PERSONAL)


def evolve(account, event):
    match event:
        case Opened(customer, name):
            return Account(customer, name)
        case CarriedForward(customer, balance, name):
            return Account(customer, name, balance)
    return Account(account.customer, account.name, account.balance + event.cents)


def accounts_of(store):
    return Commands(store, CODEC, Account, evolve, begins_at=CarriedForward)


def close(store, trial, stream):
    """Run the runbook's program, whose closing event takes a whole state."""
    program = block("mistake-close").replace("CarriedForward(state)", "CarriedForward(**vars(state))")
    given = {"store": store, "trial": trial, "stream": stream, "codec": CODEC, "initial": Account, "evolve": evolve}
    exec(program, given | {"Commands": Commands, "CarriedForward": CarriedForward})  # noqa: S102 - the manual's


def test_both_streams_go_on_with_their_balances_and_nothing_is_charged_twice_or_returns(make_cluster, tmp_path):
    live, restored = make_cluster(1, 2).serve(), make_cluster(1, None, name="restored")
    (tmp_path / "backups").mkdir()
    key_command(tmp_path / "backup.key")
    variables = f"export REWIND_SERVERS={live.servers} REWIND_TIMEOUT={WAIT_MAX_S} URL={tmp_path}/backups\n"
    with rewind.connect(live.url, timeout=WAIT_MAX_S) as store:
        accounts, charged = accounts_of(store), []
        charging = Effects(store, "charging", CODEC, lambda value, *_: charged.append(value), after=None)
        accounts.start("deleted", [Opened(7, NAME), Paid(1)])
        accounts.start("truncated", [Opened(8), Paid(2)])
        run_script(variables + 'rewind backup run "$URL" --backup-key backup.key', tmp_path)
        for stream, cents in ("deleted", 10), ("truncated", 20), ("truncated", 200):
            accounts.execute(stream, lambda _, cents=cents: [Paid(cents)])
        settle(charging)
        tombstone = store.delete_stream("deleted", force=True)
        store.truncate_stream("truncated", before=4, force=True)
        accounts.forget("customer:7")
        until(lambda: {each.stage for each in store.deletions().waiting} == {"backup"})

        script = block("mistake-restore").replace("--data-dir trial", f"--data-dir {restored.nodes[0].directory}")
        run_script(f"{variables}TOMBSTONE_TIME={tombstone.time.isoformat()}\n{script}", tmp_path)
        with rewind.connect(restored.serve().url, timeout=WAIT_MAX_S) as trial:
            accounts_of(trial).forget("customer:7")
            for stream in ("deleted", "truncated") * 2:  # The step may be repeated.
                close(store, trial, stream)
        accounts.forget("customer:7")

        states = [accounts_of(store).execute(each, lambda _: [Paid(1000)]).state for each in ("deleted", "truncated")]
        settle(charging)
        assert states == [Account(7, None, 1011), Account(8, None, 1222)]
        assert sorted(each.cents for each in charged if isinstance(each, Paid)) == [1, 2, 10, 20, 200, 1000, 1000]
        assert not any(NAME.encode() in event.data for event in store.read_all())
