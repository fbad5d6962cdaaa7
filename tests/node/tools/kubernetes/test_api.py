"""The jobs' client of the Kubernetes API, against a server with scripted answers."""

import json
import ssl
import threading
import tomllib
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
import trustme
from fakes.authorities import plain_certificate

from rewind_node.kubernetes import write_zone
from rewind_node.tools.kubernetes import api

POD = {"metadata": {"name": "rewind-0", "uid": "u1"}}


class Handler(BaseHTTPRequestHandler):
    def answer(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append((self.command, self.path, self.headers, json.loads(body or "null")))
        status, answer = self.server.answers.pop(0)
        self.send_response(status)
        self.send_header("Content-Length", str(len(json.dumps(answer))))
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())

    do_GET = do_POST = do_PATCH = do_DELETE = answer  # noqa: N815 - the base class's names


@pytest.fixture
def server(tmp_path, monkeypatch):
    """Return a server with the lists `answers` and `requests`, and a `client`."""
    monkeypatch.setattr(api, "RETRY_PAUSE_S", 0)
    authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    (tmp_path / "ca.crt").write_text(plain_certificate(authority), encoding="utf-8")
    (tmp_path / "token").write_text("first\n", encoding="utf-8")
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        server.answers, server.requests = [], []
        server.client = api.Api("127.0.0.1", server.server_port, tmp_path, "shop")
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield server
        server.shutdown()


def test_an_unavailable_server_is_asked_again_and_a_renewed_token_is_used(server, tmp_path):
    server.answers += [(503, {}), (429, {}), (200, POD), (404, {})]

    assert server.client.get("pods", "rewind-0") == POD
    (tmp_path / "token").write_text("second", encoding="utf-8")
    assert server.client.get("statefulsets", "rewind") == {}

    assert [(path, headers["Authorization"]) for _, path, headers, _ in server.requests[2:]] == [
        ("/api/v1/namespaces/shop/pods/rewind-0", "Bearer first"),
        ("/apis/apps/v1/namespaces/shop/statefulsets/rewind", "Bearer second"),
    ]


def test_a_refusal_or_a_long_outage_fails_the_job_with_the_server_s_message(server, monkeypatch):
    monkeypatch.setattr(api, "OUTAGE_MAX_S", 0)
    server.answers += [(403, {"message": "no expansion"}), (500, "no leader")]

    for message in ("refuses PATCH .*/data: no expansion", "has failed PATCH .*no leader"):
        with pytest.raises(api.JobError, match=message):
            server.client.patch("persistentvolumeclaims", "data", {})


def test_an_eviction_names_one_pod_and_is_not_repeated_if_the_budget_refuses_it(server):
    server.answers += [(429, {}), (201, {"status": "Success"})]

    assert [server.client.evict(POD), server.client.evict(POD)] == [False, True]

    assert server.requests[0][3]["deleteOptions"] == {"preconditions": {"uid": "u1"}}


def test_the_init_container_writes_the_machine_s_zone_or_an_empty_one(server, tmp_path):
    for labels, zone in (({"topology.kubernetes.io/zone": "north"}, "north"), ({}, "")):
        server.answers.append((200, {"metadata": {"labels": labels}}))

        write_zone(server.client, "machine-1", tmp_path / "zone.toml")

        assert tomllib.loads((tmp_path / "zone.toml").read_text("utf-8")) == {"label": {"zone": zone}}


def test_a_denial_is_retried_only_shortly_after_an_outage_even_by_the_next_call(server, monkeypatch):
    server.answers += [(503, {}), (401, {}), (200, POD), (403, {}), (200, POD), (408, {}), (403, {"message": "quota"})]

    assert server.client.get("pods", "rewind-0") == server.client.get("pods", "rewind-0") == POD
    monkeypatch.setattr(api, "STARTUP_MAX_S", 0)
    with pytest.raises(api.JobError, match=r"refuses POST .*: quota"):
        server.client.create("pods", POD)


def test_a_conflict_is_retried_unless_it_means_that_another_object_has_the_name(server):
    conflict = 409, {"reason": "Conflict"}
    server.answers += [conflict, (201, POD), (409, {"reason": "AlreadyExists"}), conflict, (200, POD), *[conflict] * 2]

    assert [server.client.create("pods", POD), server.client.create("pods", POD)] == [True, False]
    assert server.client.patch("pods", "rewind-0", {}) == POD
    server.client.delete("pods", POD)
    assert not server.client.evict(POD)

    assert [method for method, *_ in server.requests[-2:]] == ["DELETE", "POST"]


def test_a_server_of_another_authority_is_not_trusted(server, tmp_path, monkeypatch):
    monkeypatch.setattr(api, "OUTAGE_MAX_S", 0)
    trustme.CA().cert_pem.write_to_path(tmp_path / "ca.crt")

    with pytest.raises(api.JobError, match="certificate verify failed"):
        server.client.get("pods", "rewind-0")
