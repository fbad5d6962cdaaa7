"""The checks at the end of a run: the healed cluster must recover in bounded time, and hold the right data.

Once the last fault has ended and the nodes listen, every partition accepts writes within `serves_s`. Every call
completes. Every subscription receives the final events, every group settles them, every remaining replica catches up,
and all is well. Then the nodes are stopped, and `histories.checker` compares the clients' history with each node's
stored data.
"""

import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import starmap
from pathlib import Path

from histories.checker import check
from histories.logs import StoredLog
from histories.uncompacted import UncompactedLogs

from chaos.deletions.ending import DeletionEnding, without_events_of
from chaos.faults.kinds import World
from chaos.harness_client import HarnessClient
from chaos.journal import Journaled, read_journals
from chaos.placement import Status, misplaced, voters_of
from chaos.stored_data import StoredData, read_stored_data
from rewind_cluster.errors import DamagedError
from rewind_node.storage.base.errors import StorageError

START_S = 20.0
CALLS_END_S = 45.0  # three times the longest timeout of 8 s, plus the time queued
LAST_S = 30.0
ARRIVE_S = 60.0
GROUPS_S = 60.0  # for dead members' leases to expire, slow events to finish and failed ones to be retried
CATCH_UP_S = 60.0
END_S = 30.0
# A data file holds its logs, their indexes, and pages that a busy moment needed and the next one will use again. In
# runs it was 1.4 times its logs; with pages that cannot be used again, 15 times after half a minute.
FILE_SHARE_MAX = 4
FILE_BYTES_MAX = 16 << 20
MEMORY_BYTES_MAX = 512 << 20  # nodes that had served some hundred thousand calls had a fifth of it
SHORTENED = 0.1  # the factor for these timeouts after a first finding
POLL_S = 0.1
TIMESTAMPS_AHEAD = "event timestamps are"
RETENTION_DELAYED = "retention by age"
FOREVER_US = 1 << 62


@dataclass(slots=True)
class Finding:
    """A failure that a run has found. `kind` names the safety or liveness violation, or a breakdown.

    `from_us` and `until_us` give its period, if that is known.
    """

    kind: str
    text: str
    from_us: int = 0
    until_us: int = FOREVER_US


@dataclass(slots=True)
class Verdict:
    """The result of a run."""

    findings: list[Finding] = field(default_factory=list)
    told: Journaled = field(default_factory=Journaled)
    serves_s: float | None = None
    caught_up_s: float | None = None
    latent: list[str] = field(default_factory=list)  # injected corruption that no node has read
    lost: list[str] = field(default_factory=list)  # nodes that were out of the run, and why
    ends: list[str] = field(default_factory=list)  # exits of nodes that a fault explains
    sizes: dict[str, tuple[int, int]] = field(default_factory=dict)  # of each node: its data file, the logs in it
    memory: dict[str, int] = field(default_factory=dict)  # of each node in the end
    check_s: float = 0.0
    health_checked_s: float = 0.0  # see `HealthWatch.checked_s`
    placed: dict[int, set[str]] = field(default_factory=dict)  # the nodes that vote in each partition in the end
    strikes: list[tuple[str, bool]] = field(default_factory=list)  # see `World`
    deletions: dict[str, int] = field(default_factory=dict)  # see `DeletionEnding.counts`

    def found(self, kind: str, text: str) -> None:
        """Record a finding."""
        self.findings.append(Finding(kind, text))


def reach(
    world: World,
    client: HarnessClient,
    journals: list[Path],
    healed_s: float,
    serves_s: float,
    ending: DeletionEnding | None,
) -> Verdict:
    """Return the verdict on a run whose last fault was healed at the monotonic time `healed_s`."""
    verdict = Verdict(strikes=world.strikes)
    _check_service(verdict, world, client, healed_s, serves_s)
    time_factor = (
        1.0 if not verdict.findings else SHORTENED
    )  # there is no point in waiting long for what is broken already
    _check_clients(verdict, world, client, time_factor)
    _check_catch_up(verdict, world, healed_s, time_factor)
    _check_all_well(verdict, world, time_factor)
    _check_memory(verdict, world)
    for text in world.fleet.end(END_S):
        verdict.found("call never ends", text)
    client.close()
    if ending is not None:
        verdict.findings += starmap(Finding, ending.collect())
    world.cluster.supervise()
    world.cluster.stop()
    for node in world.cluster.nodes:
        if node.process is not None and node not in world.damaged:
            for line in world.cluster.quarantines(node):
                verdict.found("damaged replica", f"{node.name}, whose data no fault touched: {line}")
    for text in (*world.cluster.breakdowns, *world.fleet.breakdowns):
        verdict.found("broke down", text)
    verdict.ends = world.cluster.ends
    verdict.lost = [f"{node.name}: {node.lost}" for node in world.cluster.nodes if node.lost]
    _check(verdict, world, [*journals, *world.fleet.journals], ending)
    return verdict


