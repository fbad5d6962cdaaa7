"""With asyncio too, bulk jobs, closing events and the deletions of expired streams neither repeat nor keep anything."""

import io
from dataclasses import astuple, dataclass
from datetime import UTC, datetime, timedelta
from xml.etree.ElementTree import iterparse

import pytest
import pytest_asyncio
from app_examples.domain import CODEC, Added, Rang, add, append, evolve, refuse

from rewind import ANY, NO_STREAM, InvalidArgument, TooLarge, connect_async
from rewind.app import AsyncCommands, AsyncEffects, AsyncProjection, Codec, Memory, Tombstone, settle_async

pytestmark = pytest.mark.asyncio


@dataclass
class Carried:
    total: int


@dataclass
class Named:
    customer: int
    name: str | None = None


@pytest_asyncio.fixture
async def own(url):
    async with connect_async(url) as connected:
        yield connected


@pytest.fixture
def expire(memory, url, store):
    def expire():
        store.set_retention(url.rpartition("/")[2], max_age=timedelta(days=1))
        memory.expire(datetime.now(UTC) + timedelta(days=2))

    return expire


async def test_a_job_over_cleared_elements_stores_each_and_its_repetition_folds_them_once(own):
    async def source():
        text = "".join(f"<n>{number}</n>" for number in range(12))
        for _, element in iterparse(io.StringIO(f"<all>{text}</all>")):  # noqa: S314 - our own text
            if element.tag == "n":
                yield "s", element, element.text
                element.clear()

    folded = []
    commands = AsyncCommands(own, CODEC, int, lambda total, event: folded.append(event) or total + event.n)

    first = await commands.execute_each(lambda _, element: [Added(int(element.text))], source())
    folded.clear()
    again = await commands.execute_each(refuse, source())

    assert [(each.events, each.state) for each in first] == [((Added(number),), None) for number in range(12)]
    assert (again, len(folded) <= 24) == (first, True)


async def test_a_job_does_not_ask_its_source_again_after_the_end(own):
    class Source:  # Like a queue with an end mark, it says only once that it has ended.
        def __aiter__(self):
            return self

        async def __anext__(self):
            if (command := queued.pop(0)) is None:
                raise StopAsyncIteration
            return command

    queued = [("s", 1, "id"), None]

    [outcome] = await AsyncCommands(own, CODEC, list, evolve).execute_each(lambda _, n: [Added(n)], Source())

    assert outcome.version == 1


async def test_an_oversized_decision_is_refused_early(own):
    folded = []
    commands = AsyncCommands(own, CODEC, int, lambda *_: folded.append(None) or 0)

    with pytest.raises(TooLarge):
        await commands.execute("s", lambda _: [Rang("a" * 900_000, datetime.now(UTC))] * 100)

    assert len(folded) < 20


async def test_an_id_outlasts_closing_events_however_old_it_is(own):
    def make():
        return AsyncCommands(own, Codec(Added | Carried), int, lambda n, each: n + astuple(each)[0], begins_at=Carried)

    first = await make().execute("s", add(1), id="a")
    for _ in range(2):
        await make().execute("s", lambda total: [Carried(total)])

    assert await make().execute("s", refuse, id="a") == first


@pytest.mark.parametrize("entry", [{}, {Carried: {"$metadata.ip": "customer"}}])
async def test_forget_refuses_a_closing_event_in_which_it_could_miss_a_field(own, entry):
    codec = Codec(Named | Carried, tags={"customer": "customer"}, personal={Named: {"name": "customer"}, **entry})

    with pytest.raises(InvalidArgument, match="the closing event Carried"):
        await AsyncCommands(own, codec, list, evolve, begins_at=Carried).forget("customer:7")


@pytest.mark.parametrize("has_effect", [False, True])
@pytest.mark.parametrize(("begins_again", "expected"), [(True, ANY), (False, ANY), (False, NO_STREAM)])
async def test_a_repeated_deletion_removes_the_copies_of_expired_events_and_no_later_ones(
    store, own, expire, has_effect, begins_again, expected
):
    async def copy(value, event, _=None):
        if isinstance(value, Tombstone):
            copies.difference_update([*filter(value.covers, copies)])
        elif event.position not in known:
            known.add(event.position)
            copies.add(event.version)

    copies, known = set(), set()
    view = AsyncProjection(own, "p", CODEC, Memory(dict), lambda _, *given: copy(*given), skip_expired=True)
    worker = AsyncEffects(own, "e", CODEC, copy, after=None, skip_expired=True) if has_effect else view
    append(store, "s", 1, 2, 3, 4)
    await settle_async(worker)
    expire()
    if begins_again:
        append(store, "s", 5)

    for _ in range(2):
        await own.delete_stream("s", expected, force=begins_again)
    await settle_async(worker)
    assert copies == set()

    commands = AsyncCommands(own, CODEC, list, evolve, partial=begins_again)
    later = await (commands.execute("s", add(6)) if begins_again else commands.start("s", [Added(6)]))
    await settle_async(worker)
    await own.reset_group("e", after=None)
    await settle_async(worker)
    assert copies == {later.version}
