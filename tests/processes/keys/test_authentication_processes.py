"""Authentication and authorization on real nodes: valid credentials work, and each failure has its own message."""

import json
import stat

import pytest
from real_nodes.keyed_cluster import KeyedCluster, command
from waiting import until

import rewind
from rewind import NewEvent
from rewind_node.tools.local.local_cluster import readiness_problem

pytestmark = pytest.mark.processes

FOREVER_S = 3000  # seconds, far more than a test may take, so a call that fails has not waited for its timeout


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    with KeyedCluster(tmp_path_factory.mktemp("secure")) as cluster:
        cluster.serve().wait_secure()
        cluster.admin("context", "create", "orders")
        yield cluster


@pytest.fixture(scope="module")
def mailer(secure):
    return secure.user("mailer", "--read", "orders", "--consume", "orders/mail-*")


def complaint(*words):
    output = command("--timeout", FOREVER_S, *words)
    assert output.code == 1
    return output.err


def test_a_file_is_all_that_an_application_needs(secure, monkeypatch):
    file = secure.user("shop", "--append", "orders", "--read", "orders")

    with rewind.connect(f"rewind://{secure.servers}/orders?credentials={file}") as store:
        store.append("order-1", NewEvent("Placed", b"1"))
    monkeypatch.setenv("REWIND_CREDENTIALS", file.read_text())
    with rewind.connect(context="orders") as store:
        assert [event.data for event in store.read("order-1")] == [b"1"]

    assert {stat.S_IMODE(path.stat().st_mode) for path in (file, secure.key)} == {0o600}
    assert "insecure" not in file.read_text()
    assert command("context", "list", "--json").out.count("\n") == 1
    assert secure.security() == ""


@pytest.mark.asyncio
async def test_a_member_of_a_group_needs_the_permission_for_that_group(secure, mailer):
    secure.admin("--context", "orders", "append", "order-2", "--type", "Paid", "--data", "2")

    async with rewind.connect_async(context="orders", credentials=mailer) as store:
        async with store.group("mail-out", types=["Paid"]) as group:
            assert (await anext(aiter(group))).event.stream == "order-2"
        with pytest.raises(rewind.AccessDenied, match="grant mailer --consume orders/billing"):
            async with store.group("billing") as group:
                await anext(aiter(group))


def test_a_client_without_credentials_learns_how_to_get_them(secure):
    address = secure.nodes[0].address

    output = complaint("--servers", address, "status")

    assert (
        f"{address} wants credentials: give --credentials FILE; an administrator makes one: rewind user add" in output
    )


def test_a_wrong_cluster_key_is_reported_by_client_and_node(secure, mailer, tmp_path):
    lines = [line for line in mailer.read_text().splitlines() if not line.startswith("cluster-keys")]
    other = tmp_path / "other.rewind"
    other.write_text("\n".join([*lines, f'cluster-keys = ["{"12" * 32}"]']))

    output = complaint("--credentials", other, "status")

    assert (
        f"has another cluster key than {other}: is it the right cluster? If its key was changed: rewind user" in output
    )
    until(lambda: "it has another cluster key" in secure.nodes[0].log_file.read_text(), "the node logs it too")


def test_a_missing_permission_is_reported_with_the_command_that_grants_it(mailer):
    output = complaint("--credentials", mailer, "--context", "orders", "append", "a", "--type", "A", "--data", "1")

    assert "mailer may read orders, not append to it: rewind user grant mailer --append orders" in output


def test_a_client_with_credentials_refuses_a_node_without_a_key(secure, mailer, make_cluster):
    plain = make_cluster(nodes=1).serve()

    for file in (mailer, secure.key):
        output = complaint("--servers", plain.servers, "--credentials", file, "status")

        assert f"{plain.servers} does not encrypt, and {file} wants it: give the node its key" in output


def test_a_port_that_speaks_no_zeromq_is_reported(secure, mailer):
    for credentials in ("", mailer):
        output = complaint("--servers", secure.nodes[0].http_address, "--credentials", credentials, "status")

        assert "does not speak ZeroMQ" in output


def test_one_address_that_refuses_does_not_keep_a_client_from_the_others(secure, mailer):
    first = secure.nodes[0]

    assert command("--servers", f"{first.peer_address},{first.address}", "--credentials", mailer, "status").code == 0


def test_removing_a_user_ends_what_it_has_open_and_nothing_of_others(secure):
    goes, stays = (secure.user(name, "--read", "default", "--append", "default") for name in ("goes", "stays"))
    with (
        rewind.connect(credentials=goes, timeout=FOREVER_S) as gone,
        rewind.connect(credentials=stays) as staying,
        gone.subscribe() as ended,
        staying.subscribe() as going_on,
    ):
        gone.append("news", NewEvent("Before", b""))
        assert next(ended).type == next(going_on).type == "Before"

        secure.admin("user", "remove", "goes")
        secure.wait_map_known()
        staying.append("news", NewEvent("After", b""))

        with pytest.raises(rewind.AccessDenied):
            next(ended)
        with pytest.raises(rewind.AccessDenied):
            gone.version("news")
        with pytest.raises(rewind.AccessDenied, match="nothing was written"):
            gone.append("news", NewEvent("Late", b""))
        assert next(going_on).type == "After"
    output = complaint("--credentials", goes, "status")
    assert f"does not know the key of {goes}: ask for a new file: rewind user renew goes" in output


