"""The soak's invariants, which are checked after the load has ended. Each check yields statements and their truth."""

import sqlite3
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from functools import partial
from itertools import pairwise
from operator import attrgetter
from pathlib import Path

from real_nodes.keyed_cluster import KeyedCluster

import rewind
from chaos.deletions.operator import BACKUP_FAULTS
from chaos.soak import bank
from chaos.soak.bank import CODEC, GONE, GROUPS, KEPT, Claimed, Moved, Registered, Ticked
from chaos.soak.copies import check_copies
from chaos.soak.deployment import Deployment, run_command
from chaos.soak.history import History, whole_history
from chaos.soak.site import CALL_S, Flag, Journal, Site
from rewind import app
from rewind.tokens import make_token
from rewind_node.tools.local.local_cluster import PROGRAM

Checks = Iterator[tuple[str, bool]]
Lines = Iterable[tuple[str, ...]]
QUERIES = "SELECT * FROM balances_{}", "SELECT * FROM names_{}"


def check_all(deployment: Deployment) -> Checks:
    """End the load, wait for the workers, and check everything. A step that fails or times out raises."""
    site = deployment.site
    _stop(deployment, Flag.LAST_EXPORTS, "exporter")
    _stop(deployment, Flag.END, "writer-a", "writer-b", "bookkeeper")
    with site.connect(timeout=CALL_S) as store:
        yield from _finish_deletions(site, store)
        _wait_for_workers(deployment, store)
        stored = _all_events(store)
        history = whole_history(site, stored)
        yield from check_history(history)
        events = [event for own in history.values() for event in own]
        values = list(map(CODEC.decode, events))
        yield from check_ledger(values, site.read(Journal.ACKNOWLEDGED), site.read(Journal.MAILS))
        yield from _check_read_models(deployment, store, events, values)
        yield from _check_subscriber(deployment, events)
        yield from check_copies(site, stored, history)
        _wait_for_expiry(deployment, store)
    yield from _check_backup(deployment, stored)
    yield from _check_files(deployment)
    deployment.admin("status", "--wait")


def _stop(deployment: Deployment, flag: Flag, *programs: str) -> None:
    site = deployment.site
    site.flag(flag).touch()
    deployment.wait(lambda: {name for (name,) in site.read(Journal.STOPPED)} >= {*programs}, f"{programs} have stopped")


def _all_events(store: rewind.Store) -> list[rewind.Event]:
    return sorted(store.read_all(), key=attrgetter("stream", "version"))


def _finish_deletions(site: Site, store: rewind.Store) -> Checks:
    """Delete what the writers have left when they were killed or stopped."""
    customers = map(CODEC.decode, store.read_all(types=["Registered"]))
    left = {each.customer for each in customers if GONE in (each.name or "")}
    forgotten = {customer for (customer,) in site.read(Journal.FORGOTTEN)}
    yield f"none of {len(forgotten)} forgotten names can be read", not forgotten & left
    for customer in left:
        bank.commands(store).forget(f"customer:{customer}", prefix="customer-")
    for context in store.contexts():
        if context.name.startswith("tenant-"):
            store.delete_context(context.name)


def _wait_for_workers(deployment: Deployment, store: rewind.Store) -> None:
    site, wait = deployment.site, deployment.wait
    index = site.directory / "check.db"
    timers = app.Timers(bank.commands(store, partial=True), bank.timer_handlers(site), index, prefix=bank.PREFIX)
    wait(lambda: not timers.pending(), "all timers have fired")
    wait(lambda: not any(store.group_status(name).lag for name in GROUPS), "the groups have nothing left")


def _wait_for_expiry(deployment: Deployment, store: rewind.Store) -> None:
    with store.with_context(bank.CLICKS) as clicks:
        # Without a checkpoint, a read skips the events that are due but have not expired yet.
        beginning = make_token(clicks._calls.origin, dict.fromkeys(clicks._calls.partitions, 0))
        deployment.wait(lambda: not list(clicks.read_all(after=beginning, skip_expired=True)), "all clicks are gone")


def check_history(history: History) -> Checks:
    """Check that each version of each stream is either stored, or was removed by the bookkeeper."""
    types = Counter(event.type for events in history.values() for event in events)
    is_whole = all([event.version for event in events] == [*range(1, len(events) + 1)] for events in history.values())
    yield (
        f"{types['$truncated']} truncations and {types['$deleted']} deletions have removed just their events",
        is_whole,
    )


