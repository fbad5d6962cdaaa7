"""`rewind backup` against a node in this process, with a directory as the repository: output, errors and exit codes."""

import io
import json
import os
import shlex
import shutil
import subprocess
import sys

import pytest
from waiting import until

import rewind
from rewind.cli import backup_work
from rewind.cli.program import run
from rewind_cluster.util import extras
from rewind_node.cli import execute
from rewind_node.storage.data_directory import DataDirectory
from rewind_node.testing import MemoryCluster


@pytest.fixture
def cluster():
    with MemoryCluster(partitions=2) as cluster, rewind.connect(cluster.url) as store:
        for number in range(10):
            store.append(f"order-{number}", rewind.NewEvent("Placed", b"{}"))
        cluster.id = store.status()["cluster_id"]
        yield cluster


@pytest.fixture
def repository(tmp_path):
    (path := tmp_path / "my backups").mkdir()
    return path


@pytest.fixture
def key(tmp_path, capsys):
    assert execute(["key", str(tmp_path / "backup.key")]) == 0
    capsys.readouterr()
    return tmp_path / "backup.key"


@pytest.fixture
def backup(cluster, capsys):
    """Return a function that runs `rewind backup`, and returns its exit code and its lines of stdout and stderr."""

    def command(*words):
        code = run(["--servers", cluster.url, "backup", *map(str, words)])
        out, err = capsys.readouterr()
        lines = out.splitlines()
        return code, list(map(json.loads, lines)) if "--json" in words else lines, err.splitlines()

    return command


def backup_files(repository):
    return sorted(repository.glob("*/*/[0-9]*"))


def restored_events(repository, folder, capsys, *flags):
    assert execute(["restore", str(repository), "--data-dir", str(folder / "restored"), "--json", *flags]) == 0
    return json.loads(capsys.readouterr().out)["events"]


def test_the_json_of_the_three_commands(cluster, backup, repository):
    (_, [full], _), (_, [increment], _) = (backup("run", repository, "--json") for _ in range(2))
    files = backup_files(repository)
    names = {"cluster_id": cluster.id, "chain": files[0].parent.name, "until": increment["until"]}

    assert list(full) == [
        "cluster_id",
        "chain",
        "until",
        "full",
        "events",
        "bytes",
        "stored_bytes",
        "pruned",
        "seconds",
    ]
    assert (full["full"], full["events"], increment["full"], increment["events"]) == (True, 10, False, 0)
    chains = backup("list", repository, "--json")[1]
    assert chains[0].pop("gone_before") <= full["until"]
    assert chains == [
        {
            **names,
            **dict.fromkeys(("source_cluster", "since", "key_id")),
            "partitions": 2,
            "events": 10,
            "files": len(files),
            "stored_bytes": full["stored_bytes"] + increment["stored_bytes"],
            "ok": True,
        }
    ]
    assert backup("verify", repository, "--json") == (0, [{**names, "ok": True, "events": 10, "problems": []}], [])


def test_the_list_ends_with_the_command_that_restores_and_the_status_shows_the_same_time(
    cluster, backup, repository, key, capsys
):
    time = backup("run", repository, "--backup-key", key)[1][0].split()[3].rstrip(":")

    code, lines, _ = backup("list", repository)
    run(["--servers", cluster.url, "status"])

    assert code == 0
    assert shlex.split(lines[-1])[:9] == [
        *("rewind-node", "restore", str(repository), "--cluster", cluster.id),
        *("--until", time, "--backup-key", "backup.key"),
    ]
    assert f"backup: until {time}, " in capsys.readouterr().out


def test_verify_names_a_corrupt_file_and_the_next_run_starts_a_chain(backup, repository):
    first = backup("run", repository, "--json")[1][0]
    backup("run", repository)
    file = backup_files(repository)[-1]
    file.write_bytes(file.read_bytes()[:-1])

    code, [verdict], _ = backup("verify", repository, "--json")
    text = backup("verify", repository)[1]

    assert (code, verdict["ok"], verdict["until"]) == (1, False, first["until"])
    assert [problem["file"] for problem in verdict["problems"]] == [file.relative_to(repository).as_posix()]
    assert f"{file.name} is truncated" in text[0]
    assert backup("run", repository, "--json")[1][0]["full"]
    assert [row["ok"] for row in backup("list", repository, "--json")[1]] == [False, True]