def test_revoking_one_permission_leaves_the_others(secure):
    secure.admin("context", "create", "stock")
    file = secure.user("clerk", "--read", "stock", "--append", "stock")
    with rewind.connect(context="stock", credentials=file) as store, store.subscribe() as events:
        store.append("a", NewEvent("Own", b""))

        secure.admin("user", "revoke", "clerk", "--append", "stock")
        secure.admin("--context", "stock", "append", "a", "--type", "Other", "--data", "1")

        assert [next(events).type, next(events).type] == ["Own", "Other"]
        with pytest.raises(rewind.AccessDenied):
            store.append("a", NewEvent("Own", b""))
        secure.admin("user", "revoke", "clerk", "--read", "stock")
        with pytest.raises(rewind.AccessDenied):
            next(events)


def test_both_keys_of_a_user_are_valid_until_one_is_dropped(secure, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def holding(*step):
        secure.admin("user", *step)
        secure.wait_map_known()
        return {file.name for file in tmp_path.iterdir() if command("--credentials", file, "status").code == 0}

    assert holding("add", "app") == {"app.rewind"}
    assert holding("renew", "app") == {"app.rewind", "app.2.rewind"}
    assert holding("renew", "app", "--drop-new") == {"app.rewind"}
    assert holding("renew", "app") == {"app.rewind", "app.3.rewind"}
    assert holding("renew", "app", "--drop-old") == {"app.3.rewind"}
    assert holding("renew", "app", "--now") == {"app.4.rewind"}


def test_a_file_is_never_overwritten_and_no_user_is_added_without_its_file(secure, mailer):
    before = mailer.read_text()

    output = complaint(
        "--servers", secure.servers, "--credentials", secure.key, "user", "add", "twin", "--file", mailer
    )

    assert "exists and is left as it is" in output
    assert mailer.read_text() == before
    assert "twin" not in secure.admin("user", "list")


def test_lists_show_users_and_audit_entries_and_logs_hold_no_secret(secure, mailer):
    token = secure.admin("token", "add", "browser", "--read", "orders").strip()
    with rewind.connect(context="orders", credentials=mailer) as store:
        store.version("somebodys-name")
        until(lambda: "connections from 127.0.0.1" in secure.admin("user", "list"), "mailer is seen")

    entries = [json.loads(line) for line in secure.admin("user", "log", "--json").splitlines()]
    logs = "".join(node.log_file.read_text() for node in secure.nodes)

    added = next(entry for entry in entries if entry["what"] == "added mailer: read orders, consume orders/mail-*")
    assert (added["by"], added["host"]) == ("(administrator)", "127.0.0.1")
    assert json.loads(secure.admin("token", "list", "--json")) == {"token": "browser", "read": ["orders"]}
    assert "a client uses a context" in logs
    secrets = [part for file in (mailer, secure.key) for part in file.read_text().split('"') if len(part) == 64]
    assert [each for each in (token, "somebodys-name", *secrets) if each in logs] == []


@pytest.mark.parametrize(
    ("has_key", "sentence"),
    [(True, "n4 has another cluster key than {}: copy cluster.key from there"), (False, "{} wants the cluster key")],
)
def test_a_node_without_the_clusters_key_does_not_join_and_says_why(secure, tmp_path, has_key, sentence):
    seed = secure.nodes[0].peer_address
    with KeyedCluster(tmp_path, nodes=1) as stranger:
        (node,) = stranger.nodes
        stranger.more = [*(stranger.locked if has_key else ()), "--name", "n4", "--seeds", seed]

        stranger.start()

        until(lambda: sentence.format(seed) in readiness_problem(node), "/readyz reports it")
        until(lambda: node.log_file.read_text().count(sentence.format(seed)) == 1, "the log reports it once")
    assert "n4" not in secure.admin("node", "list")


@pytest.mark.parametrize(("permission", "scope"), [("read", "orders"), ("consume", "orders/billing")])
def test_a_user_who_may_read_or_consume_gets_one_order(secure, permission, scope):
    secure.admin("--context", "orders", "append", "order-3", "--type", "Sent", "--data", "3")
    file = secure.user(f"only-{permission}", f"--{permission}", scope)

    with rewind.connect(context="orders", credentials=file) as store, store.subscribe(ordered=True) as subscription:
        assert next(subscription) == next(store.read_all(ordered=True))


def test_a_user_who_may_only_append_is_denied_a_cut(secure):
    with rewind.connect(context="orders", credentials=secure.user("only-append", "--append", "orders")) as store:
        with pytest.raises(rewind.AccessDenied, match=r"one order over all partitions: .*--read orders"):
            next(store.read_all(ordered=True))
        with pytest.raises(rewind.AccessDenied, match="--read orders"):
            next(store.subscribe(ordered=True))


def test_only_a_user_who_may_read_is_shown_a_group_and_its_oldest_event(secure):
    secure.admin("--context", "orders", "append", "secret-1", "--type", "Paid", "--data", "2")
    secure.admin("--context", "orders", "group", "reset", "stuck", "--to", "start")
    reader, writer = (secure.user(f"may-{verb}", f"--{verb}", "orders") for verb in ("read", "append"))

    shown, denied = (
        command("--credentials", file, "group", "show", "stuck", "--context", "orders") for file in (reader, writer)
    )

    assert (shown.code, "oldest unsettled in partition" in shown.out) == (0, True)
    assert (denied.code, denied.out) == (1, "")
    assert "rewind user grant may-append --read orders" in denied.err
