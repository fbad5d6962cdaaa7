"""Members whose application has a pool, in simulated time: suspects stay alone, and replays take turns."""

from client_lab.groups import add, positions

from rewind.core.groups.failures import Blame

SECOND_US = 1_000_000


def pooled(worker):
    worker.deliveries.is_pooled = True
    return worker


def take_for_seconds(lab, worker):
    taken = []
    for _ in range(30):
        lab.advance(SECOND_US // 10)
        taken += worker.take()
    return taken


def after_a_crash(lab, make_worker):
    """Return a pool's member for four events, of which the second is a suspect."""
    add(lab, *"abcd")
    crashing = make_worker(lab)
    lab.settle()
    _, second = crashing.take(2)
    second._held.claim.fail(second._held, "a crash", Blame.CERTAIN, lab.now_us)
    crashing.leave()
    return pooled(make_worker(lab))


def test_a_suspect_and_the_events_after_it_each_wait_five_seconds_for_a_call_that_hangs(one, make_worker):
    worker, tenths = after_a_crash(one, make_worker), {}

    for tenth in range(150):
        one.advance(SECOND_US // 10)
        tenths |= dict.fromkeys(positions(worker.take()), tenth)

    waits = tenths[2] - tenths[1], tenths[3] - tenths[2], tenths[4] - tenths[2]
    assert all(50 <= each <= 52 for each in waits), waits  # Each delivery takes up to two steps.


def test_a_suspect_waits_for_the_events_in_flight_and_stays_alone(one, make_worker):
    worker, rounds = after_a_crash(one, make_worker), []

    for _ in range(3):
        rounds.append(take_for_seconds(one, worker))
        for delivery in rounds[-1]:
            delivery.ack()

    assert [*map(positions, rounds)] == [[1], [2], [3, 4]]


def replaying(lab, worker):
    """Replay three parked events, and add two new ones."""
    add(lab, *"abc")
    for delivery in take_for_seconds(lab, worker):
        delivery.park("later")
    lab.advance(SECOND_US)
    for parked in lab.cluster.groups.group("mailer", 1).parked.values():
        parked.replaying = True
    lab.advance(2 * SECOND_US)
    add(lab, *"de")
    lab.advance(SECOND_US)
    return worker


def test_replays_come_one_at_a_time_and_new_events_beside_them(one, make_worker):
    worker = replaying(one, pooled(make_worker(one)))

    first = take_for_seconds(one, worker)
    first[0].ack()

    assert (positions(first), positions(take_for_seconds(one, worker))) == ([1, 4, 5], [2])


def test_a_replay_that_hangs_holds_the_next_one_back_only_for_five_seconds(one, make_worker):
    worker = replaying(one, pooled(make_worker(one)))

    rounds = [positions(take_for_seconds(one, worker)) for _ in range(4)]

    assert rounds == [[1, 4, 5], [2], [], [3]]


def test_in_a_pool_of_one_replays_and_new_events_take_turns(one, make_worker):
    worker = replaying(one, pooled(make_worker(one)))

    assert positions(worker.work_for(SECOND_US)) == [1, 4, 2, 5, 3]


def test_the_replay_that_was_charged_for_a_crash_comes_alone(one, make_worker):
    replaying(one, make_worker(one)).leave()
    worker, rounds = pooled(make_worker(one)), []
    one.advance(3 * SECOND_US)

    while taken := take_for_seconds(one, worker):
        rounds.append(positions(taken))
        for delivery in taken:
            delivery.ack()

    assert [1] in rounds