def alerts_of(cluster):
    with rewind.connect(cluster.url) as store:
        return store.status()["alerts"]


@pytest.mark.parametrize("words", [(), ("--latest",)])
@pytest.mark.parametrize("fault", ["damaged", "no complete backup"])
def test_a_failed_verification_is_an_alert_until_the_next_run(cluster, backup, repository, fault, words):
    backup("run", repository)
    if fault == "damaged":
        (file := backup_files(repository)[0]).write_bytes(file.read_bytes()[:-8] + b"12345678")
    else:
        shutil.rmtree(repository / cluster.id)

    code, (alert,) = backup("verify", repository, *words)[0], alerts_of(cluster)
    backup("run", repository)

    assert (code, fault in alert, alert.endswith("run: rewind backup run URL")) == (1, True, True)
    assert backup("verify", repository, *words)[0] == int(fault == "damaged" and not words)
    assert alerts_of(cluster) == []


def test_damage_is_no_alert_of_another_cluster_and_a_warning_if_no_node_answers(backup, repository, capsys):
    backup("run", repository)
    backup_files(repository)[0].write_bytes(b"")

    with MemoryCluster(partitions=1) as other:
        assert run(["--servers", other.url, "backup", "verify", str(repository)]) == 1
        assert (alerts_of(other), capsys.readouterr().err) == ([], "")
        (empty := repository.with_name("empty")).mkdir()
        with other.unavailable():
            assert run(["--servers", other.url, "--timeout", "0.1", "backup", "verify", str(empty)]) == 1

    assert "no node could be told" in capsys.readouterr().err


@pytest.mark.parametrize(("words", "answer", "is_purged"), [((), "n", False), ((), "y", True), (("--yes",), "", True)])
def test_a_purge_asks_on_a_terminal(backup, repository, monkeypatch, words, answer, is_purged):
    backup("run", repository)
    (first, *_) = backup_files(repository)
    monkeypatch.setattr(sys, "stdin", terminal := io.StringIO(f"{answer}\n"))
    terminal.isatty = lambda: True

    code, _, _ = backup("purge", repository, *words)

    assert (code == 0, first.exists()) == (is_purged, not is_purged)


def test_an_empty_repository_lists_nothing_and_fails_to_verify(backup, repository):
    assert backup("list", repository, "--json")[:2] == (0, [])
    assert backup("verify", repository) == (1, [], [f"rewind: there is no complete backup in {repository}"])


def test_verify_of_another_cluster_finds_no_backup(cluster, backup, repository):
    backup("run", repository)

    assert backup("verify", repository, "--cluster", cluster.id)[0] == 0
    assert backup("verify", repository, "--cluster", cluster.id[:8])[0] == 1


@pytest.mark.parametrize("command", ["run", "verify"])
def test_a_missing_key_is_one_line_and_no_damage(backup, repository, key, command, monkeypatch):
    monkeypatch.setenv("REWIND_BACKUP_KEY", str(key))
    backup("run", repository)
    monkeypatch.delenv("REWIND_BACKUP_KEY")
    before = set(repository.rglob("*"))

    code, lines, [error] = backup(command, repository)

    assert (code, lines, set(repository.rglob("*"))) == (1, [], before)
    assert "give --backup-key" in error


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        ("run DIR --keep 14", 2, "not a duration"),
        ("run DIR --keep -1d", 2, "not a duration"),
        ("run DIR --every 0s", 2, "at least 1s"),
        ("run DIR --full-every 0d", 2, "at least 1s"),
        ("run DIR --backup-key KEY --no-encryption", 2, "does not go with"),
        ("run ftp://host/path", 2, "a directory or s3://"),
        ("verify DIR --cluster ../..", 2, "not a cluster ID"),
        ("run DIR --backup-key DIR/none", 1, "the backup key"),
        ("verify DIR --until yesterday", 2, "not an ISO time"),
        ("verify DIR --latest --until 2026-01-01T00:00Z", 2, "does not go with"),
        ("purge DIR --before 2999-01-01T00:00Z", 2, "in the future"),
        ("run DIR/none", 1, "not an existing directory"),
        ("list DIR/none", 1, "not an existing directory"),
    ],
)
def test_bad_input_is_refused_before_anything_is_written(backup, repository, key, words, code, text):
    given = (word.replace("DIR", str(repository)).replace("KEY", str(key)) for word in words.split())

    found, _, errors = backup(*given)

    assert (found, list(repository.iterdir())) == (code, [])
    assert text in errors[-1]


