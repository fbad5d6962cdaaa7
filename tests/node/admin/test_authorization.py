"""HTTP authentication and authorization. Tests that loop over all routes also cover new ones."""

import asyncio
import base64

import pytest
from node_cores.http_api import application, request, snapshot

from rewind_cluster.access.users import Token, token_digest
from rewind_node.admin.lookup_client import LOG_INTERVAL_S, LOG_LINES_MAX, LookupClient
from rewind_node.admin.lookups import LogLine
from rewind_node.admin.routes import State
from rewind_node.config.options import HttpOptions, http_options, resolve
from rewind_node.exits import UsageError

TOKENS = [Token("prometheus", token_digest("watching"), ()), Token("support", token_digest("reading"), ("orders*",))]
WATCHER, READER = {"authorization": "Bearer watching"}, {"authorization": "Bearer reading"}
CLOSED = {"is_secure": True, "beyond_loopback": True}
TLS = ("http.crt", "http.key")
PROBES = {"/livez", "/readyz"}
CLUSTER = {"/", "/metrics", "/api/status", "/api/throughput"}
CONTEXTS = {"/api/contexts", "/api/positions"}
LISTS = {"/api/streams", "/api/events", "/api/latest", "/api/correlated", "/api/parked", "/api/unsettled"}
EVENTS = {*CONTEXTS, *LISTS, "/api/event"}


class Node:
    """The HTTP application with these options, and the messages that it sends to its node."""

    def __init__(self, **options):
        self.state, self.output = State(lambda: 0.0), []
        self.state.take(snapshot(tokens=TOKENS))
        self.app = application(self.state, self.output.append, **options)

    def get(self, target, **how):
        return asyncio.run(request(self.app, target, **how))

    def refusals(self, context="orders", **how):
        """Return the routes that refuse, by status. A "no such stream" error means that access was granted."""
        refusals = {}
        for route in self.app.routes:
            query = f"context={context}&stream=private&group=mailer&correlation_id=c"
            status = self.get(f"{route.path}?{query}", **how).status
            if status not in (200, 404):
                refusals.setdefault(status, set()).add(route.path)
        return refusals


def test_every_route_is_covered_by_these_tests():
    assert {route.path for route in Node().app.routes} == PROBES | CLUSTER | EVENTS


def test_an_open_node_requires_no_token_but_a_known_host_name():
    assert Node().refusals() == Node(beyond_loopback=True, clients_beyond_loopback=True).refusals() == {}
    assert Node().refusals(host="x.example") == {421: (CLUSTER | EVENTS) - {"/", "/metrics"}}


def test_an_open_node_shows_no_events_beyond_where_it_serves_clients():
    assert Node(beyond_loopback=True).refusals() == {403: EVENTS}


def test_on_loopback_a_secure_node_requires_a_token_only_for_events():
    node = Node(is_secure=True)

    assert node.refusals() == {401: EVENTS}
    assert node.refusals(host="x.example") == {401: EVENTS, 421: CLUSTER}
    assert node.refusals(**READER) == node.refusals(host="x.example", **READER) == {}


def test_a_browser_prompts_for_the_page_but_not_for_the_page_s_own_requests():
    node = Node(**CLOSED, tls=TLS)

    answers = [node.get("/api/status", scheme="https", sec_fetch_mode=mode) for mode in ("navigate", "cors")]

    assert [answer.headers["www-authenticate"].split()[0] for answer in answers] == ["Basic", "Bearer"]


@pytest.mark.parametrize(("tls", "way_out"), [(None, "--http-cert"), (TLS, "https://")])
def test_beyond_loopback_no_token_is_accepted_or_requested_without_tls(tls, way_out):
    node = Node(**CLOSED, tls=tls)

    assert node.refusals() == node.refusals(**READER) == {403: CLUSTER | EVENTS}
    assert way_out in node.get("/").text
    assert "www-authenticate" not in node.get("/").headers


def test_open_metrics_open_nothing_else():
    node, rest = Node(**CLOSED, tls=TLS, metrics_open=True), (CLUSTER | EVENTS) - {"/metrics"}

    assert node.refusals() == {403: rest}
    assert node.refusals(scheme="https") == {401: rest}


@pytest.mark.parametrize("given", ["", "Bearer", "Bearer readin", "Bearer ü", "Other reading", "Basic ü", "Basic Ov8="])
def test_beyond_loopback_everything_but_probes_requires_a_token(given):
    node = Node(**CLOSED, tls=TLS)

    assert node.refusals(scheme="https", authorization=given) == {401: CLUSTER | EVENTS}
    assert all(isinstance(output, LogLine) for output in node.output)


def test_a_browser_is_asked_for_the_token_as_a_password():
    node = Node(**CLOSED, tls=TLS)

    refusal = node.get("/", scheme="https")

    assert refusal.headers["www-authenticate"].startswith("Basic ")
    assert "rewind token add" in refusal.text
    assert node.refusals(scheme="https", authorization=f"Basic {base64.b64encode(b'any:reading').decode()}") == {}


