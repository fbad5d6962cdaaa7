"""`rewind group push`: a member of a consumer group that posts each event to a service.

Only a failure that the event itself has caused counts as an attempt, because otherwise an outage would *park*
(dead-letter) every event. After any other failure the event is *postponed*: it goes back to the group with a delay, and
no attempt is counted. So a waiting event takes no thread, the group's status shows it, and push keeps no copy of it.

- In an outage, an event is sent again within a second, or up to a minute if thousands wait. After 10 s, stderr says so.
- While the service does not listen, push leaves the group after 10 s, so that other instances get its events.
- HTTP/1.1 cannot tell a late second answer from that of the next event, so push could acknowledge a failed event.
- Only one of several overlapping timeouts counts as an attempt, because the whole service may hang.
- After a crash, an event is sent alone, which pauses the others for two seconds at most. If other requests break off
  with it once more, its next try pauses them until it has ended.
- `Retry-After` is in seconds or a date. If `--at-once` streams in a row get it, push tries only one other event a
  second, until that time is over or one is accepted.
- `REWIND_PUSH_AUTHORIZATION` is sent without any quotes around it or the header's name before it.
"""

import logging
import random
import threading
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from http import HTTPStatus

from rewind.blocking.group import Delivery, Group, postpone
from rewind.events import Event
from rewind.gateway.admission import Admission, Isolation, Slot
from rewind.gateway.event_json import event_json
from rewind.gateway.service import Answer, Failure, Service, ServiceConnection
from rewind_cluster.util.interruptible import wait_for_event

# These statuses count as a failed attempt of the event. 422 parks it at once, and any other error postpones it.
FAILED_STATUSES = (HTTPStatus.BAD_REQUEST, HTTPStatus.REQUEST_ENTITY_TOO_LARGE, HTTPStatus.INTERNAL_SERVER_ERROR)
# After these statuses a thread pauses, so that a service which is overloaded or down is not flooded with other events.
OVERLOAD_STATUSES = (
    HTTPStatus.TOO_MANY_REQUESTS,
    HTTPStatus.BAD_GATEWAY,
    HTTPStatus.SERVICE_UNAVAILABLE,
    HTTPStatus.GATEWAY_TIMEOUT,
)
POLL_S = 0.2  # Threads notice within this time that they are to stop.
PAUSE_MIN_S, PAUSE_MAX_S = 0.1, 1.0  # The pause before an event is sent again doubles between these.
RETRIES_PER_SLOT = 4  # If many events wait, their pauses grow so that each slot has this many retries a second.
DELAY_MAX_S = 60  # Only `Retry-After` makes an event wait longer.
FORGET_S = 60.0  # An event that is overdue by this long has probably gone to another member, or was deleted.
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
    silence_s: float = 30.0  # A request times out if neither an answer nor an interim answer comes for this long.
    outage_s: float = 10.0  # After this long the member warns, and leaves the group if nobody listens.
    slow_s: float = 1.0  # A request that takes this long is slow, see `rewind.gateway.admission`.
    spare: int = 0  # This many requests beyond `at_once` are allowed while all others are slow.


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
                if wait_for_event(stopping, PAUSE_MAX_S):
                    return
        logger.info("the service listens again; joining the group")


@dataclass(slots=True)
class _Retry:
    """The history of an event that is not settled."""

    began_s: float
    due_s: float = 0.0
    postponements: int = 0
    isolation: Isolation = Isolation.NONE
    has_timed_out: bool = False
    was_rate_limited: bool = False