def test_a_repository_inside_a_data_directory_gets_its_backup_and_fails_the_run(backup, repository, tmp_path):
    DataDirectory.open(tmp_path).close()

    code, (point,), (error,) = backup("run", repository)

    assert (code, "full backup until" in point) == (1, True)
    assert f"inside a node's data directory, {tmp_path}," in error


def test_without_the_extra_the_error_says_what_to_install(backup, repository, monkeypatch):
    monkeypatch.setattr(extras, "find_spec", lambda _: None)

    code, _, [error] = backup("list", repository)

    assert code == 1
    assert "[backup]" in error


@pytest.mark.slow
def test_other_commands_do_not_import_the_extra():
    program = "import sys, rewind.cli.program; sys.exit(bool({'zstandard', 'botocore'} & sys.modules.keys()))"

    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0


def test_long_work_shows_progress(backup, repository, monkeypatch):
    monkeypatch.setattr(backup_work, "LOG_PROGRESS_S", 0)

    assert "copying: 100 %" in "".join(backup("run", repository)[2])
    assert "verifying: 100 %" in "".join(backup("verify", repository)[2])


def holders(repository, data):
    return [path for path in repository.rglob("*") if path.is_file() and data in path.read_bytes()]


@pytest.mark.slow
def test_a_purge_waits_for_the_nodes_and_also_removes_what_killed_runs_have_left(cluster, backup, repository):
    secret = os.urandom(20_000)  # Random bytes are not compressed.
    with rewind.connect(cluster.url) as store:
        store.append("person", rewind.NewEvent("Registered", secret))
        backup("run", repository)
        (file,) = holders(repository, secret)
        for folder in (file.parent, file.parent.with_name("20200101T000000.000000Z-00000000")):
            folder.mkdir(exist_ok=True)
            shutil.copy(file, folder / ".writing-1")
        assert run(["--servers", cluster.url, "settings", "defrag-every", "1s"]) == 0
        store.erase("person", versions=rewind.ALL)

    code, lines, _ = backup("purge", repository)

    assert (code, holders(repository, secret)) == (0, [])
    assert lines[-1].endswith(f"is gone from {repository}.")


@pytest.mark.parametrize("command", ["purge", "run --full --keep 0s"])
def test_a_purge_names_and_keeps_copies_of_old_files_and_fails(cluster, backup, repository, command, tmp_path, capsys):
    backup("run", repository)
    file = backup_files(repository)[0]
    shutil.copytree(repository / cluster.id, repository / "saved")
    shutil.copytree(repository / cluster.id, repository / ".trash")
    shutil.copy(file, f"{file}.bak")

    code, lines, errors = backup(*command.split(), repository)

    assert (code, "pruned" in "".join(lines + errors)) == (1, False)
    assert all(name in "".join(errors) for name in ("saved/", ".trash/", ".bak"))
    assert list(repository.glob("saved/*/*"))
    shutil.rmtree(repository / "saved"), shutil.rmtree(repository / ".trash")
    next(repository.rglob("*.bak")).unlink()
    assert backup(*command.split(), repository)[0] == 0
    assert restored_events(repository, tmp_path, capsys) == 10


def test_the_chain_of_a_lost_key_is_deleted_by_hand_once_a_new_one_is_complete(
    backup, repository, key, tmp_path, capsys
):
    backup("run", repository, "--backup-key", key)
    (old,) = repository.glob("*/*/")
    key.unlink()
    assert execute(["key", str(key)]) == 0

    assert backup("run", repository, "--backup-key", key, "--full")[0] == 0
    assert [row["ok"] for row in backup("list", repository, "--json")[1]] == [True, True]
    shutil.rmtree(old)

    assert backup("verify", repository, "--backup-key", key)[0] == 0
    assert restored_events(repository, tmp_path, capsys, "--backup-key", str(key)) == 10


