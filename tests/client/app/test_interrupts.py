"""A signal handler's exception, like Celery's soft time limit, reaches the caller and changes no later result."""

import gc
import inspect
import signal
import sys
import threading
import weakref
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock

import pydantic
import pytest
from app_examples.domain import CODEC, LOG, Added, add, append, commands_on, logged, record, stored

import rewind
from rewind import Match, NewEvent
from rewind.app import Codec, Commands, Memory, Projection, Reactor, sqlite
from rewind_cluster.util.interruptible import InterruptibleFuture

# Python drops an exception in the callback of a weak reference, such as those of `weakref`'s dictionaries.
PLACES = str(Path(rewind.app.__file__).parent), weakref.__file__, __file__
NUMBERS = count()

pytestmark = pytest.mark.filterwarnings(
    "ignore:coroutine .* was never awaited",
    "ignore::ResourceWarning",
    "ignore::pytest.PytestUnraisableExceptionWarning",
)


class TimeLimitError(TimeoutError):
    pass


@pytest.fixture(autouse=True)
def time_limit():
    def expire(*_):
        raise TimeLimitError

    former = signal.signal(signal.SIGUSR1, expire)
    yield
    signal.signal(signal.SIGUSR1, former)
    gc.collect()  # while the warnings about what an interrupt has left behind are ignored


def expire(*_):
    signal.raise_signal(signal.SIGUSR1)


def points_of(call, signal_at=None):
    """Return the points of a call at which Python would run a signal's handler, and send the signal at one of them."""
    points = []

    def profile(frame, event, _):
        # A generator is also called when it is collected, and Python ignores an exception there.
        is_resumable = frame.f_code.co_flags & (
            inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
        )
        is_point = event == "c_return" or (event == "call" and not is_resumable)
        if is_point and frame.f_code.co_filename.startswith(PLACES) and frame.f_code is not points_of.__code__:
            points.append(f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}")
            if len(points) == signal_at:
                expire()

    sys.setprofile(profile)
    try:
        call()
    finally:
        sys.setprofile(None)
    return points


class Paid(pydantic.BaseModel):
    customer: int
    name: str | None = None

    @pydantic.field_validator("name")
    @classmethod
    def read(cls, name):
        return name


@dataclass
class Total:
    count: int = 0

    def __reduce__(self):
        return Total, (self.count,)


def payments(store):
    """Return the parts of an application that skips whatever it cannot read, with two good events and a bad one."""
    personal = {Paid: {"name": "customer"}}
    codec = Codec(Paid, tags={"customer": "customer"}, personal=personal, repair={Paid: lambda _: None})
    commands = Commands(store, codec, Total, lambda total, _: Total(total.count + 1))
    stream, paid = f"{{{next(NUMBERS)}}}", Paid(customer=7, name="Ada")
    token = store.append(stream, [codec.encode(paid), NewEvent("Paid", b"[]"), codec.encode(paid)]).token
    return SimpleNamespace(codec=codec, commands=commands, stream=stream, token=token, decide=lambda _: [paid])


def executing(store, _, *, query=()):
    app = payments(store)

    def execute():
        method = app.commands.execute_query if query else app.commands.execute
        return method(*query, app.stream, app.decide, id="once", **{"prefix": app.stream} if query else {})

    return execute, lambda: (execute().state, app.commands.load(app.stream).version) == (Total(3), 4)


def querying(store, _):
    return executing(store, _, query=[Match(types=["Paid"])])


def checking(store, _):
    app = payments(store)

    def check():
        return app.codec.check(store.read(app.stream))

    return check, lambda: (report := check()) and report.repaired[0].count == 1


def forgetting(store, _):
    app = payments(store)

    def forget():
        return app.commands.forget("customer:7", prefix=app.stream, dry_run=True)

    store.erase(app.stream, [2])
    store.truncate_stream(app.stream, 3)
    return forget, lambda: forget()[app.stream].matched == {"name": 1}


def projecting(store, folder):
    app = payments(store)
    database = sqlite(folder / f"{app.stream}.db", LOG)
    view = Projection(store, "p", app.codec, database, record, prefix=app.stream, after_commit=lambda _: None)
    return view.catch_up, lambda: view.catch_up() or logged(database) == [(app.stream, 1), (app.stream, 3)]


def waiting(store, folder, *, in_memory=False):
    app = payments(store)
    database = Memory(list) if in_memory else sqlite(folder / "waiting.db")
    view = Projection(store, app.stream, app.codec, database, lambda *_: None, prefix=app.stream)
    view.catch_up()

    def wait():
        view.wait_for(app.token)
        return not view.lag()

    return wait, wait