def check_ledger(values: Sequence[object], acknowledged: Lines, mails: Lines) -> Checks:
    """Compare the bank's events with each other, and with the journals of the writers and the effects."""
    moves = [each for each in values if isinstance(each, Moved)]
    stored = Counter((each.kind, each.reference) for each in moves)
    stored.update(("registered", each.customer) for each in values if isinstance(each, Registered))
    ticks = [each.due_s for each in values if isinstance(each, Ticked)]
    handles = [each.handle for each in values if isinstance(each, Claimed)]

    def references(*kinds: str) -> list[str]:
        return sorted(each.reference for each in moves if each.kind in kinds)

    debits, holds, wanted = references("debited"), references("held"), set(acknowledged)
    intervals = {round(later - earlier, 3) for earlier, later in pairwise(ticks)}
    yield "money is conserved", sum(each.cents for each in moves) == bank.TOTAL_CENTS
    yield "no event is stored twice", max(stored.values()) == 1
    yield f"{len(wanted)} acknowledged commands are stored", bool(wanted) and wanted <= stored.keys()
    yield f"{len(debits)} transfers are credited once", debits == references("credited")
    yield f"{len(holds)} timers have fired once or were cancelled", holds == references("released", "returned")
    yield f"{len(ticks)} ticks have no gap and no repetition", intervals == {bank.TICK.seconds}
    yield f"{len(handles)} handles are unique", len(handles) == len(set(handles))
    yield "each mail was sent, always with the same key", sorted(reference for reference, _ in set(mails)) == debits


def _check_read_models(deployment: Deployment, store: rewind.Store, events: list[rewind.Event], values: list) -> Checks:
    site, balances, names = deployment.site, Counter(), {}
    for event, value in zip(events, values, strict=True):
        if isinstance(value, Moved):
            balances[event.stream] += value.cents
        elif isinstance(value, Registered):
            names[event.stream] = value.name
    load = partial(bank.commands(store, partial=True).load, timeout=CALL_S)
    yield "each account's state equals its events", all(load(each).state.cents == balances[each] for each in balances)
    for product, projection, connect in (
        ("SQLite", bank.sqlite_projection, partial(sqlite3.connect, site.directory / "bank.db")),
        ("PostgreSQL", bank.postgresql_projection, site.connect_postgresql),
    ):
        live = projection(site, store, "live")
        deployment.wait(lambda live=live: not live.lag(), f"the projection into {product} has caught up")
        projection(site, store, "rebuilt").catch_up()
        for name in "live", "rebuilt":
            with closing(connect()) as database:
                tables = [database.execute(query.format(name)).fetchall() for query in QUERIES]
            yield f"the {name} read model in {product} equals the events", list(map(dict, tables)) == [balances, names]


def _check_subscriber(deployment: Deployment, events: list[rewind.Event]) -> Checks:
    site = deployment.site
    deployment.wait(lambda: sum(1 for _ in site.read(Journal.FOLLOWED)) >= len(events), "the subscriber has all events")
    followed = sorted(site.read(Journal.FOLLOWED), key=lambda line: line[0])  # This keeps the order within a stream.
    is_same = followed == [(event.stream, str(event.version)) for event in events]
    yield f"the gateway's subscriber got each of {len(events)} events once and in order", is_same


def _check_backup(deployment: Deployment, events: list[rewind.Event]) -> Checks:
    site = deployment.site
    deployment.supervise()
    backup = next(each for each in deployment.lasting.clients if each.name == "backup")
    deployment.lasting.hold(backup)
    yield "the backup has logged no fault", not any(text in backup.log_file.read_text() for text in BACKUP_FAULTS)
    deployment.admin("backup", "run", *site.backup_arguments)
    deployment.admin("backup", "verify", *site.backup_arguments)
    (home := site.directory / "restored").mkdir()
    with KeyedCluster(home, nodes=1) as copy:
        _restore(site, copy.nodes[0].directory)
        with rewind.connect(copy.serve().url, credentials=copy.key, timeout=CALL_S) as store:
            yield "the restored backup equals the cluster", _all_events(store) == events
            yield "the restored groups have nothing left", not any(store.group_status(name).lag for name in GROUPS)


def _check_files(deployment: Deployment) -> Checks:
    site = deployment.site
    deployment.admin("settings", "defrag-every", "1s")
    deployment.admin("deletions", "--wait")
    deployment.admin("backup", "purge", *site.backup_arguments)
    _restore(site, purged := site.directory / "purged-backup")
    for folder in *(node.directory for node in deployment.cluster.members), purged:
        found = [text for text in (GONE, KEPT) if run_command(*PROGRAM, "dump", folder, "--search", text, codes=(0, 1))]
        yield f"{folder.name} has the kept names, and no deleted data", found == [KEPT]
    logs = (log.read_text(errors="replace") for log in site.directory.rglob("*.log"))
    yield "no log has a name", not any(GONE in log or KEPT in log for log in logs)


def _restore(site: Site, directory: Path) -> None:
    run_command(*PROGRAM, "restore", *site.backup_arguments, "--data-dir", directory)
