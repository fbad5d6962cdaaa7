"""The recipes of `docs/operate/copying.md`, run as written on clusters that each have their own key."""

import json
from contextlib import contextmanager
from dataclasses import dataclass
from subprocess import CalledProcessError

import pytest
from manual import block
from real_nodes.cluster import WAIT_MAX_S
from real_nodes.keyed_cluster import KeyedCluster, command, key_command
from real_nodes.shell import run_script

import rewind
from rewind import NewEvent
from rewind.app import Codec, Commands
from rewind.formats.lines import deleting_line

pytestmark = pytest.mark.processes

EVENT = NewEvent("Placed", b"{}")
SECRETS = ("Ada Lovelace", "192.0.2.77", "ada@example.org")


@dataclass
class Paid:
    cents: int


def recipe(name):
    return f"export REWIND_TIMEOUT={WAIT_MAX_S}\n" + block(f"copying-{name}")


def new_cluster(folder):
    folder.mkdir()
    return KeyedCluster(folder, nodes=1)


def connect(cluster, context="shop", credentials=None):
    return rewind.connect(cluster.servers, context=context, credentials=credentials or cluster.key, timeout=WAIT_MAX_S)


def options_of(cluster):
    return f"--servers {cluster.servers} --credentials {cluster.key}"


def variables_of(cluster):
    return f"export REWIND_SERVERS={cluster.servers} REWIND_CREDENTIALS={cluster.key} REWIND_TIMEOUT={WAIT_MAX_S}\n"


@pytest.fixture
def live(tmp_path):
    with new_cluster(tmp_path / "live") as cluster:
        cluster.serve().wait_secure()
        yield cluster


@pytest.fixture
def shop(live):
    """Return an ordered context with a deleted stream, a mark, and a group that has caught up."""
    with connect(live, "default") as store:
        shop = store.with_context(store.create_context("shop", ordered=True).name)
        for stream in ("deleted", "order-1", "deleted", "order-2"):
            shop.append(stream, EVENT)
        shop.append_many([], marks={"billed": shop.delete_stream("deleted").position})
        live.admin("--context", "shop", "group", "reset", "mailer", "--to", "now")
        yield shop


def back_up(cluster):
    """Take a backup into a cluster's own repository, and return the words that name the repository and its key."""
    repository, key = cluster.directory / "backups", cluster.directory / "backup.key"
    if not key.exists():
        repository.mkdir()
        key_command(key)
    run_script(f"{variables_of(cluster)}rewind backup run {repository} --backup-key {key}")
    return f"{repository} --backup-key {key}"


@contextmanager
def restored(backup, folder, options=""):
    with new_cluster(folder / "restored") as cluster:
        run_script(f"rewind-node restore {backup} --data-dir {cluster.nodes[0].directory} {options}")
        yield cluster.serve()


def assert_only_new_events_are_work(store):
    store.append("order-3", EVENT)
    assert [each.stream for each in store.read_all(after=store.mark("billed"))] == ["order-3"]
    with store.group("mailer") as group:
        assert next(iter(group)).event.stream == "order-3"


def test_a_tenant_moves_into_a_cluster_of_its_own(live, shop, tmp_path):
    for context, secret in zip(("default", shop.create_context("other").name), SECRETS, strict=False):
        shop.with_context(context).append("--it's a \\ stream ", NewEvent("Noted", json.dumps(secret).encode()))
    live.user("tenant", "--administer", "shop")
    live.user("neighbour", "--read", "*")
    live.admin("token", "add", "support", "--read", "*")
    events = list(reader := shop.read_all())

    with restored(back_up(live), tmp_path) as new:
        run_script(variables_of(new) + recipe("tenant").replace("d.example:7070", new.servers))
        new.admin("user", "remove", "neighbour")
        new.admin("token", "remove", "support")
        new.admin("user", "renew", "tenant", "--now", "--file", tmp_path / "new.rewind")
        run_script(variables_of(new) + "rewind settings defrag-every 1s; rewind deletions --wait")
        back_up(new)
        live.admin("context", "delete", "shop", "--yes")

        with connect(new, "default") as store:
            assert sorted(each.name for each in store.contexts()) == ["default", "shop"]
            assert [each.type for each in store.read_all()] == ["$deleted"]
        with connect(new, credentials=tmp_path / "new.rewind") as moved:
            assert list(moved.read_all()) == events
            assert_only_new_events_are_work(moved)
            assert [each.stream for each in moved.read_all(after=reader.checkpoint)] == ["order-3"]
        assert (secrets_on(live), secrets_on(new)) == (SECRETS[:2], ())


