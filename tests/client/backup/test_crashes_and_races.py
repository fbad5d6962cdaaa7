"""Crashes and concurrent runs: a reported recovery point stays restorable until a later one is."""

from itertools import count

import pytest
from long_runs import scaled

from rewind.backup.history import RolledBackError
from rewind_cluster.backups.errors import BackupError
from rewind_cluster.backups.keys import BackupKey

SEEDS = scaled(10)
STEPS = 4000
YEAR_US = 365 * 86_400 * 1_000_000
KEYS = [BackupKey.of("ab" * 32), BackupKey.of("cd" * 32)]


def assert_newest_is_covered(model):
    newest_us = max((point.until_us for point in model.reported), default=0)
    assert newest_us <= max((chain.until_us or 0 for chain in model.chains), default=0), "a reported point is lost"


@pytest.mark.parametrize("late_writes", [False, True], ids=["lost writes", "late writes"])
@pytest.mark.parametrize("kind", ["first", "increment", "full and pruning"])
def test_a_crash_at_any_step_loses_nothing_and_the_next_run_succeeds(make_model, kind, late_writes):
    for crash_at in count():
        model = make_model()
        if kind != "first":
            model.run()
            model.logs.append(count=3)
        process = model.process(keep_us=0).start(full=kind != "increment")
        if not all(process.step() for _ in range(crash_at)):
            break
        while late_writes and process.operations:
            process.carry_out(0)

        assert not any(chain.holes for chain in model.chains)
        for point in model.reported:
            model.assert_restorable(point.until_us)
        point = model.run(keep_us=0).point

        model.assert_restorable(point.until_us)
        assert [verdict.problems for verdict in model.verify()] == [[]]
    assert crash_at > 20


class Race:
    """Three processes that back up, pause and crash at random, beside appends and verifications."""

    def __init__(self, model):
        self.model, self.random = model, model.random
        self.keep_us = self.random.choice([0, 0, 500])
        self.processes = [self._start() for _ in range(3)]
        self.paces = [1, 1, 1]
        self.running = set()
        self.checked = 0
        model.repository.between_pages = lambda: [self.step() for _ in range(self.random.choice([0, 0, 0, 20]))]
        model.repository.after_change = lambda: assert_newest_is_covered(model)

    def _start(self):
        pick = self.random.choice
        if pick(range(10)) == 0:
            return self.model.start_verify(keys=KEYS)
        ahead_us, keys = pick([0, 0, 0, YEAR_US, -YEAR_US]), KEYS[:: pick([1] * 7 + [-1])]
        process = self.model.process(ahead_us, keys=keys, keep_us=self.keep_us, full_every_us=pick([600, YEAR_US]))
        return process.start(full=pick(range(5)) == 0)

    def step(self):
        place = self.random.choices(range(3), self.paces)[0]
        if place in self.running:
            return
        self.running.add(place)
        process = self.processes[place]
        try:
            has_ended = not process.step()
        except BackupError as error:
            assert not isinstance(error, RolledBackError), "a race looked like a rollback"  # noqa: PT017 - rare
            has_ended = True
        if self.random.random() < 0.002 or (has_ended and (process.backup is None or self.random.random() < 0.5)):
            self.processes[place] = self._start()
        elif has_ended:
            process.start()
        self.running.remove(place)

    def run(self):
        model, logs = self.model, self.model.logs
        for number in range(STEPS):
            if number % 100 == 0:
                self.paces = [self.random.choice([0.001, 0.3, 1]) for _ in range(3)]
                logs.ahead_us[self.random.randrange(3)] = self.random.choice([0, 300, -300])
            if self.random.random() < 0.005:
                logs.append(self.random.randrange(3))
            self.step()
            if self.checked < len(model.reported):
                self.checked = len(model.reported)
                model.assert_restorable(max(point.until_us for point in model.reported), KEYS)
        for chain in model.chains:
            for time_us in {chain.first_point_us, chain.until_us} - {None}:
                model.assert_restorable(time_us, KEYS)


@pytest.mark.slow
def test_concurrent_runs_with_pruning_never_lose_a_reported_recovery_point(make_model):
    points = []
    for seed in range(SEEDS):
        model = make_model(seed)
        Race(model).run()
        points += model.reported

    assert len(points) > 5 * SEEDS
    assert sum(bool(point.pruned) for point in points) > SEEDS // 2


@pytest.mark.slow
def test_a_run_that_pauses_while_a_chain_with_an_earlier_point_is_completed_keeps_its_own(make_model):
    for pause_at in count():
        model = make_model()
        old_us = model.run().point.until_us
        full = model.process().start(full=True)
        full.run_until(lambda model=model, old_us=old_us: model.chains[0].until_us > old_us)
        unfinished = {name.path: model.repository.files.pop(name.path) for name in model.chains[1].sizes}
        paused = model.process(keep_us=0).start()
        if not all(paused.step() for _ in range(pause_at)):
            break
        model.repository.files |= unfinished  # These writes were delayed, so the paused run did not resume that chain.
        full.run_until(lambda model=model: model.chains[-1].until_us)

        paused.finish()

        model.assert_restorable(paused.point.until_us)
    assert pause_at > 10


@pytest.mark.slow
@pytest.mark.parametrize("repeating", [False, True])
def test_a_run_that_pauses_while_its_chain_is_pruned_reports_a_point_of_the_new_chain(make_model, repeating):
    for pause_at in count():
        model = make_model()
        earlier = model.run(keep_us=0)
        paused = (earlier if repeating else model.process(keep_us=0)).start()
        if not all(paused.step() for _ in range(pause_at)):
            break
        model.run(full=True, keep_us=0)
        model.logs.append()

        paused.finish()

        model.assert_restorable(paused.point.until_us)
    assert pause_at >= 10
