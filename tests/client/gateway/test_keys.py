"""Callers bring their own keys, and real nodes decide what each may do."""

import json
import tomllib
from collections.abc import Iterator
from pathlib import Path
from time import monotonic
from urllib.error import HTTPError
from urllib.request import Request, urlopen
from uuid import uuid4

import pytest
from gateways.running import Caller, in_thread, new
from gateways.workers import Worker, receipts
from real_nodes.keyed_cluster import KeyedCluster, command, key_command
from waiting import until

import rewind
from rewind import NewEvent
from rewind.credentials import file_text
from rewind.gateway.stores import Stores
from rewind_cluster.access.keys import KeyPair

pytestmark = pytest.mark.processes

STRANGER = "ab" * 32
GRANTS = {
    "nothing": (),
    "reader": ("--read", "default"),
    "writer": ("--append", "default"),
    "consumer": ("--consume", "default/mailer"),
    "administrator": ("--administer", "default"),
    "neighbour": ("--administer", "other"),
    "deleter": ("--delete", "default"),
    "backup": ("--backup",),
}
CALLS = {  # Each is the same call over HTTP, where it returns the status, and in Python.
    "append": (lambda to: to.append("s").status, lambda store: store.append("s", NewEvent("T", b"1"))),
    "idempotent": (
        lambda to: to.append("s", idempotent=True).status,
        lambda store: store.append("s", NewEvent("T", b"1", uuid4()), idempotent=True),
    ),
    "append-many": (
        lambda to: (
            to.post("/v1/append-many", {"appends": [{"stream": "s", "any_version": True, "events": [new()]}]}).status
        ),
        lambda store: store.append_many([("s", NewEvent("T", b"1"), rewind.ANY)]),
    ),
    "read": (lambda to: to.get("/v1/read", stream="s").status, lambda store: list(store.read("s"))),
    "read-all": (lambda to: to.get("/v1/read-all").status, lambda store: list(store.read_all(ordered=True))),
    "subscribe": (lambda to: to.subscribe_status(), lambda store: next(store.subscribe(ordered=True))),
    "version": (lambda to: to.get("/v1/version", stream="s").status, lambda store: store.version("s")),
    "streams": (lambda to: to.get("/v1/streams").status, lambda store: list(store.streams())),
    "marks": (lambda to: to.get("/v1/marks").status, lambda store: store.marks()),
    "delete-stream": (
        lambda to: to.post("/v1/delete-stream", {"stream": "none", "any_version": True}).status,
        lambda store: store.delete_stream("none"),
    ),
    "truncate-stream": (
        lambda to: to.post("/v1/truncate-stream", {"stream": "none", "any_version": True, "before": 1}).status,
        lambda store: store.truncate_stream("none", 1),
    ),
    "erase fields": (
        lambda to: (
            to.post(
                "/v1/erase-fields", {"stream": "s", "any_version": True, "versions": "all", "fields": ["$tags.a"]}
            ).status
        ),
        lambda store: store.erase_fields("s", rewind.ALL, ["$tags.a"]),
    ),
    "erase": (
        lambda to: to.post("/v1/erase", {"stream": "none", "any_version": True, "versions": "all"}).status,
        lambda store: store.erase("none", rewind.ALL),
    ),
}


def key_in(file: Path) -> str:
    return tomllib.loads(file.read_text("utf-8"))["secret-key"]


@pytest.fixture(scope="module")
def keyed(tmp_path_factory) -> Iterator[KeyedCluster]:
    with KeyedCluster(tmp_path_factory.mktemp("keyed")) as cluster:
        cluster.serve().wait_secure()
        cluster.admin("context", "create", "other")
        cluster.admin("append", "s", "--type", "T", "--data", "1")
        cluster.user("gateway")
        yield cluster


@pytest.fixture(scope="module")
def url(keyed) -> Iterator[str]:
    with in_thread(keyed.servers, credentials=keyed.directory / "gateway.rewind") as served_at:
        yield served_at


def status_in_python(keyed, file: Path, call) -> int:
    try:
        with rewind.connect(keyed.url, credentials=file, timeout=60) as store:
            call(store)
    except rewind.AccessDenied:
        return 403
    return 200


def test_each_grant_allows_and_refuses_what_it_does_in_python(keyed, url):
    files = {user: keyed.user(user, *grants) for user, grants in GRANTS.items()}
    keyed.wait_map_known()

    over_http, in_python = {}, {}
    for user, file in files.items():
        for name, (http_call, python_call) in CALLS.items():
            over_http[user, name] = http_call(Caller(url, key=key_in(file)))
            in_python[user, name] = status_in_python(keyed, file, python_call)

    assert over_http == in_python
    assert [over_http[user, name] for user in ("reader", "writer") for name in ("append", "subscribe")] == [
        403,
        200,
        200,
        403,
    ]
    assert {over_http["nothing", name] for name in CALLS} == {403}


def test_the_metrics_need_the_key_of_any_user(keyed, url):
    headers = {"Authorization": f"Bearer {key_in(keyed.directory / 'gateway.rewind')}"}

    assert [Caller(url).get("/metrics").status, Caller(url, key=STRANGER).get("/metrics").status] == [401, 403]
    with urlopen(Request(f"{url}/metrics", headers=headers)) as response:  # noqa: S310 - the test's own gateway
        assert b'{route="/metrics",status="401"} 1' in response.read()


