"""The growth benchmark: its step sizes and its tables."""

from itertools import pairwise, repeat

from growth import EVENT_BYTES, GIGABYTE, Found, Step, sizes_until, tables_of


def step(held: int, nodes_us: float, one_ms: float) -> Step:
    return Step(held, 30_000.0, nodes_us, 20.0, one_ms, 2 * one_ms, 100_000_000, 4_500_000_000)


def test_each_step_has_its_row_and_the_last_is_compared_with_new_clusters() -> None:
    found = Found([step(1000, 40.0, 2.0), step(2_000_000, 50.0, 2.2)], [step(9_000_000, 9.0, 2.1)])
    found.new = [step(1000, nodes_us, 2.0) for nodes_us in (20.0, 25.0, 90.0)]

    tables = tables_of(found)

    assert tables["streams"][-1] == ["2,000,000", "30,000", "50", "20", "2.20", "4.40", "100", "4.50"]
    assert tables["sizes"][-1][:3] == ["9,000,000", "30,000", "9"]
    assert tables["end"][1][1] == "2"


def test_stores_grow_in_equal_steps_whatever_an_event_takes_of_them() -> None:
    held = [1 * GIGABYTE]
    grown = []

    for events in sizes_until(9.0, lambda: held[0]):
        grown.append(held[0] / GIGABYTE)
        held[0] += events * EVENT_BYTES * 2  # more than is expected

    assert held[0] >= 9 * GIGABYTE
    assert len(grown) <= 4
    assert all(later > before for before, later in pairwise(grown))


def test_a_store_that_is_large_enough_is_left_alone() -> None:
    assert list(sizes_until(1.0, repeat(2 * GIGABYTE).__next__)) == []