@pytest.mark.slow
def test_unrelated_files_fail_only_a_purge_that_does_not_ignore_them(backup, repository):
    (repository / "export.jsonl").write_text("{}")
    with MemoryCluster(partitions=1) as other:
        assert run(["--servers", other.url, "backup", "run", str(repository)]) == 0
    ignored = [f"--ignore={path.name}" for path in repository.iterdir()]

    code, _, warnings = backup("run", repository, "--full", "--keep", "0s")

    assert (code, len(warnings)) == (0, 2)
    assert [backup("purge", repository, *ignored[:count])[0] for count in (1, 2)] == [1, 0]


@pytest.mark.slow
def test_verify_names_the_nearest_times_of_one_that_a_compaction_has_removed(cluster, backup, repository, monkeypatch):
    monkeypatch.setattr("rewind_node.partition.data_leader.SNAPSHOT_INTERVAL_US", 50_000)
    monkeypatch.setattr("rewind_node.maintenance.backup_holds.FREE_SHARE_MAX", 0)  # as on a disk without room
    earlier = backup("run", repository, "--json")[1][0]["until"]
    with rewind.connect(cluster.url) as store:
        time = store.append("mistake", rewind.NewEvent("Placed", b"{}")).time.isoformat()
        store.delete_stream("mistake")
        until(lambda: all(each.stage == "defrag" for each in store.deletions().waiting))
    backup("run", repository)

    code, _, errors = backup("verify", repository, "--until", time)

    nearest = errors[-1].partition("the nearest that --until can have is ")[2].split(" or ")
    assert (code, nearest[0], len(nearest)) == (1, earlier, 2)
    assert [backup("verify", repository, "--until", each)[0] for each in nearest] == [0, 0]


def test_verify_can_be_limited_to_what_a_restore_would_use(backup, repository):
    old = backup("run", repository, "--json")[1][0]
    backup("run", repository, "--full")
    first_of_old, first_of_new = (min(folder.iterdir()) for folder in sorted(repository.glob("*/*")))
    limits = [[], ["--latest"], ["--until", old["until"]], ["--until", "2999-01-01T00:00Z"]]
    codes = []

    for file in (first_of_old, first_of_new):
        data = file.read_bytes()
        file.write_bytes(bytes(len(data)))
        codes.append([backup("verify", repository, *limit)[0] for limit in limits])
        file.write_bytes(data)

    assert codes == [[1, 0, 0, 1], [1, 1, 0, 1]]


@pytest.mark.slow
def test_verify_accepts_an_unencrypted_chain_only_before_an_encrypted_one(backup, repository, key):
    backup("run", repository)
    before = backup("verify", repository, "--backup-key", key)[0]
    (warning,) = backup("run", repository, "--backup-key", key)[2]

    code, lines, _ = backup("verify", repository, "--backup-key", key)

    assert (before, code, len(lines), "damaged" in warning) == (1, 0, 2, False)


def test_a_repeating_run_follows_its_key_file_and_outlasts_its_absence(backup, repository, key, monkeypatch):
    def stop():
        raise backup_work._Terminated

    pauses = iter([lambda: [execute(["key", str(key), step]) for step in ("--add", "--swap")], key.unlink, stop])
    monkeypatch.setattr(backup_work, "_sleep_until", lambda _: next(pauses)())

    code, lines, _ = backup("run", repository, "--every", "1s", "--backup-key", key)

    assert (code, [line.split()[0] for line in lines if " stored in " in line]) == (0, ["full", "full", "increment"])
    assert len({chain["key_id"] for chain in backup("list", repository, "--json")[1]}) == 2


def test_the_printed_steps_rotate_a_backup_key(backup, repository, key, tmp_path, capsys):
    def step(flag):
        assert execute(["key", str(key), flag]) == 0
        return capsys.readouterr().out.partition("for a backup key: ")[2]

    def listed_keys():
        return {row["key_id"] for row in backup("list", repository, "--json")[1]}

    assert backup("run", repository, "--backup-key", key)[0] == 0
    (old,) = listed_keys()

    assert step("--add") == "run --swap.\n"
    assert step("--swap").endswith(f"--drop only when `rewind backup list` shows no chain with the key {old}.\n")
    assert backup("run", repository, "--backup-key", key, "--full", "--keep", "0s")[0] == 0
    assert old not in listed_keys()
    assert f"delete {key}.before-drop once `rewind backup verify` passes" in step("--drop")

    assert backup("verify", repository, "--backup-key", key)[0] == 0
    assert restored_events(repository, tmp_path, capsys, "--backup-key", str(key)) == 10
