"""Limits that callers share: memory that outlives a connection, and the store of a removed user."""

import json
import socket
import tomllib
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest
from gateways.random_requests import read_to_end
from gateways.running import JSON, Caller, in_thread, new
from real_nodes.keyed_cluster import KeyedCluster
from waiting import until

from rewind.gateway.service import ServiceConnection, parse_service

LIVEZ = b"GET /livez HTTP/1.1\r\nHost: localhost\r\n"


@pytest.mark.usefixtures("parser")
def test_more_than_a_hundred_headers_are_refused(caller):
    few, many = (caller.request("GET", "/livez", None, {f"x{n}": "" for n in range(count)}) for count in (98, 99))

    assert (few.status, many.problem) == (200, (400, "InvalidArgument"))  # `http.client` adds two headers.
    assert "over 100 headers" in many.json["detail"]


@pytest.mark.usefixtures("parser")
def test_requests_that_pile_up_behind_a_response_are_dropped_and_a_few_are_served(make_caller):
    caller = make_caller(head_bytes=1000)
    body = json.dumps({"stream": "s", "any_version": True, "events": [new()]})
    post = (
        "POST /v1/append HTTP/1.1\r\nHost: localhost\r\n"
        f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}"
    ).encode()

    answered = []
    for count in (2, 1500):  # The second series is more than the gateway reads at once.
        with caller.connect() as connection:
            with suppress(ConnectionError):
                connection.sendall(post * count + LIVEZ + b"Connection: close\r\n\r\n")
            answered.append(read_to_end(connection).count(b"HTTP/1.1 200"))

    assert answered[0] == 3
    assert answered[1] < 1500


@pytest.mark.slow
def test_a_request_that_waits_for_its_key_counts_after_its_caller_has_hung_up():
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        in_thread(f"127.0.0.1:{silent.getsockname()[1]}", timeout=3, requests_unchecked=2) as url,
    ):
        caller = Caller(url)
        for _ in range(2):
            caller.send("GET", "/v1/marks").close()
        assert caller.get("/livez").status == 200

        assert caller.get("/v1/marks").problem == (503, "Overloaded")


def test_requests_in_progress_are_limited_and_probes_are_not(make_caller):
    caller = make_caller(requests=1)

    with caller.subscribe():
        assert (caller.get("/v1/marks").problem, caller.get("/livez").status) == ((503, "Overloaded"), 200)

    until(lambda: caller.get("/v1/marks").status == 200, "the subscription's place is free")


@pytest.mark.processes
def test_a_removed_user_loses_its_place_although_a_node_is_down(tmp_path):
    with KeyedCluster(tmp_path) as cluster:
        cluster.serve().wait_secure()
        files = [cluster.user(name, "--read", "default") for name in ("leaver", "successor")]
        own = cluster.user("gateway")
        cluster.wait_map_known()

        with in_thread(cluster.servers, credentials=own, stores=1) as url:
            leaver, successor = (Caller(url, key=tomllib.loads(each.read_text())["secret-key"]) for each in files)
            assert leaver.get("/v1/marks").status == 200
            cluster.kill(cluster.nodes[0])
            cluster.admin("user", "remove", "leaver")

            # A malformed body reaches no node, so only the gateway can refuse the key.
            until(lambda: leaver.request("POST", "/v1/append", b"{", JSON).status == 403, "the key is refused")
            assert successor.get("/v1/marks").status == 200


@pytest.mark.parametrize(
    "answer", [b"HTTP/1.1 422 X\r\nContent-Length: 17\r\n\r\nyou sent 70k3n-x.", b"70k3n-x\r\n\r\n"]
)
@pytest.mark.parametrize("authorization", ["Bearer 70k3n-x", "70k3n-x"])
def test_a_service_that_quotes_the_authorization_does_not_get_it_into_a_reason(answer, authorization):
    with socket.create_server(("127.0.0.1", 0)) as listening:
        service = parse_service(f"http://127.0.0.1:{listening.getsockname()[1]}/", authorization)
        with closing(ServiceConnection(service, 60)) as connection, ThreadPoolExecutor(1) as pool:
            posted = pool.submit(connection.post, b"{}", 1)
            with listening.accept()[0] as accepted:
                accepted.recv(1 << 16)
                accepted.sendall(answer)
                reason = str(posted.result())

    assert ("…" in reason, "70k3n" in reason) == (True, False)
