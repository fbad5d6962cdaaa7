"""The examples in Go, Java and C#. They need their toolchains, so only `tox -e languages` runs this file."""

import json
import socket
import tomllib
from collections import Counter
from contextlib import ExitStack, closing
from dataclasses import dataclass
from itertools import count
from select import select
from signal import SIGTERM
from urllib.parse import urlsplit

import pytest
from fakes.proxy import running_proxy
from gateways.banks import LANGUAGES, Bank, BankProcess, lines_in
from gateways.running import WAIT_S
from real_nodes.cluster import RealCluster
from real_nodes.keyed_cluster import KeyedCluster
from real_nodes.runbook import put_back, take_snapshot
from waiting import until

import rewind
from rewind import NewEvent
from rewind.app import Codec, Commands
from rewind_node.tools.local.demo import free_port_base

pytestmark = pytest.mark.timeout(900)
each_language = pytest.mark.parametrize("language", LANGUAGES)

ACCOUNTS = [f"/ä😀+&#%;{number}" for number in range(4)]
ROUND_COMMANDS = 12
FORMATTERS = {
    "go": "gofmt -d .",
    "java": "google-java-format --dry-run *.java",
    "csharp": "dotnet format whitespace --folder --exclude obj --verify-no-changes",
}


@dataclass
class Deposited:
    cents: int
    balance: int


def deposit(**fields):
    return NewEvent("Deposited", json.dumps({"cents": 1, "balance": 1, **fields}).encode())


def balances_in(path):
    return json.loads(path.read_bytes())["balances"] if path.exists() else None


@pytest.fixture(scope="module")
def banks(tmp_path_factory):
    return {language: Bank(language, tmp_path_factory.mktemp(language)) for language in LANGUAGES}


@pytest.fixture
def stack():
    with ExitStack() as entered:
        yield entered


@pytest.fixture
def settings(caller, context):
    """Return the variables of the banks that a test starts. It may change them."""
    return {"GATEWAY": caller.url, "GATEWAY_CONTEXT": context, "COMMAND_TIMEOUT": "600"}


@pytest.fixture
def run(not_waiting_for_answers, banks, settings, stack, tmp_path):  # noqa: ARG001
    """Return a function that starts a part of a bank, and sends it some lines."""
    numbers = count()

    def run(language, *words, lines=()):
        part = BankProcess(banks[language], tmp_path / f"{language}-{words[0]}-{next(numbers)}", words, settings)
        stack.enter_context(closing(part)).send(*lines)
        return part

    return run


class Load:
    """All parts of all banks, on the same accounts. Each command has its own amount, which a double would round."""

    def __init__(self, run, folder):
        self._run, self._folder = run, folder
        self._sent = {language: [] for language in LANGUAGES}
        self._amounts = count(2**53 + 1, 2)
        self._parts = {}
        self.restart()

    def restart(self):
        """Kill all parts and start them again. Each writer then repeats all commands of another language."""
        for part in self._parts.values():
            part.close()
        self._sent = {language: self._sent[LANGUAGES[index - 1]] for index, language in enumerate(LANGUAGES)}
        for language, lines in self._sent.items():
            self._parts[language, "execute"] = self._run(language, "execute", lines=lines)
            self._parts[language, "project"] = self._run(language, "project", self._folder / f"{language}.json")
            self._parts[language, "work"] = self._run(
                language, "work", language, self._folder / f"{language}.txt", "start"
            )

    def during(self, fault):
        """Cause a fault amid a round of commands, and wait for their answers."""
        for language, lines in self._sent.items():
            for number in range(ROUND_COMMANDS):
                cents = next(self._amounts)
                lines.append(f"é😀{cents} deposit {ACCOUNTS[number % len(ACCOUNTS)]} {cents}")
                self._parts[language, "execute"].send(lines[-1])
        self._wait(lambda: min(self._unanswered()) < ROUND_COMMANDS, "the round has begun")
        fault()
        self._wait(lambda: not any(self._unanswered()), "all commands are answered")

    def _unanswered(self):
        return [len(lines) - len(self._parts[language, "execute"].lines) for language, lines in self._sent.items()]

    def _wait(self, condition, complaint):
        def holds():
            assert not {name: part.errors for name, part in self._parts.items() if part.process.poll() is not None}
            return condition()

        until(holds, complaint, limit_s=2 * WAIT_S)

    def check(self, store):
        events = [(each, json.loads(each.data)) for each in store.read_all(types=["Deposited"])]
        sent = [line.split() for lines in self._sent.values() for line in lines]
        stored = sorted((each.stream, data["cents"]) for each, data in events)
        assert stored == sorted((f"account-{account}", int(cents)) for _, _, account, cents in sent)
        balances = Counter()
        for each, data in events:
            balances[each.stream] += data["cents"]
            assert data["balance"] == balances[each.stream]
        letters = [f"{each.stream} {each.version} {data['cents']}" for each, data in events]
        for language in LANGUAGES:
            self._check_readers(store, language, balances, letters)

    def _check_readers(self, store, language, balances, letters):
        def by_stream(lines):
            return sorted(dict.fromkeys(lines), key=lambda line: line.split()[0])

        model = self._folder / f"{language}.json"
        self._wait(lambda: Counter(balances_in(model)) >= balances, f"the read model in {language} has caught up")
        self._wait(lambda: store.group_status(language).lag == 0, f"the group in {language} has caught up")
        assert balances_in(model) == balances, language
        assert by_stream(lines_in(self._folder / f"{language}.txt")) == by_stream(letters), language


