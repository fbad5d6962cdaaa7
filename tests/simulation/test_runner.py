"""The runner: seeds are deterministic, a campaign resumes, and failures are found, shrunk and reported."""

import json
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from long_runs import long_only
from planted.two_leaders import two_leaders_plan
from simulator import findings
from simulator.plan import Plan, from_json
from simulator.profiles import PROFILES, draw_plan
from simulator.report import report_lines
from simulator.run import run
from simulator.shrink import shrink

from rewind.core.subscriptions import Subscriptions
from rewind_cluster.raft import voter_set
from rewind_cluster.raft.steady import SteadyRaft
from rewind_node.core.node import Node
from rewind_node.partition.read_queue import ReadQueue

SIMULATE = Path(__file__).parents[1] / "support" / "simulate.py"
DISKS_SEED = 3
SHORT_SEEDS = "300002-300003"


def simulate(*arguments: str, hash_seed: int = 0) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, str(SIMULATE), *arguments]
    environment = os.environ | {"PYTHONHASHSEED": str(hash_seed)}
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=250, check=False)


def results_of(text: str) -> list[dict[str, object]]:
    """Return the lines of results without what differs from run to run."""
    return sorted(({**json.loads(line), "seconds": 0} for line in text.splitlines()), key=lambda result: result["seed"])


def small(seed: int, operations: int = 60) -> Plan:
    """Return a plan of a seed's first operations and faults."""
    plan = draw_plan(seed)
    shape = replace(plan.shape, duration_us=6_000_000)
    faults = tuple(fault for fault in plan.faults if fault.at_us < shape.duration_us)
    return replace(plan, shape=shape, faults=faults, operations=plan.operations[:operations])


@pytest.mark.parametrize("seed", [300_000 + DISKS_SEED, *long_only(DISKS_SEED)])
@pytest.mark.tooling
def test_a_seed_takes_the_same_course_in_another_process_with_other_string_hashes(seed):
    seeds = f"{seed}-{seed}"

    one = simulate("--seeds", seeds, "--json", "-", hash_seed=1)
    other = simulate("--seeds", seeds, "--json", "-", hash_seed=2)

    assert one.returncode == 0, one.stderr
    assert results_of(one.stdout) == results_of(other.stdout)


def test_a_plan_takes_the_same_course_again_in_the_same_process():
    plan = small(DISKS_SEED)

    assert run(plan).trace_hash == run(plan, keep_trace=True).trace_hash


def test_a_plan_survives_being_written_down():
    for seed in range(len(PROFILES)):
        plan = draw_plan(seed)

        assert from_json(plan.to_json()) == plan


@pytest.mark.tooling
def test_a_campaign_goes_on_where_it_stopped_and_one_job_gives_the_same_results_as_two(tmp_path):
    results = tmp_path / "results.jsonl"
    whole = simulate("--seeds", SHORT_SEEDS, "--jobs", "2", "--json", str(results))
    assert whole.returncode == 0, whole.stderr
    lines = results.read_text().splitlines(keepends=True)
    kept = lines[0].replace(lines[0].split('"trace_hash":"')[1][:32], "kept")
    results.write_text(kept + lines[1][:40])

    again = simulate("--seeds", SHORT_SEEDS, "--json", str(results))

    assert again.returncode == 0, again.stderr
    resumed = results.read_text().splitlines(keepends=True)
    assert resumed[0] == kept
    assert results_of(resumed[1]) == results_of(lines[1])
    assert len(resumed) == 2


def test_a_seed_is_reported_with_the_command_that_runs_it_again():
    reported = simulate("--seed", "300006")

    assert reported.returncode == 0, reported.stderr
    assert "Nothing was found." in reported.stdout
    assert "again: python tests/support/simulate.py --seed 300006" in reported.stdout


