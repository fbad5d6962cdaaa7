"""The node's metrics in Prometheus format, from the last snapshot that the admin process has received.

A *snapshot* here is the node's periodic message to that process, with its readiness, status and metrics.
"""

from collections.abc import Callable, Iterator
from itertools import accumulate
from typing import Any

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from rewind_node.base.metrics import DEFINITIONS, PREFIX, Definition, with_contexts

SNAPSHOT_AGE_MAX_S = 5.0  # The loop publishes about once a second. After this long it counts as hung.


class SnapshotCollector(Collector):
    """A Prometheus collector. `read` returns the last snapshot (None before the first) and its age in seconds."""

    def __init__(self, read: Callable[[], tuple[dict[str, Any] | None, float]]) -> None:
        self._read = read

    def describe(self) -> list[Metric]:
        """Return no metrics, so that registering this collector does not call `collect`."""
        return []

    def collect(self) -> Iterator[Metric]:
        """Yield the snapshot's age and all its metrics."""
        snapshot, age_s = self._read()
        if snapshot is not None and "standby" in snapshot:  # The metrics below would fire a node's critical alerts.
            for name, value in snapshot["metrics"]["gauges"].items():
                yield _numbers(GaugeMetricFamily, _definition("gauge", name), value)
            return
        age = "Seconds since the node's loop reported; below two while the loop runs."
        yield GaugeMetricFamily(PREFIX + "snapshot_age_seconds", age, age_s)
        if snapshot is None:
            return
        is_alive = age_s <= SNAPSHOT_AGE_MAX_S
        ready = "1 while the node is ready, as /readyz says."
        yield GaugeMetricFamily(PREFIX + "ready", ready, float(is_alive and bool(snapshot["ready"])))
        attention = "Lines of `rewind status` that need attention, as this node sees it; 0 while any node may stop."
        yield GaugeMetricFamily(PREFIX + "attention_lines", attention, len(snapshot["status"].get("attention", ())))
        metrics = with_contexts(snapshot["metrics"], snapshot.get("contexts"))
        for name, value in metrics["counters"].items():
            yield _numbers(CounterMetricFamily, _definition("counter", name), value)
        for name, value in metrics["gauges"].items():
            if is_alive or name != PREFIX + "health":
                yield _numbers(GaugeMetricFamily, _definition("gauge", name), value)
        for name, value in metrics["histograms"].items():
            yield _histogram(_definition("histogram", name), value)


def _definition(kind: str, name: str) -> Definition:
    # During an in-place upgrade, this process may be of another version than the node, and know fewer metrics.
    return DEFINITIONS.get(name, Definition(kind, name, ""))


def _numbers(
    family: type[CounterMetricFamily | GaugeMetricFamily], definition: Definition, value: float | list[Any]
) -> Metric:
    # A metric with labels is a list of (labels, number) pairs.
    if not isinstance(value, list):
        return family(definition.name, definition.help, value)
    label_names = sorted({key for labels, _ in value for key in labels} or {definition.label})
    metric = family(definition.name, definition.help, labels=label_names)
    for labels, number in value:
        metric.add_metric([str(labels.get(key, "")) for key in label_names], number)
    return metric


def _histogram(definition: Definition, value: dict[str, Any]) -> Metric:
    bounds = [*map(str, value["buckets"]), "+Inf"]
    buckets = list(zip(bounds, accumulate(value["counts"]), strict=True))
    return HistogramMetricFamily(definition.name, definition.help, buckets, value["sum"])