def test_nothing_is_lost_or_doubled_while_leaders_the_gateway_and_the_banks_are_killed(
    run, settings, start, stack, tmp_path
):
    cluster = stack.enter_context(KeyedCluster(tmp_path))
    cluster.serve().wait_secure()
    user = cluster.user("bank", "--read", "default", "--append", "default", "--consume", "default/*")
    words = ("--credentials", cluster.user("gateway"), "gateway", "--listen")
    cluster.wait_map_known()
    store = stack.enter_context(rewind.connect(cluster.servers, credentials=cluster.key, timeout=WAIT_S))
    gateways = [start(*words, "127.0.0.1:0")]
    address = urlsplit(gateways[0].url())
    proxy, answers = stack.enter_context(running_proxy(address.port)), count(1)
    proxy.cuts = lambda piece: b'"version":' in piece and next(answers) % 17 == 0
    key = tomllib.loads(user.read_text("utf-8"))["secret-key"]
    settings.update(GATEWAY=f"http://127.0.0.1:{proxy.port}", GATEWAY_KEY=key, GATEWAY_CONTEXT="")
    load = Load(run, tmp_path)

    def leave_tombstones():
        for stream in store.streams():
            store.erase_fields(stream, [1], ["absent"])

    def kill_leader():
        cluster.kill(leader := cluster.leader(store.partition_of(f"account-{ACCOUNTS[0]}")))
        cluster.wait_replaced(leader)
        cluster.start_node(leader)
        cluster.wait_serving()

    def kill_gateway():
        gateways[-1].close()
        gateways.append(start(*words, address.netloc))
        gateways[-1].url()

    def stop_gateway():
        assert gateways[-1].terminate() == 0
        kill_gateway()

    for fault in (leave_tombstones, kill_leader, stop_gateway, load.restart, kill_gateway, kill_leader):
        load.during(fault)
    proxy.cuts = lambda _: False
    load.during(kill_gateway)  # This also ends the leases of the pages that were cut.

    load.check(store)


@each_language
def test_the_source_is_formatted(banks, language):
    assert banks[language].shell(FORMATTERS[language]) == ""


@each_language
def test_a_command_reads_all_pages_and_shares_its_id_with_python(run, store, language):
    accounts = Commands(store, Codec(Deposited), int, lambda balance, event: balance + event.cents)
    store.append("account-😀", [deposit() for _ in range(1001)])
    accounts.execute("account-😀", lambda _: [Deposited(1, 1002), Deposited(1, 1003)], id="é😀1")

    bank = run(language, "execute", lines=["é😀1 deposit 😀 2", "x deposit 😀 -1", "é😀2 deposit 😀 7"])

    assert (bank.wait(), bank.lines) == (0, ["é😀1 ok", "x rejected: the amount is out of range", "é😀2 ok"])
    assert list(accounts.execute("account-😀", lambda _: [Deposited(0, 0)], id="é😀2").events) == [Deposited(7, 1010)]


@each_language
def test_a_command_accepts_a_truncation_that_deleted_nothing(run, store, language):
    store.append("account-a", deposit())
    store.truncate_stream("account-a", before=1)

    bank = run(language, "execute", lines=["1 deposit a 1"])

    assert (bank.wait(), bank.lines) == (0, ["1 ok"]), bank.errors
    assert [each.type for each in store.read("account-a")] == ["Deposited", "$truncated", "Deposited"]


@each_language
def test_each_part_refuses_erased_and_unknown_events(run, store, tmp_path, language):
    store.append("account-unknown", NewEvent("Frozen", b"{}"))
    for name in ("erased", "field", "deleted"):
        store.append(f"account-{name}", deposit())
    store.erase("account-erased", [1])
    store.erase_fields("account-field", [1], ["cents"])
    store.delete_stream("account-deleted")
    store.append("account-imported", NewEvent("$truncated", b'{"before":10}', metadata={"time": "2020-01-01T00:00Z"}))
    reasons = {"unknown": "unknown type Frozen", "erased": "is erased", "field": "cents"}

    for name, reason in (reasons | {"deleted": "EventsDeleted", "imported": "were deleted"}).items():
        bank = run(language, "execute", lines=[f"1 deposit {name} 1"])
        assert (bank.wait(), reason in bank.errors) == (1, True), bank.errors
    projection, worker = (
        run(language, "project", tmp_path / "model"),
        run(language, "work", "g", tmp_path / "letters", "start"),
    )

    assert (projection.wait(), any(each in projection.errors for each in reasons.values())) == (1, True)
    until(lambda: all(each in worker.errors for each in reasons.values()), "the worker has refused all three")
    assert not balances_in(tmp_path / "model")
    assert not lines_in(tmp_path / "letters")