@pytest.mark.tooling
def test_a_stored_plan_can_be_run(tmp_path):
    plan_file = tmp_path / "plan.json"
    plan_file.write_text(small(9, operations=10).to_json())

    reported = simulate("--plan", str(plan_file))

    assert reported.returncode == 0, reported.stderr
    assert "10 operations" in reported.stdout


@pytest.mark.tooling
def test_the_branches_that_the_core_never_took_are_listed():
    reported = simulate("--seeds", "300002-300002", "--coverage")

    assert reported.returncode == 0, reported.stderr
    assert "branches of the consensus core were taken" in reported.stdout
    assert "quarantined:  never went on at" in reported.stdout


def test_a_core_that_answers_reads_without_a_majority_is_found_out(monkeypatch):
    plan = two_leaders_plan()
    assert not run(plan).findings
    add_read = ReadQueue.add
    monkeypatch.setattr(ReadQueue, "add", lambda *arguments, **_: add_read(*arguments, fresh=False))

    stale = [finding for finding in run(plan).findings if finding.kind == "stale read"]

    assert stale
    assert all(finding.operations for finding in stale)


@pytest.mark.tooling
def test_a_core_that_acknowledges_with_a_single_copy_is_found_out_and_its_plan_shrinks(monkeypatch):
    monkeypatch.setattr("state_checks.ENABLED", False)  # They would end the run before anything is lost.
    monkeypatch.setattr(voter_set, "agreed_index", max)
    monkeypatch.setattr(SteadyRaft, "take_steady", lambda *_: None)  # It counts copies only when a follower answers.
    plan = two_leaders_plan()
    tries = iter(range(25))
    failing = []

    def fails(candidate: Plan) -> bool:
        if "lost acknowledgement" in {finding.kind for finding in run(candidate).findings}:
            failing.append(candidate)
        return candidate in failing

    smaller = shrink(plan, fails, lambda: len(failing) < 2 and next(tries, None) is not None)

    assert len(smaller.faults) < len(plan.faults)
    outcome = run(from_json(smaller.to_json()), keep_trace=True)
    assert outcome.findings
    reported = "\n".join(report_lines(outcome, "again"))
    assert "lost acknowledgement" in reported
    assert " begin client=" in reported


def test_an_exception_in_the_core_is_a_violation_with_its_traceback(monkeypatch):
    def broken(*_: object) -> None:
        raise KeyError("gone")

    monkeypatch.setattr(Node, "flush", broken)

    (finding,) = run(small(9)).findings

    assert finding.kind == findings.CORE_CRASH
    assert "KeyError: 'gone'" in finding.text


@pytest.mark.tooling
def test_a_cluster_that_stops_serving_is_found_out(monkeypatch):
    monkeypatch.setattr("simulator.verdict.CALLS_END_US", 3_000_000)
    monkeypatch.setattr("simulator.verdict.SERVES_US", 1_000_000)
    monkeypatch.setattr("simulator.verdict.CATCHES_UP_US", 1_000_000)
    monkeypatch.setattr("rewind_cluster.raft.elections.Elector._count_votes", lambda _: None)

    kinds = {finding.kind for finding in run(small(9, operations=5)).findings}

    assert kinds >= {findings.CALL_NEVER_ENDS, findings.NO_SERVICE, findings.NO_CATCH_UP}


@pytest.mark.tooling
def test_a_client_that_hands_nothing_on_to_its_consumers_is_found_out(monkeypatch):
    monkeypatch.setattr(Subscriptions, "received", lambda *_: None)

    kinds = {finding.kind for finding in run(small(9)).findings}

    assert kinds == {findings.CONSUMER_BEHIND}


@pytest.mark.parametrize("options", [(), ("--seed", "1", "--seeds", "1-2"), ("--seeds", "5"), ("--seeds", "5-1")])
@pytest.mark.tooling
def test_a_call_of_the_runner_that_makes_no_sense_is_refused(options):
    refused = simulate(*options)

    assert refused.returncode == 2
    assert "--seeds" in refused.stderr
