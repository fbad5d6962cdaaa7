"""`rewind group push`: a member of a consumer group that posts each event to a service.

Only a failure that the event itself has caused counts as an attempt, because otherwise an outage would *park*
(dead-letter) every event. When a service crashes, all requests in flight break off, and nothing says which of them was
the cause. So each of those events becomes a *suspect*, and is sent again while no other is in flight.
"""

import logging
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http import HTTPStatus

from rewind.blocking.group import Delivery, Group
from rewind.gateway.event_json import event_json
from rewind.gateway.service import Answer, Failure, Service, ServiceConnection

# These statuses count as a failed attempt of the event. 422 parks it at once, and any other error is an outage.
FAILED_STATUSES = (HTTPStatus.BAD_REQUEST, HTTPStatus.REQUEST_ENTITY_TOO_LARGE, HTTPStatus.INTERNAL_SERVER_ERROR)
POLL_S = 0.2  # Threads notice within this time that they are to stop.
PAUSE_MIN_S, PAUSE_MAX_S = 0.1, 1.0  # The pause before an event is sent again doubles between these.
RETRY_AFTER_MAX_S = 60
DYING_S = 0.2  # A process that crashes still accepts connections for a moment.
WARN_AGAIN_S = 60.0

logger = logging.getLogger("rewind.push")


@dataclass(frozen=True, slots=True)
class PushOptions:
    """The options of the command, and the times that tests shorten."""

    max_attempts: int
    at_once: int
    base64: bool
    retry_after_s: float = 1.0  # The delay after the first failed attempt. It doubles with each further one.
    silence_s: float = 30.0  # A request counts as broken off if the service sends nothing for this long.
    outage_s: float = 10.0  # After this long the member warns, and leaves the group if nobody listens.


def push(join: Callable[[], Group], service: Service, options: PushOptions, stopping: threading.Event) -> None:
    """Post a group's events until `stopping` is set. Raises the error that ends the membership, if one does."""
    while not stopping.is_set():
        group = join()
        try:
            _Member(group, service, options).run(stopping)
        finally:
            group.close()
        if stopping.is_set():
            return
        logger.warning("left the group until the service listens again, so that other members get its events")
        with closing(ServiceConnection(service, options.silence_s)) as connection:
            while connection.connect() is not None:
                if stopping.wait(PAUSE_MAX_S):
                    return
        logger.info("the service listens again; joining the group")


