"""A context that is full, with the real client on simulated time."""

import pytest
from node_cores.shared_world import SharedWorld
from simulator.short_timeouts import frequent_deletions

from rewind import NO_STREAM, StorageFull, WrongExpectedVersion


@pytest.fixture
def world():
    with frequent_deletions():
        world = SharedWorld()
        world.result(world.write(size=20_000))
        world.limit(max_bytes="10kB")
        yield world


def test_an_append_fails_at_once_and_names_the_context_and_the_limit(world):
    append = world.write()

    assert world.seconds_for(append) < 0.1
    assert (type(append.error), append.error.context, append.error.limit) == (StorageFull, "team", "max_bytes")
    assert "context 'team' has reached its limit of 10 kB; nothing was written" in str(append.error)


def test_a_refusal_ends_no_epoch_of_another_context(world):
    for _ in range(3):
        world.finish(world.write())
    requests = world.state.metrics.append_requests

    world.result(world.write(calls=world.other))

    assert world.state.metrics.append_requests == requests + 1


def test_a_deletion_and_a_mark_pass_behind_a_backlog_of_refused_appends(world):
    appends = [world.write(size=600_000) for _ in range(20)]
    exits = world.mark(1), world.delete()

    assert world.seconds_for(*appends, *exits) < 0.2
    assert {type(each.error) for each in appends} == {StorageFull}
    assert not any(each.error for each in exits)


def test_a_batch_whose_refusal_is_late_is_not_resent_as_in_doubt(world):
    first = world.write()
    world.until(lambda: world.state.metrics.contexts[world.team.origin.context].refusals, poll_us=10)
    world.run_until(world.leads(1).watch.now_us)  # The turn ends, so the refusal has left the node.
    world.leads(1).pause(300_000)

    second = world.write()
    world.finish(first)
    assert second.error is None
    world.finish(second)

    assert type(first.error) is type(second.error) is StorageFull


def test_repetitions_and_conflicts_get_their_usual_answers(world):
    event = world.event()
    world.limit(max_bytes="none")
    first = world.result(world.begun(world.team.append("new", event, NO_STREAM, None)))
    world.limit(max_bytes="10kB")

    conflict = world.begun(world.team.append("new", world.event(), NO_STREAM, None))
    repetition = world.begun(world.team.append("new", event, NO_STREAM, None))

    assert world.result(repetition) == first
    assert type(conflict.error) is WrongExpectedVersion


def test_the_retry_of_a_call_with_an_unknown_outcome_learns_its_outcome(world):
    retry = world.team.append("new", world.event(), NO_STREAM, None)
    retry.previous_attempt = object()

    assert world.result(world.begun(retry)).version == 1


def test_appends_resume_once_deleted_events_are_compacted(world):
    world.result(world.delete())

    world.until(lambda: not world.state.limiter.is_full(world.team.origin.context))

    assert world.result(world.write()).version == 4


def test_tombstones_and_marks_count_so_that_only_a_higher_limit_may_help(world):
    world.limit(max_bytes="100B")
    world.result(world.delete())
    context = world.team.origin.context
    world.until(lambda: world.state.stored_bytes.of(context) < 10_000)
    size = world.state.stored_bytes.of(context)

    world.result(world.mark(1))
    world.until(lambda: world.state.stored_bytes.of(context) > size > 100)
    world.limit(max_bytes="10kB")

    assert world.result(world.write()).version == 4


def test_a_context_stays_full_at_the_next_leader(world):
    world.leads(1).crash(notice=True, torn=False)
    world.until(lambda: world.leader(1))

    world.finish(append := world.write())

    assert type(append.error) is StorageFull
