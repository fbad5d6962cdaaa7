"""The manual's upgrade and its standby, on fresh machines with their own systemd, which enforces the units."""

import json
import re
import subprocess
from contextlib import contextmanager
from urllib.parse import urlencode

import pytest
from installing.booted import booted, copy_root, ssh_function
from installing.containers import COMMAND_POLL_S
from installing.deploy_files import (
    BACKUP_UNIT,
    CLONE,
    GATEWAY_UNIT,
    MONITORING,
    STANDBY_UNIT,
    UNIT,
    alert_rules,
    commands,
    reading_through_gateway,
)
from installing.images import run_in
from manual import block
from real_kubernetes.commands import OLD_RELEASE, OLD_VERSION, VERSION
from real_nodes.releases import extract
from waiting import until

AS_OPERATOR = "export REWIND_SERVERS=a.example:7070 REWIND_CREDENTIALS=/root/cluster.key"
AGE = "rewind_standby_age_seconds"
# It ends at the first append that fails, and otherwise when its input does.
WRITER = """
import rewind, select, sys
with rewind.connect() as store:
    count = 0
    while not select.select([sys.stdin], [], [], 0.02)[0]:
        store.append(f"order-{count}", rewind.NewEvent("Placed", b"{}"), expected=rewind.NO_STREAM)
        print(count := count + 1, flush=True)
"""


@pytest.fixture
def volumes(tmp_path):
    """Return the clone, a disk for backups, and root's home, which the machines share in place of copying files."""
    for name, mode in {"home": 0o700, "backups": 0o755}.items():
        (tmp_path / name).mkdir()
        (tmp_path / name).chmod(mode)
    return [CLONE, f"{tmp_path}/home:/root", f"{tmp_path}/backups:/mnt/backups"]


@contextmanager
def writing(machine):
    """Append in the background. Afterwards, the yielded list has the streams of all acknowledged appends."""
    (machine.root / "writer.py").write_text(WRITER, "utf-8")
    command, streams = machine.command(f"{AS_OPERATOR}; /opt/rewind-{VERSION}/bin/python /writer.py >/count"), []
    with subprocess.Popen(command, stdin=subprocess.PIPE) as writer:
        until(lambda: (machine.root / "count").exists() and (machine.root / "count").stat().st_size)
        yield streams
    assert writer.returncode == 0, "an append has failed"
    streams += (f"order-{number}" for number in range(len((machine.root / "count").read_bytes().split())))


def stored_streams(machine, server="a.example"):
    lines = machine.shell(AS_OPERATOR, f"rewind --servers {server}:7070 --timeout 60 export").splitlines()
    return sorted(row["stream"] for row in map(json.loads, lines) if "stream" in row)


def schedule_backups(machine, clone):
    is_old = clone == "/old"  # Its standby reads the backup as any other user does, and must go on after an upgrade.
    install, _ = commands(machine.root / "old/deploy/systemd" / BACKUP_UNIT.name if is_old else BACKUP_UNIT)
    with_group = "chown rewind-backup:rewind /mnt/backups && chmod 2750 /mnt/backups"
    machine.shell(
        f"cd {clone}",
        *install,
        "echo REPOSITORY=/mnt/backups >>/etc/rewind-backup/backup.env",
        "chown rewind-backup /mnt/backups" if is_old else with_group,
    )


def back_up(machine):
    """Run the backup's service, and return the cluster and its recovery point."""
    machine.shell("systemctl start rewind-backup")
    chain = json.loads(machine.shell("rewind --json backup list /mnt/backups"))
    return chain["cluster_id"], chain["until"]


def start_standby(machine, cluster_id):
    """Start a standby that reaches the repository through a link, as the only seed of its cluster."""
    ((first, *others),) = commands(STANDBY_UNIT)
    machine.shell(
        "cd /clone",
        "ln -s /mnt/backups /mnt/repository",
        f"""sed -i 's/^seeds = .*/seeds = ["{machine.host}:7071"]/' /etc/rewind/node.toml""",
        commands(UNIT)[-1][0],
        first,
        f"sed -i 's,^URL=.*,URL=/mnt/repository,; s/^ID=.*/ID={cluster_id}/' /etc/rewind-standby/standby.env",
        *others,
    )


def wait_for_point(standby, time):
    line = "journalctl --unit rewind-standby --output cat"
    until(lambda: f"up to {time}" in standby.output(line), poll_s=COMMAND_POLL_S)


def running_version(machine, unit):
    """Return the version whose libraries a service has loaded."""
    maps = until(lambda: machine.output(f"grep -m 1 site-packages /proc/{machine.unit(unit)['MainPID']}/maps"))
    return re.search(r"/opt/rewind-([\d.]+)/", maps)[1]


@pytest.fixture
def last_release(installed, tmp_path):
    """Return a machine as the last release's manual has left it, with this version's environment beside."""
    root = copy_root(installed, tmp_path / "image")
    (root / "opt/rewind").unlink()
    source = extract(OLD_RELEASE, root / "old")
    run_in(
        root,
        f"cd /old; export VERSION={OLD_VERSION}",
        'CC=none /opt/python3.15/bin/pip wheel -c constraints.txt -w ~/wheels-"$VERSION" ".[node,backup,gateway]"',
        block("install-version", "install-link"),
        *commands(source / "deploy/systemd" / UNIT.name)[0][1:],  # The first adds the user, which exists.
    )
    return root


