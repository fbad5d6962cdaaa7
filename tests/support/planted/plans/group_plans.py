"""Plans that are made for the planted bugs of consumer groups under faults."""

from collections.abc import Iterable
from dataclasses import replace
from operator import itemgetter
from typing import Any

from simulator.clients.operations import Drawn
from simulator.plan import Fault, Operation, Plan

from planted.two_leaders import two_leaders_plan

GROUP = {"context": "default", "group": "mailer", "timeout_ms": 5_000}
NO_FAILURES = dict.fromkeys(("flaky", "hopeless", "bad", "slow", "deadly"), 0)


def _member(client: int, **changes: Any) -> Drawn:
    wants = {"after": "start", "types": None, "prefix": "", "max_attempts": 3, "fates": NO_FAILURES}
    habits = {"lives": [None], "rest_ms": 10, "hands": 3, "work_ms": 20}
    return 1_000_000, client, "member", GROUP | wants | habits | changes


def _reset(at_ms: int, **changes: Any) -> Drawn:
    return at_ms * 1000, 1, "operate", GROUP | {"what": "reset", "share": 0} | changes


def _appends(times_ms: Iterable[int]) -> list[Drawn]:
    arguments = two_leaders_plan().operations[0].arguments
    return [
        (at_ms * 1000, 1, "append", arguments | {"parts": [[f"account-{number % 6}", 1, "any"]]})
        for number, at_ms in enumerate(times_ms)
    ]


def _faults(kind: str, at_ms: int, for_ms: int, hosts: Iterable[int] = (0, 1, 2)) -> list[Fault]:
    """Return the same fault, with the same random choices, for each of some hosts."""
    return [Fault(at_ms * 1000, kind, (host,), for_ms * 1000, 0) for host in hosts]


def _plan(drawn: list[Drawn], faults: Iterable[Fault] = (), partitions: int = 1, duration_s: int = 9) -> Plan:
    plan = two_leaders_plan()
    shape = replace(
        plan.shape, elastic=True, small=True, short=True, partitions=partitions, duration_us=duration_s * 1_000_000
    )
    operations = (Operation(number, *each) for number, each in enumerate(sorted(drawn, key=itemgetter(0)), 1))
    return replace(plan, shape=shape, faults=tuple(faults), operations=tuple(operations))


# A new coordinator waits for members, so the first claim comes after about four seconds.
_STEADY = _appends(range(3_000, 7_000, 80))
PLANS = {
    "settling at a deposed leader": _plan([*_STEADY, _member(0)], _faults("figure-8", 5_500, 0, hosts=(0,))),
    # If the surviving host leads, it logs a request that it cannot commit, and steps down before that times out.
    "reset without a majority": _plan(
        [*_STEADY, _member(0), _reset(5_550)], _faults("crash", 5_500, 6_000, hosts=(0, 2)), duration_s=12
    ),
    "settling during an outage": _plan(
        [*_STEADY, _member(0, work_ms=200)], _faults("crash", 5_500, 6_000), duration_s=12
    ),
    "restart after a checkpoint": _plan([*_STEADY, _member(0)], _faults("crash", 12_000, 500), duration_s=13),
    "reset of a busy group": _plan([*_STEADY, _member(0), _reset(6_000)]),
    "reset of a lagging group": _plan([*_STEADY, _member(0, hands=1, work_ms=150), _reset(6_000, skip=False)]),
    "killed member": _plan([*_STEADY, _member(0), _member(1, lives=[[5_000, "kill"]])], partitions=2),
    "member that is cut off": _plan(
        [*_STEADY, *(_member(client, hands=2, work_ms=1_500) for client in (0, 1))],
        _faults("cut-client", 6_000, 9_000),
        partitions=2,
        duration_s=15,
    ),
}
SHOWN_BY = {
    "claim trusted beyond its lease": "member that is cut off",
    "dead members not forgotten": "killed member",
    "groups left out of checkpoints": "restart after a checkpoint",
    "report without an answer forgotten": "settling during an outage",
    "reset that skips against its option": "reset of a lagging group",
    "reset without an end of the claim": "reset of a busy group",
    "settlement answered before it is committed": "settling at a deposed leader",
    "what stands in the log told as refused": "reset without a majority",
}
# A settlement must reach a new leader in the few milliseconds before it has applied its log. No plan is that exact.
SHOWN_BY_TEST = {
    "claim not applied yet taken for over": (
        "node/partition/groups/test_groups.py",
        "test_a_claim_that_is_unapplied_after_an_election_is_not_treated_as_ended",
    ),
}
