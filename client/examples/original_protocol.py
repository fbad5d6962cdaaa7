"""A gateway that serves the protocol of the original Rewind, github.com/JensRantil/rewind, from an ordered context.

    on REP   PUBLISH, data               → PUBLISHED
             QUERY, after ID, up to ID   → ID, data, ID, data, …, END    (an empty ID sets no bound)
    on PUB   ID, the ID before, data     for each new event

An ID is the event's version, written as a UUID. So a gateway is stateless, and several can serve the same events. Like
the original, it answers one request at a time and has no authentication.

    python client/examples/original_protocol.py
"""

import argparse
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from uuid import UUID

import zmq

import rewind

CONTEXT, STREAM = "original", "events"
ANSWER_EVENTS_MAX = 100  # an answer with so many has no END: the client asks for the rest


def id_of(version: int) -> bytes:
    """Return an event's ID; an empty one stands before the first."""
    return str(UUID(int=version)).encode() if version else b""


def version_of(event_id: bytes, newest: int) -> int:
    """Return the version of the event with this ID, or raise `ValueError`."""
    if not 1 <= (version := UUID(event_id.decode()).int) <= newest:
        raise ValueError("no event has this ID")
    return version


def answer(store: rewind.Store, request: list[bytes]) -> list[bytes]:
    """Do what a request asks and return the frames of its answer."""
    match request:
        case [b"PUBLISH", data]:
            store.append(STREAM, rewind.NewEvent("Published", data))
            return [b"PUBLISHED"]
        case [b"QUERY", after_id, last_id]:
            newest = store.version(STREAM)
            after = version_of(after_id, newest) if after_id else 0
            last = version_of(last_id, newest) if last_id else newest
            count = min(max(0, last - after), ANSWER_EVENTS_MAX)
            events = store.read(STREAM, after=after, limit=count)
            frames = [frame for event in events for frame in (id_of(event.version), data_of(event))]
            return frames if count == ANSWER_EVENTS_MAX else [*frames, b"END"]
        case _:
            raise ValueError("a request is PUBLISH and data, or QUERY and two IDs")


def data_of(event: rewind.Event) -> bytes:
    """Return an event's data. A tombstone is sent empty, like an erased event, because clients check for gaps."""
    return b"" if event.is_tombstone else event.data


def broadcast(subscription: rewind.Subscription, news: zmq.Socket[bytes]) -> None:
    """Publish each new event, until the subscription is closed."""
    for event in subscription:
        news.send_multipart([id_of(event.version), id_of(event.version - 1), data_of(event)])


def serve(store: rewind.Store, requests: zmq.Socket[bytes], news: zmq.Socket[bytes]) -> None:
    """Answer requests and broadcast new events. The subscription starts first, so that no event is missed."""
    with ThreadPoolExecutor(1) as thread, store.subscribe(after=rewind.NOW, prefix=STREAM) as subscription:
        broadcasting = thread.submit(broadcast, subscription, news)
        while not broadcasting.done():
            if requests.poll(200):
                try:
                    frames = answer(store, requests.recv_multipart())
                except (ValueError, rewind.RewindError) as error:
                    frames = [f"ERROR {error}".encode("ascii", "replace")]
                requests.send_multipart(frames)
        broadcasting.result()


def main() -> None:
    """Serve until interrupted."""
    parser = argparse.ArgumentParser(description="Speak the original Rewind's protocol before a cluster.")
    parser.add_argument("--servers", default="127.0.0.1:7070", help="addresses of nodes, separated by commas")
    parser.add_argument("--query", default="tcp://127.0.0.1:8090", help="the address to accept requests on")
    parser.add_argument("--stream", default="tcp://127.0.0.1:8091", help="where new events are broadcast")
    options = parser.parse_args()

    with rewind.connect(options.servers) as store:
        store.create_context(CONTEXT, ordered=True)
    with zmq.Context() as sockets, sockets.socket(zmq.REP) as requests, sockets.socket(zmq.PUB) as news:
        requests.linger = news.linger = 0
        requests.bind(options.query)
        news.bind(options.stream)
        with rewind.connect(options.servers, context=CONTEXT) as store:
            serve(store, requests, news)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        main()