def waiting_in_memory(store, folder):
    return waiting(store, folder, in_memory=True)


@pytest.mark.slow
@pytest.mark.parametrize("prepare", [executing, querying, checking, forgetting, projecting, waiting, waiting_in_memory])
def test_an_interrupt_at_any_point_reaches_the_caller_and_the_next_call_is_right(store, tmp_path, prepare):
    prepare(store, tmp_path)[0]()  # The first call has more points, because it fills caches.
    points = points_of(prepare(store, tmp_path)[0])
    numbers = {place: number for number, place in Random(1).sample([*enumerate(points, 1)], len(points))}

    for number in numbers.values():  # one for each line
        call, is_right = prepare(store, tmp_path)
        try:
            passed = points_of(call, number)
        except TimeLimitError:
            pass
        else:
            assert len(passed) < number, f"swallowed at {passed[number - 1]}"
        gc.collect(1)

        assert is_right(), points[number - 1]


def test_an_error_that_does_not_come_again_is_not_blamed_on_the_event(store):
    read = Mock(side_effect=[MemoryError, *[Added(1)] * 3])
    codec = Codec(Added, old={"Old": read}, repair={"Old": lambda _: None})
    store.append("s", NewEvent("Old", b"{}"))
    [event] = store.read("s")

    with pytest.raises(MemoryError):
        codec.decode(event)

    assert codec.decode(event) == Added(1)


def test_an_interrupt_that_pydantic_hides_is_neither_blamed_on_a_field_nor_ignored(store):
    class Written(Paid):
        @pydantic.field_serializer("name")
        def write(self, name):
            return expire() if next(calls) in (0, 4) else name

    calls, codec = count(), Codec(Written)

    with pytest.raises(ValueError, match="TimeLimitError"):
        codec.encode(Written(customer=7))
    store.append("s", codec.encode(Written(customer=7)))
    with pytest.raises(ValueError, match="TimeLimitError"):
        codec.decode(next(store.read("s")))


def test_an_interrupted_decision_is_not_repeated_on_a_newer_state(store):
    commands = commands_on(store)
    commands.execute("s", add(1))

    with pytest.raises(TimeLimitError):
        commands.execute("s", lambda state: [] if len(state) > 1 else append(store, "s", 2) and expire())


def test_an_interrupt_ends_run_and_spoils_a_memory_without_being_raised_again(store, tmp_path):
    append(store, "s", 1)
    database, memory = sqlite(tmp_path / "view.db", LOG), Memory(list)

    for begin in database, memory:
        view = Projection(store, "p", CODEC, begin, expire)
        with pytest.raises(TimeLimitError):
            view.run()
        assert view.error is None

    Projection(store, "p", CODEC, database, record).catch_up()
    assert logged(database) == stored(store)
    with pytest.raises(rewind.InvalidArgument, match="interrupted in a batch: rebuild"), memory():
        pass


def test_a_time_limit_that_a_handler_or_hook_has_set_for_itself_is_its_own_failure(store, tmp_path, caplog):
    def exceed_own_limit():
        former = signal.signal(signal.SIGUSR2, signal.getsignal(signal.SIGUSR1))
        try:
            signal.raise_signal(signal.SIGUSR2)
        finally:
            signal.signal(signal.SIGUSR2, former)

    def apply(*arguments):
        return record(*arguments) if next(calls) else exceed_own_limit()

    def after_commit(_):
        view.stop()
        exceed_own_limit()

    append(store, "s", 1)
    calls, database = count(), sqlite(tmp_path / "view.db", LOG)
    view = Projection(store, "p", CODEC, database, apply, after_commit=after_commit)

    view.run()

    assert logged(database) == stored(store)
    assert "after_commit of projection 'p' has failed" in caplog.text


def test_an_interrupted_reaction_uses_no_attempt(store):
    append(store, "s", 1)

    with pytest.raises(TimeLimitError):
        Reactor(commands_on(store), "r", CODEC, expire, after=None, max_attempts=1).catch_up()

    assert (store.group_status("r").lag, store.group_status("r").parked) == (1, 0)


def test_a_wait_for_a_future_does_not_take_an_interrupt_for_its_own_timeout():
    sender = threading.Timer(0.05, signal.pthread_kill, [threading.get_ident(), signal.SIGUSR1])

    with pytest.raises(TimeLimitError):  # noqa: PT012 - the signal may come before the wait
        sender.start()
        InterruptibleFuture().completes_within(60)

    sender.join()
