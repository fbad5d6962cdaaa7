"""The gateway's metrics, in the text format of Prometheus.

A label's value is one of the gateway's own routes, or a status code. So callers can neither add series nor inject text.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import accumulate

CONTENT_TYPE = b"text/plain; version=0.0.4; charset=utf-8"
RESPONSES, SECONDS = "rewind_gateway_responses_total", "rewind_gateway_request_seconds"
BOUNDS = tuple(0.0004 * 2**power for power in range(16))  # The last is beyond the default timeout of 10 s.
# These are exposed from the start as 0, because a query for an increase misses the error that begins a series.
KNOWN_STATUSES = (200, 500, 503, 504)


class Metrics:
    """Counts of the responses of all `routes`, and the latency of the `timed` ones, which wait for no new events."""

    def __init__(self, routes: Iterable[str], timed: Iterable[str]) -> None:
        self._routes = frozenset(routes)
        self._responses = Counter({(route, status): 0 for route in self._routes for status in KNOWN_STATUSES})
        self._buckets = {route: [0] * (len(BOUNDS) + 1) for route in timed}
        self._seconds = dict.fromkeys(self._buckets, 0.0)

    def observe(self, path: str, status: int, seconds: float) -> None:
        """Count a response that has begun `seconds` after its request."""
        self._responses[path if path in self._routes else "other", status] += 1
        if path in self._buckets:
            self._buckets[path][bisect_left(BOUNDS, seconds)] += 1
            self._seconds[path] += seconds

    def lines(self) -> Iterator[str]:
        """Yield the text of all metrics."""
        yield f"# HELP {RESPONSES} Responses that the gateway has begun.\n# TYPE {RESPONSES} counter\n"
        for (route, status), count in sorted(self._responses.items()):
            yield f'{RESPONSES}{{route="{route}",status="{status:d}"}} {count}\n'
        yield f"# HELP {SECONDS} Time from a request's headers to its response's, except for subscriptions and polls.\n"
        yield f"# TYPE {SECONDS} histogram\n"
        for route, counts in self._buckets.items():
            for bound, count in zip((*BOUNDS, "+Inf"), accumulate(counts), strict=True):
                yield f'{SECONDS}_bucket{{route="{route}",le="{bound}"}} {count}\n'
            yield f'{SECONDS}_sum{{route="{route}"}} {self._seconds[route]}\n'
            yield f'{SECONDS}_count{{route="{route}"}} {sum(counts)}\n'
