"""The DCB recorder: what the library's own cases leave out, compared with its in-memory recorder."""

from random import Random
from uuid import uuid4

import pytest
from eventsourcing.dcb.api import DCBAppendCondition, DCBEvent, DCBQuery, DCBQueryItem
from eventsourcing.dcb.application import DCBApplication
from eventsourcing.dcb.popo import InMemoryDCBRecorder
from eventsourcing.persistence import DataError, IntegrityError, ProgrammingError

from rewind import ANY

EVENT = DCBEvent("T", b"{}", ["a"])


@pytest.fixture
def recorder(url):
    env = {
        "PERSISTENCE_MODULE": "rewind.eventsourcing.dcb",
        "REWIND_SERVERS": url,
        "REWIND_CONTEXT_PREFIX": uuid4().hex,
    }
    with DCBApplication(env) as application:
        yield application.recorder


def random_calls(recorder):
    random, newest = Random(1), 0

    def some(names):
        return random.sample(names, random.randint(0, 2))

    for _ in range(150):
        query = DCBQuery([DCBQueryItem(some("TUV"), some("abcd")) for _ in range(random.randint(0, 2))])
        after = random.choice([None, 0, newest, random.randint(0, newest)])
        response = recorder.read(query, after=after, limit=random.choice([None, None, 0, 1, 5]))
        yield list(response), response.head
        events = [DCBEvent(random.choice("TUV"), random.randbytes(2), some("abcd")) for _ in range(2)]
        try:
            yield (newest := recorder.append(events, random.choice([None, DCBAppendCondition(query, after)])))
        except IntegrityError:
            yield "conflict"


@pytest.mark.slow
def test_random_calls_have_the_results_of_the_librarys_own_recorder(recorder):
    assert list(random_calls(recorder)) == list(random_calls(InMemoryDCBRecorder()))


def test_the_head_of_an_unfinished_read_hides_no_unread_event(recorder):
    recorder.append([EVENT] * 3)
    response = recorder.read()

    heads = [response.head, *(response.head for _ in response)]

    assert heads == [None, 1, 2, 3]


def test_erased_events_and_tombstones_are_skipped_without_shortening_a_page(recorder):
    recorder.append([EVENT] * 4)
    with recorder.datastore as store:
        store.erase("dcb", [1, 2, 3], ANY)
    recorder.append([EVENT] * 2)

    page = recorder.read(limit=2)

    assert ([each.position for each in page], page.head) == ([4, 6], 6)
    assert [each.position for each in recorder.read(limit=9)] == [4, 6, 7]
    with recorder.subscribe() as subscription:
        assert [next(subscription).position for _ in range(3)] == [4, 6, 7]


def test_bad_input_raises_the_librarys_errors(recorder):
    with pytest.raises(ProgrammingError):
        recorder.append([])
    with pytest.raises(ProgrammingError):
        recorder.append([DCBEvent("T", b"", "one tag")])
    with pytest.raises(DataError):
        recorder.read(DCBQuery([DCBQueryItem(tags=[str(number)]) for number in range(65)]))
