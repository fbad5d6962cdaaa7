import re

from prometheus_client import CollectorRegistry, generate_latest

from rewind_node.admin.prometheus import SnapshotCollector
from rewind_node.base.metrics import DEFINITIONS, Histogram, Metrics


def exposed(metrics: Metrics | dict[str, object] | None, age_s: float = 0.5) -> list[str]:
    """Return the lines that Prometheus would read, without comments."""
    snapshot = metrics.snapshot() if isinstance(metrics, Metrics) else metrics
    registry = CollectorRegistry()
    published = {"ready": True, "status": {"attention": ["n2 is down", "n3 is drained"]}, "metrics": snapshot}
    registry.register(SnapshotCollector(lambda: (None if snapshot is None else published, age_s)))
    return [line for line in generate_latest(registry).decode().splitlines() if not line.startswith("#")]


def test_counters_gauges_and_counts_by_reason_are_exposed() -> None:
    metrics = Metrics()
    metrics.events_appended += 3
    metrics.partitions_led = 2
    metrics.refusals["wrong_expected_version"] += 1
    metrics.refusals["overloaded"] += 2

    lines = exposed(metrics)

    assert "rewind_events_appended_total 3.0" in lines
    assert "rewind_partitions_led 2.0" in lines
    assert 'rewind_refusals_total{reason="wrong_expected_version"} 1.0' in lines
    assert 'rewind_refusals_total{reason="overloaded"} 2.0' in lines


def test_attention_lines_are_counted() -> None:
    assert "rewind_attention_lines 2.0" in exposed(Metrics())


def test_a_hung_node_is_neither_ready_nor_well() -> None:
    metrics = Metrics()
    metrics.health = {"well": 1}
    claims = {"rewind_ready 1.0", 'rewind_health{verdict="well"} 1.0'}

    assert claims <= set(exposed(metrics))
    assert claims.isdisjoint(exposed(metrics, age_s=6))


def test_known_reasons_are_exposed_before_they_occur() -> None:
    lines = exposed(Metrics())

    for reason in ("storage_full", "overloaded", "wrong_version", "not_leader"):
        assert f'rewind_refusals_total{{reason="{reason}"}} 0.0' in lines
    for reason in ("cluster", "malformed", "name", "overloaded", "version"):
        assert f'rewind_handshakes_refused_total{{reason="{reason}"}} 0.0' in lines
    assert 'rewind_refusals_total{reason="ok"} 0.0' not in lines


def test_a_duration_falls_into_the_bucket_whose_bound_it_does_not_exceed() -> None:
    histogram = Histogram((0.1, 1.0))

    for seconds in (0.1, 0.2, 5.0):
        histogram.observe(seconds)

    assert histogram.counts == [1, 1, 1]
    assert histogram.sum == 5.3


def test_buckets_are_exposed_as_running_totals() -> None:
    metrics = Metrics()
    metrics.commit_seconds = Histogram((0.1, 1.0))
    for seconds in (0.05, 0.2, 0.3, 5.0):
        metrics.commit_seconds.observe(seconds)

    lines = exposed(metrics)

    assert 'rewind_store_commit_seconds_bucket{le="0.1"} 1.0' in lines
    assert 'rewind_store_commit_seconds_bucket{le="1.0"} 3.0' in lines
    assert 'rewind_store_commit_seconds_bucket{le="+Inf"} 4.0' in lines
    assert "rewind_store_commit_seconds_count 4.0" in lines
    assert "rewind_store_commit_seconds_sum 5.55" in lines


def test_before_the_first_snapshot_only_its_age_is_exposed() -> None:
    assert exposed(None, 2.5) == ["rewind_snapshot_age_seconds 2.5"]


def test_a_metric_of_another_version_is_exposed_without_help() -> None:
    lines = exposed(
        {"counters": {"rewind_new_total": 1}, "gauges": {"rewind_new": [[{"b": 1, "a": 2}, 3]]}, "histograms": {}}
    )

    assert "rewind_new_total 1.0" in lines
    assert 'rewind_new{a="2",b="1"} 3.0' in lines


def test_a_snapshot_is_not_changed_by_what_is_counted_later() -> None:
    metrics = Metrics()
    metrics.refusals["overloaded"] += 1
    snapshot = metrics.snapshot()

    metrics.refusals["overloaded"] += 1
    metrics.turn_seconds.observe(0.1)

    assert [{"reason": "overloaded"}, 1] in snapshot["counters"]["rewind_refusals_total"]
    assert sum(snapshot["histograms"]["rewind_turn_seconds"]["counts"]) == 0


def test_two_nodes_do_not_count_together() -> None:
    one, other = Metrics(), Metrics()

    one.refusals["overloaded"] += 1
    one.turn_seconds.observe(0.1)

    assert not other.refusals
    assert sum(other.turn_seconds.counts) == 0


def test_names_follow_the_rules_of_prometheus() -> None:
    for name, definition in DEFINITIONS.items():
        assert re.fullmatch(r"rewind_[a-z_]+", name)
        assert name.endswith("_total") == (definition.kind == "counter")
        assert name.endswith("_seconds") or definition.kind != "histogram"
        assert definition.help.endswith(".")