def test_scrapes_keep_their_key_s_connections_for_an_outage_until_the_user_is_removed(keyed, monkeypatch):
    headers, callers = {"Authorization": f"Bearer {key_in(keyed.user('prometheus'))}"}, []
    keyed.wait_map_known()
    find = Stores.caller

    async def record(stores, key):
        callers.append(await find(stores, key))
        return callers[-1]

    def scrape():
        try:
            with urlopen(Request(f"{url}/metrics", headers=headers)) as response:  # noqa: S310 - the test's own gateway
                return response.status
        except HTTPError as error:
            with error:
                return error.code

    monkeypatch.setattr(Stores, "caller", record)
    with in_thread(keyed.servers, credentials=keyed.directory / "gateway.rewind") as url:
        assert scrape() == 200
        between_s = monotonic()
        assert scrape() == 200
        assert callers[0].used_s >= between_s  # `close_idle` goes by this time.
        keyed.admin("user", "remove", "prometheus")
        until(lambda: scrape() == 403, "the removed user is refused")


def test_a_missing_key_is_401_and_an_unknown_one_403(url):
    malformed = [{}, {"Authorization": "Bearer 12"}, {"Authorization": f"Basic {STRANGER}"}]

    answers = [Caller(url).request("GET", "/v1/marks", None, headers) for headers in malformed]
    unknown = Caller(url, key=STRANGER).get("/v1/marks")

    assert {(*each.problem, each.headers["www-authenticate"]) for each in answers} == {
        (401, "Unauthenticated", "Bearer")
    }
    assert unknown.problem == (403, "AccessDenied")
    assert "does not know this key" in unknown.json["detail"]
    until(lambda: Caller(url).request("GET", "/readyz", None, {"Host": "a.example"}).status == 200, "it is ready")


def test_credentials_without_a_certificate_are_not_enough_beyond_loopback(keyed):
    output = command("--credentials", keyed.directory / "gateway.rewind", "gateway", "--listen", "0.0.0.0:0")

    assert (output.code, "open to other machines" in output.err) == (2, True)


def test_removing_a_user_ends_its_subscription_and_no_key_is_logged(keyed, start):
    key = key_in(keyed.user("leaver", "--read", "default"))
    keyed.wait_map_known()
    gateway = start("--credentials", keyed.directory / "gateway.rewind", "gateway", "--listen", "127.0.0.1:0")
    caller = Caller(gateway.url(), key=key)

    with caller.subscribe() as subscription:
        subscription.events(1)
        keyed.admin("user", "remove", "leaver")
        subscription.wait_for_end()

    assert subscription.problem["code"] == "AccessDenied"
    assert caller.get("/v1/read", stream="s").status == 403
    assert (gateway.terminate(), key in gateway.log) == (0, False)


def test_only_the_key_that_got_an_event_answers_it_and_only_while_it_may_consume(keyed, url):
    grant = ("--consume", "default/polled")
    grants = {"worker": grant, "colleague": grant, "onlooker": ("--read", "default")}
    worker, colleague, onlooker = (
        Worker(Caller(url, key=key_in(keyed.user(name, *words))), "polled") for name, words in grants.items()
    )
    keyed.wait_map_known()
    held = receipts(worker.page())

    assert (colleague.answer(ack=held), worker.answer(release=held)) == (held, [])
    assert onlooker.poll(wait=50).problem == (403, "AccessDenied")
    keyed.admin("user", "revoke", "worker", *grant)
    until(lambda: worker.poll(wait=1, lease=1).status == 403, "the worker is refused")


def test_a_key_too_many_gets_503_and_an_unknown_key_takes_no_place(keyed):
    keys = [key_in(keyed.user(name, "--read", "default")) for name in ("first", "second")]
    keyed.wait_map_known()

    with in_thread(keyed.servers, credentials=keyed.directory / "gateway.rewind", stores=1) as url:
        statuses = [Caller(url, key=key).get("/v1/marks").status for key in (STRANGER, *keys, keys[0])]

    assert statuses == [403, 200, 503, 200]


def test_a_caller_s_key_is_not_used_with_a_node_that_does_not_encrypt(memory):
    own = file_text("gateway", KeyPair.of("cd" * 32), [], [KeyPair.of("ef" * 32).public], insecure=True)

    with in_thread(memory.url, credentials=own) as url:
        until(lambda: Caller(url).get("/readyz").status == 200, "the gateway's own file accepts the node")

        assert Caller(url, key=STRANGER).append("s").problem == (403, "AccessDenied")


def test_the_cluster_key_is_rotated_and_a_node_is_lost_without_a_restart_of_the_gateway(tmp_path):
    with KeyedCluster(tmp_path) as cluster:
        cluster.serve().wait_secure()
        early, late = (key_in(cluster.user(name, "--append", "default")) for name in ("early", "late"))
        consumer = key_in(cluster.user("consumer", "--consume", "default/g"))

        # The early caller must keep its connections throughout, however slow the rotation is.
        with in_thread(cluster.servers, credentials=cluster.user("gateway"), store_idle_s=3000) as url:
            until(lambda: Caller(url).get("/readyz").status == 200, "the gateway is ready")
            until(lambda: Caller(url, key=early).append("s").status == 200, "a caller is connected")
            worker = Worker(Caller(url, key=consumer))
            until(lambda: worker.poll(limit=0).status == 200, "the nodes know the worker's key")
            worker.answer(ack=receipts(worker.page()))
            key_command(cluster.key, "--add")
            until(lambda: "lack the new cluster key" in cluster.security(), "the nodes have both keys")
            key_command(cluster.key, "--swap")
            cluster.roll(cluster.locked)
            key_command(cluster.key, "--drop")
            until(lambda: not json.loads(cluster.admin("status", "--json"))["keys"]["rotation"], "it is over")
            cluster.kill(cluster.nodes[0])

            assert [Caller(url, key=key).append("s").status for key in (early, late, STRANGER)] == [200, 200, 403]
            assert worker.answer(ack=receipts(worker.page())) == []
