"""Retries, and the failures of *jobs*: work with so long a timeout that it may fail only during a fault."""

import logging
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import rewind
from chaos.soak.site import Journal, Site

RETRY_S = 0.5

logger = logging.getLogger(__name__)


def retried(call: Callable[[], Any], on_failure: Callable[[float, Exception], None] = lambda *_: None) -> Any:
    """Repeat a call after the errors for which the manual says so. Any other ends the process, which is a finding."""
    while True:
        begun_s = time.monotonic()
        try:
            return call()
        except rewind.RewindError as error:
            if not (error.retriable or isinstance(error, rewind.OutcomeUnknown)):
                raise
            logger.warning("trying again after %r", error)
            on_failure(begun_s, error)
            time.sleep(RETRY_S)


def as_job(site: Site, name: str, call: Callable[[], Any]) -> Any:
    """Do what `retried` does, and journal each failure."""
    return retried(call, lambda begun_s, error: note_failure(site, name, begun_s, repr(error)))


def note_failure(site: Site, name: str, begun_s: float, error: str) -> None:
    """Journal that a job has just failed."""
    site.write(Journal.FAILURES, begun_s, time.monotonic(), f"{name}:", *error.split())


def failures_outside(faults: Sequence[tuple[float, float]], failures: Iterable[Sequence[str]]) -> Iterator[str]:
    """Yield the journal's failures of jobs that overlapped no fault. Each fault has its start and its end."""
    for begun, ended, *words in failures:
        if not any(start_s <= float(ended) and float(begun) <= end_s for start_s, end_s in faults):
            yield f"a job has failed outside a fault: {' '.join(words)}"