def undelete(trial, live, folder):
    script = recipe("undelete").replace("--servers 127.0.0.1:7070", options_of(trial))
    run_script(script.replace("--servers a.example:7070", options_of(live)), folder)


def test_a_deleted_context_comes_back(live, shop, tmp_path):
    user = live.user("tenant", "--administer", "shop")
    events = {each.position: each.id for each in shop.read_all()}
    until = shop.with_context("default").append("other", EVENT).time.isoformat()
    back_up(live)
    shop.erase("order-1", [1])
    list(reader := shop.read_all())
    shop.delete_context("shop")

    with restored(back_up(live), tmp_path, f"--no-retention --undo-protections --until {until}") as trial:
        undelete(trial, live, tmp_path)

    with connect(live, credentials=user) as back:
        assert {each.position: each.id for each in back.read_all() if each.stream != "$gaps"} == events
        assert_only_new_events_are_work(back)
        with pytest.raises(rewind.InvalidArgument):
            list(back.read_all(after=reader.checkpoint))
        back.erase("order-1", [1])
        live.admin("context", "retention", "shop", "--max-age", "30d", "--yes")
        live.admin("context", "limit", "shop", "--max-bytes", "20GB")
        live.admin("--context", "shop", "group", "reset", "mailer", "--to", "start")
        with back.group("mailer") as group:
            assert next(each.event for each in group if each.event.stream == "order-1").erased
        assert back.contexts()[0].max_age.days == 30


def test_a_context_that_an_application_has_created_again_is_not_mixed_with_the_old_one(live, shop, tmp_path):
    with restored(back_up(live), tmp_path) as trial:
        shop.delete_context("shop")
        live.admin("context", "create", "shop", "--ordered")
        live.admin("--context", "shop", "append", "order-3", "--type", "Placed", "--data", "{}")

        with pytest.raises(CalledProcessError):
            undelete(trial, live, tmp_path)

        (tmp_path / "later.jsonl").write_text(live.admin("--context", "shop", "export"), "utf-8")
        live.admin("context", "delete", "shop", "--yes")
        undelete(trial, live, tmp_path)
        live.admin("--context", "shop", "import", tmp_path / "later.jsonl", "--to-groups")

    with connect(live) as back:
        assert [each.stream for each in back.read_all(after=back.mark("billed"))] == ["order-3"]


def test_a_user_who_may_only_append_imports_a_whole_export_but_no_continued_erasure(live, shop, tmp_path):
    def import_into(context, text):
        (tmp_path / "lines").write_text(text, "utf-8")
        shop.create_context(context)
        options = "--credentials", user, "--timeout", WAIT_MAX_S, "--context", context
        return command(*options, "import", tmp_path / "lines")

    def export(*options):
        return live.admin("--context", "shop", "export", *options)

    user = live.user("loader", "--append", "copy*")
    time = shop.append("order-1", EVENT).time.isoformat()
    first = export("--until", time)
    shop.erase("order-1", [1])
    parts = first + export("--after", time)

    whole, continued = import_into("copy1", export()), import_into("copy2", parts)

    assert [(each.code, "--read" in each.err) for each in (whole, continued)] == [(0, True), (1, True)]
    live.admin("user", "grant", "loader", "--read", "copy*")
    assert import_into("copy1", export())[::2] == (0, "")
    assert "'order-1' still has" in import_into("copy2", parts).err