def _wait_for_starts(world: World, healed_s: float) -> float:
    """Wait until the nodes that were down have opened their ports, and return the time from which they must serve.

    Loading Python takes one second of CPU time, and a busy machine stretches that to five.
    """
    cluster, give_up = world.cluster, healed_s + START_S
    while time.monotonic() < give_up:
        cluster.supervise()
        if all(node.is_listening for node in cluster.alive):
            return time.monotonic()
        time.sleep(POLL_S)
    return give_up


def _check_service(verdict: Verdict, world: World, client: HarnessClient, healed_s: float, serves_s: float) -> None:
    partitions = range(1, world.cluster.partitions + 1)
    served = client.probe(partitions, _wait_for_starts(world, healed_s) + serves_s)
    for partition in partitions:
        if partition not in served:
            verdict.found("partition does not serve", f"partition {partition}, {serves_s:.0f} s after the last fault")
    if served:
        verdict.serves_s = max(served.values()) - healed_s


def _check_clients(verdict: Verdict, world: World, client: HarnessClient, time_factor: float) -> None:
    supervise, request = world.cluster.supervise, world.fleet.request
    for name in request("stop", "stopped", CALLS_END_S * time_factor, supervise):
        verdict.found("call never ends", f"client {name} has not ended its calls {CALLS_END_S:.0f} s after the end")
    if not client.append_final_events(LAST_S * time_factor):
        verdict.found("partition does not serve", "the last events of the run were not taken")
    for name in request("arrive", "arrived", ARRIVE_S * time_factor, supervise):
        verdict.found("consumer stays behind", f"client {name}: {ARRIVE_S:.0f} s after the last event")
    give_up = time.monotonic() + GROUPS_S * time_factor
    while behind := client.groups_behind():
        if time.monotonic() > give_up:
            verdict.found("group stays behind", "; ".join(behind))
            return
        supervise()
        time.sleep(POLL_S)


def _check_all_well(verdict: Verdict, world: World, time_factor: float) -> None:
    """Wait until every node says `all is well`, unless corruption has permanently cost a node or a replica."""
    cluster, give_up = world.cluster, time.monotonic() + CATCH_UP_S * time_factor
    for node in cluster.alive:
        while lines := _attention(world, cluster.status_of(node)):
            if cluster.mixed or any(each.lost or cluster.unrepairable(each) for each in world.damaged):
                return
            if time.monotonic() > give_up:
                verdict.found("never well", f"{node.name} says: {'; '.join(lines)}")
                return
            cluster.supervise()
            time.sleep(POLL_S)


def _attention(world: World, status: Status | None) -> list[str]:
    """Return a node's attention lines, without the true ones about a wall clock that has jumped."""
    lines = status["attention"] if status else ["it does not answer"]
    excused = [TIMESTAMPS_AHEAD] * world.wall_jumped + [RETENTION_DELAYED] * world.wall_changed
    return [line for line in lines if not any(text in line for text in excused)]


def _check_memory(verdict: Verdict, world: World) -> None:
    for node in world.cluster.alive:
        verdict.memory[node.name] = node.memory_bytes
        if node.memory_bytes > MEMORY_BYTES_MAX:
            verdict.found("grows without bound", f"{node.name} has {node.memory_bytes >> 20} MiB of memory")


def _check_catch_up(verdict: Verdict, world: World, healed_s: float, time_factor: float) -> None:
    give_up = time.monotonic() + CATCH_UP_S * time_factor
    asked_s = time.monotonic()
    while behind := list(_behind(verdict, world, asked_s)):
        if time.monotonic() > give_up:
            for text in behind:
                verdict.found("replica does not catch up", text)
            return
        world.cluster.supervise()
        time.sleep(POLL_S)
    verdict.caught_up_s = time.monotonic() - healed_s


