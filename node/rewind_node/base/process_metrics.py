"""The metrics of a node's own process, for a support bundle. For `/metrics` the admin process reads the same."""

from contextlib import suppress


def process_metrics() -> dict[str, dict[str, float]]:
    """Return the counters and the gauges `rewind_process_*`, or none if the process is out of descriptors."""
    found: dict[str, dict[str, float]] = {"counters": {}, "gauges": {}}
    with suppress(OSError):
        from prometheus_client import ProcessCollector  # noqa: PLC0415 - most nodes never need it, and start sooner

        for family in ProcessCollector(namespace="rewind", registry=None).collect():
            found[f"{family.type}s"] |= {sample.name: sample.value for sample in family.samples}
    return found
