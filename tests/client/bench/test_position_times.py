"""When events were acknowledged in one process and delivered in another."""

import pytest

from rewind.bench.position_times import PositionTimes, decoded, delays


def test_position_times_survive_serialization() -> None:
    position_times = PositionTimes()
    position_times.add(1, 7)
    position_times.add(2, 7)
    position_times.add(1, 8)

    seen = decoded(position_times.encoded())

    assert list(seen) == [(1, 7), (1, 8), (2, 7)]
    assert seen[1, 7] <= seen[2, 7] <= seen[1, 8]


def test_delivery_is_timed_from_the_acknowledgement_of_the_same_event() -> None:
    acknowledged = {(1, 1): 10.0, (1, 2): 11.0, (2, 1): 12.0}
    delivered = {(2, 1): 12.5, (1, 2): 10.9, (1, 1): 10.001, (3, 1): 0.0}

    latencies, early, missing = delays(acknowledged, delivered)

    histogram = latencies.histogram()
    assert (histogram.count, early, missing) == (3, 1, 0)
    assert histogram.quantile_ms(100) == pytest.approx(500, rel=0.002)
    assert histogram.quantile_ms(60) == pytest.approx(1, rel=0.002)


def test_undelivered_events_are_counted_and_not_timed() -> None:
    latencies, early, missing = delays({(1, 1): 10.0, (1, 2): 10.0}, {(1, 1): 10.1})

    assert (latencies.histogram().count, early, missing) == (1, 0, 1)