def test_an_import_that_repeats_a_deletion_goes_on_once_its_user_may_delete(live, shop, tmp_path):
    shop.append("cart-1", EVENT)
    first = live.admin("--context", "shop", "export", "cart-1")
    shop.delete_stream("cart-1", force=True)
    line = json.loads(deleting_line(next(shop.read("cart-1", after=None)), 1, 0, is_continuation=False))
    (tmp_path / "lines").write_text(first + json.dumps(line | {"earlier_ids": None}) + "\n", "utf-8")
    copy = shop.with_context(shop.create_context("copy3").name)
    user = live.user("mover", "--append", "copy3", "--read", "copy3")
    words = "--credentials", user, "--timeout", WAIT_MAX_S, "--context", "copy3", "import", tmp_path / "lines"

    refused = command(*words)

    assert (refused.code, "--delete" in refused.err) == (1, True)
    live.admin("user", "grant", "mover", "--delete", "copy3")
    assert command(*words).code == 0
    assert [each.type for each in copy.read("cart-1", after=None)] == ["$deleted"]


def mask(script, live, staging, folder):
    script = script.replace("rewind --context shop", f"rewind {options_of(live)} --context shop")
    output = run_script(f"exec 2>&1; {variables_of(staging)}{script}", folder)
    assert "verified" in output
    assert "is not kept" not in output
    return output.split()[-1]


def secrets_on(cluster):
    """Stop a cluster, and return the secrets in its files, as they are and decompressed."""
    (node,) = cluster.nodes
    cluster.terminate(node)
    contents = [each.read_bytes() for each in node.directory.rglob("*") if each.is_file()]
    contents.append(run_script(f"rewind-node dump {node.directory} --events").encode())
    return tuple(each for each in SECRETS if any(each.encode() in content for content in contents))


def test_the_files_of_a_masked_copy_have_none_of_the_masked_values(live, shop, tmp_path):
    name, address, email = SECRETS
    rest = {"cents": 2**53 + 1, "note": None, "city": "Zürich"}
    for data in [{"name": name, **rest}] * 3 + [{"name": None}, [1]]:
        metadata, tags = {"ip": address, "trace": 1}, [f"email:{email}", "plan:free"]
        shop.append("person", NewEvent("Noted", json.dumps(data).encode(), metadata=metadata, tags=tags))
        shop.append("order-1", EVENT)
    shop.erase("person", [1])
    shop.erase_fields("person", [2], ["name"])

    with new_cluster(tmp_path / "staging") as staging:
        mask(recipe("mask"), live, staging.serve(), tmp_path)

        with connect(staging, "staging") as copy:
            erased, *events = copy.read("person", limit=5)
            assert {(e.stream, e.version, e.id) for e in copy.read_all()} > {
                (e.stream, e.version, e.id) for e in shop.read_all()
            }
            order = [(e.stream, e.version) for e in copy.read_all(ordered=True) if e.type != "$truncated"]
        assert order == [(e.stream, e.version) for e in shop.read_all()]
        assert erased.erased
        assert [json.loads(each.data) for each in events] == [rest, {"name": "masked", **rest}, {"name": None}, [1]]
        assert {(*each.tags, *sorted(each.metadata)) for each in events} == {("plan:free", "time", "trace")}
        assert (secrets_on(live), secrets_on(staging)) == (SECRETS, ())


def test_only_a_stream_that_keeps_its_name_recognizes_a_repeated_command(live, shop, tmp_path):
    def pay(store, stream):
        payments = Commands(store, Codec(Paid), int, lambda total, event: total + event.cents)
        return payments.execute(stream, lambda _: [Paid(10)], id="request").state

    assert pay(shop, "same") == pay(shop, "old") == 10

    script = recipe("mask").replace("as tags", "as tags, replace(stream, 'old', 'new') as stream")
    checkpoint = mask(script, live, live, tmp_path)
    live.admin("--context", "staging", "group", "reset", "mailer", "--to", checkpoint)

    assert [pay(shop.with_context("staging"), stream) for stream in ("same", "new")] == [10, 20]
    with shop.with_context("staging").group("mailer") as group:
        assert next(iter(group)).event[:2] == ("new", 2)