def test_all_services_are_upgraded_from_the_last_release_and_rolled_back_without_a_failed_append(
    last_release, volumes, tmp_path
):
    with booted([f"{name}.example" for name in "abcd"], last_release, tmp_path, volumes) as machines:
        *nodes, other = machines
        services = [(node, "rewind-node") for node in nodes] + [(other, "rewind-gateway"), (other, "rewind-standby")]
        _, draw_key, enable = commands(UNIT)
        other.shell(*draw_key)
        for node in nodes:
            node.shell(*enable)
        other.shell(AS_OPERATOR, "rewind status --wait", "cd /old", *commands(GATEWAY_UNIT)[0])
        other.shell(AS_OPERATOR, "rewind user add shop --read default --file shop.rewind")
        schedule_backups(other, "/old")
        start_standby(other, back_up(other)[0])
        read = reading_through_gateway("https://127.0.0.1:7073", "order-0", "shop.rewind", "gateway-http.crt")

        def switch(version, order):
            hosts = " ".join(each.host for each in order)
            rewind = f'rewind() {{ ssh a.example "{AS_OPERATOR}; rewind $*"; }}'
            script = ssh_function(machines), rewind, f"VERSION={version} HOSTS='{hosts}'", block("upgrading-switch")
            return subprocess.run(["/bin/bash", "-c", "\n".join(script)], check=False).returncode

        def check(version):
            wait_for_point(other, back_up(other)[1])
            until(lambda: '"Placed"' in other.output(read), poll_s=COMMAND_POLL_S)
            assert {running_version(*each) for each in services} == {version}

        with writing(other) as streams:
            other.shell(AS_OPERATOR, "rewind settings hold-level yes")
            processes = [machine.unit(name)["MainPID"] for machine, name in services]
            assert switch("0.0.0", nodes) != 0
            assert [machine.unit(name)["MainPID"] for machine, name in services] == processes

            assert switch(VERSION, [other, *nodes]) == 0
            check(VERSION)
            assert "native module" in other.shell("rewind-node --version")
            assert switch(OLD_VERSION, [*nodes[::-1], other]) == 0
            check(OLD_VERSION)

            dying = 'ExecStart=/bin/sh -c "sleep 0.5; exit 1" '  # systemd counts its restart only after the check.
            other.shell(f"sed -i 's,^ExecStart=,{dying},' /etc/systemd/system/rewind-standby.service")
            other.shell("systemctl daemon-reload")
            assert switch(VERSION, [other]) != 0, "a service that no longer starts must end the upgrade"

        assert stored_streams(other) == sorted(streams)


def test_a_standby_outlasts_a_kill_a_reboot_and_an_outage_is_missed_when_stopped_and_takes_over(
    installed, volumes, tmp_path
):
    with booted(["a.example", "c.example"], installed, tmp_path, volumes) as (old, new):
        (_, draw_key, enable), (draw_token, certify, scrape) = commands(UNIT), commands(MONITORING / "prometheus.yml")
        old.shell("""sed -i 's/^seeds = .*/seeds = ["a.example:7071"]/' /etc/rewind/node.toml""", *draw_key, *enable)
        old.shell(AS_OPERATOR, "rewind --timeout 60 settings replicas 1", *draw_token)
        schedule_backups(old, "/clone")
        new.shell(*certify[:-1])
        start_standby(new, back_up(old)[0])
        only_standby = r"/- job_name: rewind$/,/targets/d; s/^  #\([- ] \)/  \1/; s/d.example.*f.example/c.example/"
        scrape.insert(-2, f"sed -i '{only_standby}' /etc/prometheus/prometheus.yml")
        old.shell("cd /clone/deploy/monitoring", *scrape)

        def ask(query):
            answer = old.get(f"http://127.0.0.1:9090/api/v1/query?{urlencode({'query': query})}")
            return json.loads(answer)["data"]["result"] if answer.startswith("{") else []

        def readiness():
            return new.get("http://127.0.0.1:7072/readyz").strip()

        def check_follows():
            wait_for_point(new, back_up(old)[1])
            until(lambda: readiness() == "ok")
            until(lambda: ask(f"{AGE} < 60") and not ask(alert_rules()["RewindStandbyBehind"]), poll_s=COMMAND_POLL_S)

        with writing(old) as streams:
            check_follows()
            assert ask('ALERTS{alertname!="RewindStandbyBehind"}') == []
            new.shell("systemctl kill --signal KILL rewind-standby")
            check_follows()

            new.shell("rm /mnt/repository")
            until(lambda: readiness() == "not ready")
            new.cut_power()
            new.boot()
            until(lambda: ask(f"{AGE} > 60"), limit_s=180, poll_s=COMMAND_POLL_S)
            assert (readiness(), new.unit("rewind-standby")["NRestarts"]) == ("not ready", "0")
            new.shell("ln -s /mnt/backups /mnt/repository")
            check_follows()

            new.shell("systemctl stop rewind-standby", "systemctl start rewind-node")
            until(lambda: ask('ALERTS{alertname="RewindStandbyBehind"}'), poll_s=COMMAND_POLL_S)
            until(lambda: new.unit("rewind-node")["ActiveState"] == "failed")
            assert "is a standby of cluster" in new.shell("journalctl --unit rewind-node")

        old.shell("systemctl start rewind-backup-verify", "systemctl disable --now rewind-backup.timer")
        chosen = "ID={} TIME={}".format(*back_up(old))
        old.shell(chosen, block("standby-old-nodes"))
        assert "Restored" in new.shell(chosen, block("standby-switch"))
        new.shell(enable[-1], block("standby-finish"))
        new.cut_power()
        new.boot()

        assert stored_streams(new, "c.example") == sorted(streams)
        assert new.unit("rewind-standby")["ActiveState"] == "inactive"