@each_language
def test_a_failed_handler_is_retried_and_a_failed_commit_is_not(run, store, settings, stack, tmp_path, language):
    proxy, sent = stack.enter_context(running_proxy(urlsplit(settings["GATEWAY"]).port)), []
    proxy.cuts, settings["GATEWAY"] = sent.append, f"http://127.0.0.1:{proxy.port}"
    store.append("account-a", deposit())
    folder = tmp_path / "missing"

    assert run(language, "project", folder / "model").wait() == 1
    run(language, "work", "g", folder / "letters", "start")
    until(lambda: b'"retry_after":2' in b"".join(sent), "the worker has sent a nack")
    folder.mkdir()

    until(lambda: lines_in(folder / "letters") == ["account-a 1 1"], "the event has come again")


@each_language
def test_a_new_group_gets_no_old_event_and_a_stop_repeats_none(run, store, tmp_path, language):
    streams, letters = [f"account-{number}" for number in range(300)], tmp_path / "letters"
    store.append("account-old", deposit())
    worker = run(language, "work", "g", letters)
    until(
        lambda: [len(each.partitions) for each in store.groups()] == [len(store._calls.partitions)],
        "the group has started in all partitions",
    )
    worker.process.terminate()  # It is waiting for a page.
    worker.wait()
    for stream in streams:
        store.append(stream, deposit())

    while len(handled := lines_in(letters)) < len(streams):
        worker = run(language, "work", "g", letters)
        until(lambda: len(lines_in(letters)) >= min(len(handled) + 60, len(streams)))
        worker.process.terminate()
        assert worker.wait() == (128 + SIGTERM if language == "java" else 0), worker.errors
        until(lambda: store.group_status("g").lag == len(streams) - len(lines_in(letters)), "all are answered")

    assert sorted(lines_in(letters)) == sorted(f"{stream} 1 1" for stream in streams)


@each_language
def test_a_command_ends_at_its_deadline_if_an_answer_stalls(run, settings, stack, language):
    server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    server.settimeout(WAIT_S)
    settings.update(GATEWAY=f"http://127.0.0.1:{server.getsockname()[1]}", COMMAND_TIMEOUT="3")

    bank = run(language, "execute", lines=["1 deposit a 1"])
    until(lambda: bank.process.poll() is not None or select([server], [], [], 0)[0], "the bank has connected")
    if bank.process.poll() is None:  # On a busy machine, the deadline may pass before the request.
        connection = stack.enter_context(server.accept()[0])
        if connection.recv(4096):
            connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n{")

    assert (bank.wait(), "the outcome is unknown" in bank.errors) == (1, True), bank.errors


def test_read_models_outlast_a_silent_connection_and_end_at_a_final_problem(run, store, settings, stack, tmp_path):
    proxy = stack.enter_context(running_proxy(urlsplit(settings["GATEWAY"]).port))
    settings["GATEWAY"] = f"http://127.0.0.1:{proxy.port}"
    parts = [run(language, "project", tmp_path / language) for language in LANGUAGES]
    until(lambda: all((tmp_path / each).exists() for each in LANGUAGES), "all have subscribed")

    proxy.forget_all()
    large = deposit(note="€" * 100_000, nested=json.loads("[" * 100 + "]" * 100))
    store.append("account-a", [NewEvent("$timers", b"{}"), large])

    until(lambda: all(balances_in(tmp_path / each) == {"account-a": 1} for each in LANGUAGES), "all have resumed")
    store.delete_context(settings["GATEWAY_CONTEXT"])
    assert [(part.wait(), "ContextNotFound" in part.errors) for part in parts] == [(1, True)] * 3


def test_restarted_read_models_and_running_workers_notice_lost_events(run, settings, start, stack, tmp_path):
    cluster = stack.enter_context(RealCluster(tmp_path / "nodes", nodes=1, partitions=1, port_base=free_port_base(1)))
    words = ("--servers", cluster.serve().servers, "gateway", "--listen")
    gateway = start(*words, "127.0.0.1:0")
    settings.update(GATEWAY=gateway.url(), GATEWAY_CONTEXT="")
    take_snapshot(cluster, *cluster.nodes)
    assert run("go", "execute", lines=["1 deposit a 1"]).wait() == 0
    workers = [run(each, "work", each, tmp_path / f"{each}.txt", "start") for each in LANGUAGES]
    projections = [run(each, "project", tmp_path / each) for each in LANGUAGES]
    until(
        lambda: all(balances_in(tmp_path / each) and lines_in(tmp_path / f"{each}.txt") for each in LANGUAGES),
        "all have the event",
    )

    for each in (gateway, *projections):
        each.close()
    put_back(cluster, *cluster.nodes)
    with rewind.connect(cluster.serve().servers, timeout=WAIT_S) as store:
        store.append("account-b", [deposit(), deposit()])
    start(*words, urlsplit(settings["GATEWAY"]).netloc)
    projections = [run(each, "project", tmp_path / each) for each in LANGUAGES]

    assert [(part.wait(), "EventsLost" in part.errors) for part in workers + projections] == [(1, True)] * 6