class _Turns:
    """A readers-writer lock that prefers writers: requests run together, and that of a suspect runs alone."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._in_flight = 0
        self._has_suspect = False

    @contextmanager
    def turn(self, *, alone: bool) -> Iterator[None]:
        with self._changed:
            self._changed.wait_for(lambda: not self._has_suspect)
            if alone:
                self._has_suspect = True
                self._changed.wait_for(lambda: not self._in_flight)
            self._in_flight += 1
        try:
            yield
        finally:
            with self._changed:
                self._in_flight -= 1
                if alone:
                    self._has_suspect = False
                self._changed.notify_all()


class _Member:
    """One membership in the group, with a thread for each request that may be in flight."""

    def __init__(self, group: Group, service: Service, options: PushOptions) -> None:
        self._group = group
        self._service = service
        self._options = options
        self._turns = _Turns()
        self._leaving = threading.Event()
        self._error: Exception | None = None
        self._suspects: set[tuple[int, int]] = set()  # Each is an event's (partition, position).
        self._unreachable_since_s: float | None = None
        self._warn_s = 0.0

    def run(self, stopping: threading.Event) -> None:
        """Post events until `stopping` is set or the service is gone. Then wait for the requests in flight."""
        threads = [threading.Thread(target=self._work, daemon=True) for _ in range(self._options.at_once)]
        for thread in threads:
            thread.start()
        while not self._leaving.is_set() and not stopping.wait(POLL_S):
            pass
        self._leaving.set()
        deadline_s = time.monotonic() + self._options.silence_s
        for thread in threads:
            thread.join(max(0.0, deadline_s - time.monotonic()))
        if self._error is not None:
            raise self._error

    def _work(self) -> None:
        try:
            with closing(ServiceConnection(self._service, self._options.silence_s)) as connection:
                while not self._leaving.is_set():
                    for delivery in self._group.poll(1, POLL_S):
                        self._deliver(connection, delivery)
        except Exception as error:  # noqa: BLE001 - `run` raises it in the main thread.
            self._error = self._error or error
            self._leaving.set()

    def _deliver(self, connection: ServiceConnection, delivery: Delivery) -> None:
        """Post an event until it is accepted or rejected.

        If the member leaves or loses the partition first, the event stays unsettled, and the next owner gets it.
        """
        event = delivery.event
        body, place = event_json(event, base64=self._options.base64), (event.partition, event.position)
        began_s, pause_s = time.monotonic(), PAUSE_MIN_S
        while True:
            is_alone = place in self._suspects
            with self._turns.turn(alone=is_alone):
                if self._leaving.is_set() or event.partition not in self._group.partitions:
                    self._suspects.discard(place)
                    return
                answer = self._post(connection, body, delivery.attempt, is_alone=is_alone)
            if answer.status is Failure.BROKE_OFF:
                self._suspects.add(place)
            elif isinstance(answer.status, int):
                self._suspects.discard(place)
            if self._settle(delivery, answer, is_alone=is_alone):
                return
            self._warn_if_late(answer, began_s)
            self._leaving.wait(pause_s)
            pause_s = min(2 * pause_s, PAUSE_MAX_S)

    def _post(self, connection: ServiceConnection, body: bytes, attempt: int, *, is_alone: bool) -> Answer:
        """Post an event once. Begin to leave the group if the service has not listened for `outage_s`."""
        if is_alone:
            connection.close()  # A connection from before the crash would break too, through no fault of this event.
        answer = connection.post(body, attempt)
        if answer.status is Failure.BROKE_OFF:
            time.sleep(DYING_S)  # The turn is kept meanwhile, so that no suspect is sent to the dying process.
        if answer.status is not Failure.NOT_LISTENING:
            self._unreachable_since_s = None
        elif (since_s := self._unreachable_since_s) is None:
            self._unreachable_since_s = time.monotonic()
        elif time.monotonic() - since_s >= self._options.outage_s:
            self._leaving.set()
        return answer

    def _settle(self, delivery: Delivery, answer: Answer, *, is_alone: bool) -> bool:
        """Acknowledge, park or nack a delivery. Return False instead if the failure may not be the event's fault.

        A request that broke off is blamed on its event only if no other was in flight (`is_alone`).
        """
        status = answer.status
        if isinstance(status, int) and HTTPStatus.OK <= status < HTTPStatus.MULTIPLE_CHOICES:
            delivery.ack()
        elif status == HTTPStatus.UNPROCESSABLE_ENTITY:
            self._park(delivery, answer.text or str(answer))
        elif status not in FAILED_STATUSES and not (status is Failure.BROKE_OFF and is_alone):
            return False
        elif delivery.attempt >= self._options.max_attempts:
            self._park(delivery, str(answer))  # A `nack` would park it too, but without this reason.
        else:
            delivery.nack(min(self._options.retry_after_s * 2 ** min(delivery.attempt - 1, 30), RETRY_AFTER_MAX_S))
        return True

    def _park(self, delivery: Delivery, reason: str) -> None:
        event = delivery.event
        self._suspects.discard((event.partition, event.position))
        if delivery.park(reason):
            logger.warning("parked version %d of stream %r: %.200s", event.version, event.stream, reason)

    def _warn_if_late(self, answer: Answer, began_s: float) -> None:
        now_s = time.monotonic()
        if now_s - began_s >= self._options.outage_s and now_s >= self._warn_s:
            self._warn_s = now_s + WARN_AGAIN_S
            logger.warning("an event has waited for %.0f s, and is still being sent: %.300s", now_s - began_s, answer)