def test_a_token_reads_its_contexts_and_learns_of_no_others():
    node, denied = Node(is_secure=True), {403: EVENTS - CONTEXTS}

    assert node.refusals("salaries", **READER) == node.refusals("none", **READER) == node.refusals(**WATCHER) == denied
    assert node.refusals("orders&context=salaries", **READER) == denied
    assert node.get("/api/contexts", **READER).json == {"contexts": ["orders", "orders-eu"]}
    assert node.get("/api/contexts", **WATCHER).json == {"contexts": []}
    assert [row["context"] for row in node.get("/api/positions", **READER).json["contexts"]] == ["orders", "orders-eu"]
    assert node.get("/api/positions", **WATCHER).json["contexts"] == []


def test_a_search_in_several_contexts_needs_a_token_for_each():
    node = Node(is_secure=True)

    answers = [
        node.get(f"/api/correlated?correlation_id=c&context=orders,{name}", **READER)
        for name in ("orders-eu", "salaries")
    ]

    assert [answer.status for answer in answers] == [404, 403]


def test_the_page_s_own_header_counts_before_a_password_and_its_refusal_keeps_that_in_the_browser():
    node, password = Node(is_secure=True), f"Basic {base64.b64encode(b'ops:of the proxy').decode()}"

    none, wrong, right = (
        node.get("/api/contexts", authorization=password, rewind_authorization=f"Bearer {token}")
        for token in ("", "wrong", "reading")
    )

    assert (none.status, wrong.status, right.status) == (403, 403, 200)
    assert none.json["error"].startswith("this request needs a token")
    assert wrong.json["error"].startswith("this node does not know the token")


def test_a_removed_token_is_refused_from_the_next_snapshot_on():
    node = Node(**CLOSED, tls=TLS)
    assert node.refusals(scheme="https", **READER) == {}

    node.state.take(snapshot(tokens=TOKENS[:1]))

    assert node.refusals(scheme="https", **READER) == {401: CLUSTER | EVENTS}


def test_a_probe_hides_its_reasons_from_unauthenticated_clients():
    node = Node(**CLOSED, tls=TLS)

    node.state.take(snapshot(tokens=TOKENS, reasons=("no connection to n2",)))

    assert node.get("/readyz")[:2] == node.get("/readyz", scheme="https")[:2] == (503, "not ready\n")
    assert node.get("/readyz", scheme="https", **WATCHER)[:2] == (503, "no connection to n2\n")


@pytest.mark.parametrize("path", sorted({*PROBES, *CLUSTER, *EVENTS, "/nothing"}))
def test_no_response_may_be_framed_sniffed_or_cached(path):
    headers = Node(is_secure=True).get(path).headers

    assert "frame-ancestors 'none'" in headers["content-security-policy"]
    assert (headers["x-content-type-options"], headers["cache-control"]) == ("nosniff", "no-store")


def test_reads_and_refusals_are_logged_once_without_secrets_or_stream_names():
    node = Node(is_secure=True)

    node.refusals(**READER)
    node.refusals(authorization="Bearer mistyped")

    read, refused = [output.details for output in node.output if isinstance(output, LogLine)]
    assert read == {"audit": True, "name": "support", "context": "orders", "address": "192.0.2.7"}
    assert "does not know the token" in refused.pop("reason")
    assert refused == {"audit": True, "address": "192.0.2.7"}


def test_refusals_neither_flood_the_log_nor_keep_other_lines_out():
    lines, now_s = [], 0.0
    node = LookupClient(lines.append, lambda: now_s)

    for number in range(2 * LOG_LINES_MAX):
        node.log("refused", address=number)
    node.log("reads")
    now_s += LOG_INTERVAL_S
    node.log("refused", address=0)

    assert len(lines) == LOG_LINES_MAX + 2


def options_of(**flags):
    return http_options(resolve({"name": "n1", "data_dir": "/data", "seeds": "127.0.0.1:7071", **flags}, {}))


def test_http_is_guarded_as_the_options_of_the_node_say():
    keyed = {"key": "/cluster.key", "http_listen": "192.0.2.1:7072"}

    assert options_of() == HttpOptions()
    assert options_of(**keyed, metrics_open=True) == HttpOptions(**CLOSED, metrics_open=True)
    assert options_of(**keyed, insecure=True) == HttpOptions(beyond_loopback=True)
    assert options_of(listen="192.0.2.1:7070", insecure=True) == HttpOptions(clients_beyond_loopback=True)
    assert options_of(http_cert="/a", http_key="/b") == HttpOptions(tls=("/a", "/b"))


@pytest.mark.parametrize("option", ["http_cert", "http_key"])
def test_the_options_of_a_certificate_and_its_key_come_together(option):
    with pytest.raises(UsageError, match="--http-cert and --http-key"):
        options_of(**{option: "/a"})