class _Member:
    """One membership in the group, with a thread for each request that may be in flight."""

    def __init__(self, group: Group, service: Service, options: PushOptions) -> None:
        self._group = group
        self._service = service
        self._options = options
        self._admission = Admission(options.at_once, options.spare, min(options.slow_s, options.silence_s))
        self._leaving = threading.Event()
        self._error: Exception | None = None
        self._lock = threading.Lock()  # It guards the fields below.
        self._retries: dict[tuple[int, int], _Retry] = {}  # The waiting events, by partition and position.
        self._counted_timeout_s = 0.0
        self._warn_s = 0.0

    def run(self, stopping: threading.Event) -> None:
        """Post events until `stopping` is set or the service is gone. Then wait for the requests in flight."""
        count = self._options.at_once + self._options.spare
        threads = [threading.Thread(target=self._work, daemon=True) for _ in range(count)]
        for thread in threads:
            thread.start()
        while not self._leaving.is_set() and not stopping.wait(POLL_S):
            with self._lock:
                oldest_s = time.monotonic() - FORGET_S - self._options.silence_s
                self._retries = {place: retry for place, retry in self._retries.items() if retry.due_s > oldest_s}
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
                    connection.close_if_idle()
                    with self._admission.slot(POLL_S) as slot:
                        status = slot and self._deliver_next(connection, slot)
                        if status is Failure.NOT_LISTENING:
                            self._wait_for_listener(connection)
                        elif status in OVERLOAD_STATUSES:
                            self._leaving.wait(PAUSE_MIN_S)
        except Exception as error:  # noqa: BLE001 - `run` raises it in the main thread.
            self._error = self._error or error
            self._leaving.set()

    def _deliver_next(self, connection: ServiceConnection, slot: Slot) -> int | Failure | None:
        """Post the group's next event once, and return the status, or None if nothing was sent.

        If the member leaves or loses the partition first, the event stays unsettled, and the next owner gets it.
        """
        if self._leaving.is_set() or not (deliveries := self._group.poll(1, POLL_S)):
            return None
        [delivery] = deliveries
        event = delivery.event
        with self._lock:
            retry = self._retries.pop((event.partition, event.position), None) or _Retry(time.monotonic())
        if not self._admission.begin(slot, event.stream, retry.isolation, has_waited=retry.postponements > 0):
            self._postpone(delivery, retry, 0.0)
            return None
        if self._leaving.is_set() or event.partition not in self._group.partitions:
            return None
        if retry.isolation is not Isolation.NONE:
            connection.close()  # A connection from before the crash would break too, through no fault of this event.
        answer = connection.post(event_json(event, self._options.base64), delivery.attempt)
        self._admission.end(slot, broke_off=answer.status is Failure.BROKE_OFF)
        if answer.status is Failure.BROKE_OFF:
            time.sleep(DYING_S)  # The slot is kept meanwhile, so that no isolated event is sent to the dying process.
        self._settle(delivery, retry, answer, slot)
        return answer.status

    def _wait_for_listener(self, connection: ServiceConnection) -> None:
        """Wait until the service listens, or begin to leave the group after `outage_s`."""
        deadline_s, pause_s = time.monotonic() + self._options.outage_s, PAUSE_MIN_S
        while not self._leaving.wait(pause_s) and (failure := connection.connect()) is not None:
            pause_s = min(2 * pause_s, PAUSE_MAX_S)
            with self._lock:
                if time.monotonic() >= deadline_s and not self._leaving.is_set():
                    logger.warning("%.300s", failure)
                    self._leaving.set()

    def _settle(self, delivery: Delivery, retry: _Retry, answer: Answer, slot: Slot) -> None:
        """Acknowledge, park, nack or postpone a delivery."""
        if answer.is_success:
            self._admission.lift_rate_limit()
            delivery.ack()
            return
        if answer.retry_after_s and not retry.was_rate_limited:
            retry.was_rate_limited = True
            self._admission.record_rate_limit(answer.retry_after_s)
        if answer.status == HTTPStatus.UNPROCESSABLE_ENTITY:
            self._park(delivery, answer.text or str(answer))
        elif not self._blame(retry, answer.status, slot):
            self._postpone(delivery, retry, answer.retry_after_s)
            self._warn_if_late(delivery.event, retry, answer)
        elif delivery.attempt >= self._options.max_attempts:
            self._park(delivery, str(answer))  # A `nack` would park it too, but without this reason.
        else:
            backoff_s = _doubled(self._options.retry_after_s, delivery.attempt - 1, DELAY_MAX_S)
            delay_s = max(backoff_s, answer.retry_after_s)
            self._remember(delivery.event, retry, delay_s)
            delivery.nack(delay_s)

    def _blame(self, retry: _Retry, status: int | Failure, slot: Slot) -> bool:
        """Record a failure in `retry`, and return whether it counts as an attempt of the event."""
        if status is Failure.NOT_LISTENING:
            return False
        if status is Failure.BROKE_OFF:
            if retry.isolation is Isolation.NONE:
                retry.isolation = Isolation.BRIEF
                return False
            if slot.broke_off_with_others:
                retry.isolation = Isolation.FULL
            return not slot.broke_off_with_others
        is_repeated = retry.has_timed_out
        retry.isolation, retry.has_timed_out = Isolation.NONE, status is Failure.TIMED_OUT
        if retry.has_timed_out and is_repeated:
            # If the whole service hangs, all requests time out. So of those that overlap, only the first counts.
            with self._lock:
                if slot.began_s >= self._counted_timeout_s:
                    self._counted_timeout_s = time.monotonic()
                    return True
        return status in FAILED_STATUSES

    def _postpone(self, delivery: Delivery, retry: _Retry, at_least_s: float) -> None:
        pause_s = _doubled(PAUSE_MIN_S, retry.postponements, PAUSE_MAX_S)
        if retry.isolation is Isolation.FULL:
            pause_s = PAUSE_MIN_S  # The other streams may be waiting for it.
        elif retry.postponements:
            pause_s = max(pause_s, min(len(self._retries) / (RETRIES_PER_SLOT * self._options.at_once), DELAY_MAX_S))
        delay_s = max(at_least_s, pause_s * random.uniform(0.5, 1))  # noqa: S311 - jitter
        retry.postponements += 1
        self._remember(delivery.event, retry, delay_s)
        postpone(delivery, delay_s)

    def _remember(self, event: Event, retry: _Retry, delay_s: float) -> None:
        retry.due_s = time.monotonic() + delay_s
        with self._lock:
            self._retries[event.partition, event.position] = retry

    def _park(self, delivery: Delivery, reason: str) -> None:
        if delivery.park(reason):
            logger.warning(
                "parked version %d of stream %r: %.200s", delivery.event.version, delivery.event.stream, reason
            )

    def _warn_if_late(self, event: Event, retry: _Retry, answer: Answer) -> None:
        now_s = time.monotonic()
        with self._lock:
            if retry.due_s - retry.began_s < self._options.outage_s or now_s < self._warn_s:
                return
            self._warn_s = now_s + WARN_AGAIN_S
        logger.warning(
            "version %d of stream %r has waited for %.0f s, and is sent again in %.0f s: %.300s",
            event.version, event.stream, now_s - retry.began_s, max(0, retry.due_s - now_s), answer,
        )  # fmt: skip


def _doubled(first_s: float, times: int, limit_s: float) -> float:
    return min(first_s * (1 << min(times, 30)), limit_s)
