"""The HTTP port: idle and slow connections, TLS, and certificate renewal."""

import asyncio
import codecs
import os
import ssl
from pathlib import Path

import pytest
import trustme
from cryptography.hazmat.primitives import serialization
from node_cores.http_api import LIVEZ, OK, WAIT_MAX_S, Http, application, snapshot, until_closed
from waiting import until_async

from rewind_cluster.access.tls import Certificate, read_certificate
from rewind_node.admin import connections
from rewind_node.admin.connections import CONNECTIONS_MAX, TLS_HANDSHAKE
from rewind_node.admin.lookup_client import LookupClient
from rewind_node.admin.lookups import LOOKUP_CODEC, Found
from rewind_node.admin.process import AdminProcess
from rewind_node.admin.routes import Application, State
from rewind_node.config.options import HttpOptions
from rewind_node.exits import UsageError

STATUS = LIVEZ.replace(b"livez", b"api/status")
unfinished = pytest.mark.parametrize(
    "sent", [b"", LIVEZ[:-2], TLS_HANDSHAKE], ids=["nothing", "half a question", "half a handshake"]
)


class Issued:
    """A certificate with its key in a folder, and a client's trust in it alone."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        authority = trustme.CA()
        made = authority.issue_cert("127.0.0.1")
        self.certificate, self.key = folder / "http.crt", folder / "http.key"
        self.files = (str(self.certificate), str(self.key))
        made.cert_chain_pems[0].write_to_path(self.certificate)
        made.private_key_pem.write_to_path(self.key)
        self.trust = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        authority.configure_trust(self.trust)


@pytest.fixture
def issued(tmp_path) -> Issued:
    return Issued(tmp_path)


@pytest.fixture
def state() -> State:
    state = State(lambda: 0.0)
    state.take(snapshot())
    return state


@pytest.fixture
def logged() -> list[str]:
    return []


@pytest.fixture
def http(state, issued, logged) -> Http:
    return Http(application(state, tls=issued.files), Certificate(*issued.files, lambda text, **_: logged.append(text)))


@pytest.mark.slow
@pytest.mark.asyncio
@unfinished
async def test_idle_connections_do_not_block_other_requests(http, issued, monkeypatch, sent):
    monkeypatch.setattr(connections, "REQUEST_TIMEOUT_S", 3600)

    async with http:
        idle = []
        for _ in range(2 * CONNECTIONS_MAX):
            reader, writer = await http.connect()
            writer.write(sent)
            idle.append(reader)

        assert [await http.ask(), await http.ask(tls=issued.trust)] == [OK, OK]
        for reader in idle[:CONNECTIONS_MAX]:
            await until_closed(reader)


@pytest.mark.asyncio
@unfinished
async def test_a_connection_without_a_request_is_closed(http, monkeypatch, sent):
    monkeypatch.setattr(connections, "REQUEST_TIMEOUT_S", 0.05)

    async with http:
        reader, writer = await http.connect()
        writer.write(sent)

        await until_closed(reader)


@pytest.mark.slow
@pytest.mark.asyncio
async def test_a_request_that_waits_for_the_node_outlasts_the_request_timeout(state, monkeypatch):
    monkeypatch.setattr(connections, "REQUEST_TIMEOUT_S", 2)
    lookups = asyncio.Queue()
    node = LookupClient(lookups.put_nowait)

    async with Http(Application(state, node, HttpOptions(), os.getpid())) as http:
        asking = asyncio.create_task(http.ask(LIVEZ.replace(b"livez", b"api/contexts")))
        lookup = LOOKUP_CODEC.decode(await lookups.get())
        later, _ = await http.connect()
        await until_closed(later)
        node.take(LOOKUP_CODEC.encode(Found(lookup.request, [])))

        assert await asking == OK


@pytest.mark.asyncio
async def test_a_connection_that_does_not_read_its_answer_is_closed(state, monkeypatch):
    monkeypatch.setattr(connections, "RESPONSE_TIMEOUT_S", 0.05)
    state.take(snapshot(cluster_id="x" * 10_000_000))

    async with Http(application(state)) as http:
        reader, writer = await http.connect()
        writer.write(STATUS)
        await asyncio.wait_for(reader.readexactly(1), WAIT_MAX_S)
        await until_async(lambda: not http.open_count)


@pytest.mark.asyncio
async def test_with_a_certificate_only_probes_are_answered_in_plain_whatever_a_header_says(http, issued):
    async with http:
        assert await http.ask(STATUS, issued.trust) == OK
        assert await http.ask(LIVEZ) == OK
        assert b" 403 " in await http.ask(STATUS.replace(b"Host", b"X-Forwarded-Proto: https\r\nHost"))


@pytest.mark.asyncio
async def test_a_renewed_certificate_is_served_as_soon_as_both_files_are_there(http, issued, logged, tmp_path):
    renewed = Issued(tmp_path / "renewed")

    async with http:
        renewed.certificate.replace(issued.certificate)
        halfway = [await http.ask(tls=issued.trust) for _ in range(2)]
        renewed.key.replace(issued.key)

        assert halfway == [OK, OK]
        assert logged.count("the certificate of HTTP is not renewed") == 1
        with pytest.raises(ssl.SSLCertVerificationError):
            await http.ask(tls=issued.trust)
        assert await http.ask(tls=renewed.trust) == OK


def test_files_that_were_saved_on_windows_are_read(issued):
    for path in (issued.certificate, issued.key):
        path.write_bytes(codecs.BOM_UTF8 + path.read_bytes().replace(b"\n", b"\r\n"))

    assert read_certificate(*issued.files)


def lock(key: Path) -> None:
    secret = serialization.load_pem_private_key(key.read_bytes(), None)
    locking = serialization.BestAvailableEncryption(b"password")
    key.write_bytes(secret.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, locking))


@pytest.mark.parametrize(
    ("spoil", "complaint"),
    [
        (Path.unlink, "--http-key: .* cannot be read: No such file"),
        (lambda key: key.write_text("nothing"), "not a certificate and its key"),
        (lambda key: Issued(key.parent / "other").key.replace(key), "key values mismatch"),
        (lock, "needs a password"),
    ],
)
def test_a_node_does_not_start_with_files_that_it_cannot_use(issued, spoil, complaint):
    spoil(issued.key)

    with pytest.raises(UsageError, match=complaint):
        AdminProcess("127.0.0.1", 0, HttpOptions(tls=issued.files))