def _behind(verdict: Verdict, world: World, since_s: float) -> Iterator[str]:
    """Yield what each node has not applied, using statuses newer than `since_s`, and record each partition's voters.

    If a node was corrupted or is out, its replicas can be missing, and the cluster may be placing them elsewhere.
    """
    commits: dict[int, int] = {}
    applied: list[tuple[str, int, int | None]] = []
    for node in world.cluster.alive:
        unrepairable = world.cluster.unrepairable(node) if node in world.damaged else set()
        asked_s = time.monotonic()
        status = world.cluster.status_of(node)
        if status is None or asked_s - status["age_ms"] / 1000 < since_s:
            yield f"{node.name} has returned no recent status"
            return
        if not world.damaged and (text := misplaced(status, world.cluster)):
            yield f"{node.name} says: {text}"
        for row in status["partitions"]:
            verdict.placed[row["partition"]] = voters_of(row)
            own = [each["applied"] for each in row["replicas"] if each["node"] == node.name]
            if row["partition"] not in unrepairable:
                applied += [(node.name, row["partition"], each) for each in own]
            commits[row["partition"]] = max(commits.get(row["partition"], 0), row["commit"] or 0)
    for name, partition, own in applied:
        if own != commits[partition]:
            yield f"partition {partition} on {name} has applied {own} of {commits[partition]}"


def _check(verdict: Verdict, world: World, journals: list[Path], ending: DeletionEnding | None = None) -> None:
    verdict.told = read_journals(journals)
    for text in verdict.told.surprises:
        verdict.found("surprise", text)
    stored = _read_nodes(verdict, world, ending.entries if ending else UncompactedLogs())
    logs = [log for held in stored.values() for log in held.logs]
    logs = [log for log in logs if log.node in verdict.placed.get(log.partition, {log.node})]
    logs = _without_latent_damage(verdict, world, logs)
    started_s = time.monotonic()
    if not world.damaged:
        _check_copies(verdict, world, logs)
    if ending is not None:
        calls = verdict.told.deletions
        verdict.findings += starmap(Finding, ending.check(stored, logs, calls))
        verdict.deletions = dict(ending.counts)
        logs = [without_events_of(ending.contexts(calls), log) for log in logs]
    for violation in check(verdict.told.history, logs, voters=world.cluster.replicas, steady=world.steady):
        times = [(each.begun_us, each.ended_us or FOREVER_US) for each in violation.operations] or [(0, FOREVER_US)]
        when = min(begun for begun, _ in times), max(ended for _, ended in times)
        verdict.findings.append(Finding(violation.kind, str(violation), *when))
    verdict.check_s = time.monotonic() - started_s


def _read_nodes(verdict: Verdict, world: World, entries: UncompactedLogs) -> dict[str, StoredData]:
    """Return the data of each node that can be read, and check its size and its dump."""
    stored = {}
    for node in world.cluster.alive:
        try:
            held = stored[node.name] = read_stored_data(node, entries)
        except (StorageError, DamagedError) as error:
            text = f"what {node.name} holds cannot be read: {error}"
            if node in world.damaged:  # injected corruption, on a page that the node never read
                verdict.latent.append(text)
            else:
                verdict.found("broke down", text)
            continue
        verdict.sizes[node.name] = held.file_bytes, held.log_bytes
        if held.file_bytes > FILE_BYTES_MAX + FILE_SHARE_MAX * held.log_bytes:
            text = f"the data file of {node.name} has {held.file_bytes} bytes, its logs {held.log_bytes}"
            verdict.found("grows without bound", text)
        for text in held.differences:
            if node not in world.damaged:
                verdict.found("diverged replica", text)
    return stored


def _check_copies(verdict: Verdict, world: World, logs: list[StoredLog]) -> None:
    for partition in range(world.cluster.partitions + 1):
        count = sum(log.partition == partition for log in logs)
        if count != world.cluster.replicas:
            text = f"partition {partition} is on {count} nodes, not on {world.cluster.replicas}"
            verdict.found("missing copy", text)


def _without_latent_damage(verdict: Verdict, world: World, logs: list[StoredLog]) -> list[StoredLog]:
    """Leave out logs with injected corruption that was never read. The promise is only that it is not served."""
    damaged = {node.name for node in world.damaged}
    latent = [log for log in logs if log.damage and log.node in damaged]
    verdict.latent += [f"partition {log.partition} on {log.node}: {log.damage[0]}" for log in latent]
    return [log for log in logs if log not in latent]
