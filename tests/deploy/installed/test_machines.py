"""Three fresh Debian machines and one with Prometheus, set up by the commands at the tops of the files.

No systemd runs there. In place of `systemctl`, a node is started as the unit says, under strace, which shows whether
the unit's confinement would have blocked it.
"""

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
from installing.containers import COMMAND_POLL_S, Container, Site, run, site_of
from installing.deploy_files import (
    BACKUP_UNIT,
    CLONE,
    GATEWAY_UNIT,
    MONITORING,
    UNIT,
    alert_rules,
    commands,
    grafana_dashboard,
    reading_through_gateway,
    unit_start,
    unit_words,
)
from manual import block
from waiting import until

HOSTS = ("a.example", "b.example", "c.example")
SHARED = ("opt", "usr")  # The machines share these folders, because nothing changes there after the installation.
AS_OPERATOR = "REWIND_SERVERS=b.example:7070 REWIND_CREDENTIALS=/root/cluster.key /opt/rewind/bin/"
BACKUPS = "/mnt/backups"
OF_STANDBYS = "rewind_standby_age_seconds", 'up{job=~"standby-rewind.*"}'  # see test_services.py
BACKUP_AGE = "rewind_backup_age_seconds"
# An import of `ctypes` asks for this page, and goes on if it is refused. On processors with AVX-512, each of a node's
# processes imports it.
PAGE_OF_CTYPES = "mmap(NULL, 4096, PROT_READ|PROT_WRITE|PROT_EXEC"
CONSUMER = """
import rewind
with rewind.connect("rewind://b.example:7070?credentials=/root/cluster.key", timeout=60) as store:
    store.append("order-1", rewind.NewEvent("Placed", b"{}"), expected=rewind.ANY)
    list(store.read("order-1"))
    with store.group("mailer") as group:
        next(iter(group)).park("no address")
"""


@dataclass(frozen=True)
class Machines:
    nodes: dict[str, Container]
    prometheus: Container

    def start(self, host: str, *tracer: str) -> None:
        """Start a node as systemd would."""
        command, variables = unit_start(host)
        (user,), (state,) = unit_words("User"), unit_words("StateDirectory")
        self.nodes[host].run("install", "-d", "-o", user, "-m", *unit_words("StateDirectoryMode"), f"/var/lib/{state}")
        self.nodes[host].start(
            *("setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", "--no-new-privs"),
            *("env", "--chdir=/", *(f"{name}={value}" for name, value in variables.items()), *tracer, *command),
        )

    def wait_well(self) -> None:
        self.prometheus.wait_for("all is well", f"{AS_OPERATOR}rewind status")

    def ask(self, query: str) -> list[dict[str, Any]]:
        """Return the series that Prometheus has a number for."""
        answer = json.loads(self.prometheus.get(f"http://127.0.0.1:9090/api/v1/query?{urlencode({'query': query})}"))
        return [each["metric"] for each in answer["data"]["result"] if each["value"][1] != "NaN"]

    def wait_answered(self, query: str) -> None:
        until(lambda: bool(self.ask(query)), f"Prometheus has an answer to {query}", poll_s=COMMAND_POLL_S)


def before_systemctl(lines: list[str]) -> list[str]:
    assert lines[-1].startswith("systemctl ")
    return lines[:-1]


def machine(site: Site, host: str, installed: Path, folder: Path) -> Container:
    """Return a copy of the installed machine. All share root's home, in place of copying files, and a backup disk."""
    for name, mode in {host: 0o755, "home": 0o700, "backups": 0o755}.items():
        (folder / name).mkdir(exist_ok=True)
        (folder / name).chmod(mode)
    run("cp", "--archive", *(each for each in installed.iterdir() if each.name not in SHARED), folder / host)
    volumes = [CLONE, f"{folder}/home:/root", f"{folder}/backups:{BACKUPS}"]
    volumes += [f"{installed / name}:/{name}:ro" for name in SHARED]
    return site.container(
        folder / host, host, user="0:0", directory="/clone", variables=["PATH=/usr/sbin:/usr/bin"], volumes=volumes
    )


@pytest.fixture(scope="module")
def machines(installed: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machines]:
    """Return the machines, set up."""
    _, draw_key, enable = commands(UNIT)
    draw_token, certify, scrape = commands(MONITORING / "prometheus.yml")
    folder = tmp_path_factory.mktemp("machines")
    with site_of([*HOSTS, "prometheus"]) as site:
        prometheus = machine(site, "prometheus", installed, folder)
        machines = Machines({host: machine(site, host, installed, folder) for host in HOSTS}, prometheus)
        prometheus.shell(*draw_key)
        for host, node in machines.nodes.items():
            node.shell(*before_systemctl(enable))
            machines.start(host)
        machines.wait_well()

        prometheus.shell(*draw_token)
        for host, node in machines.nodes.items():
            node.shell(*before_systemctl(certify))
            assert node.stop_node() == 0
            machines.start(host)
            machines.wait_well()
        prometheus.shell("cd deploy/monitoring", *before_systemctl(scrape))
        prometheus.start("setpriv", "--reuid=prometheus", "prometheus", "--log.level=warn")
        prometheus.wait_for("=> 3", "promtool query instant http://localhost:9090 'sum(up)'")
        prometheus.run("/opt/rewind/bin/python", "-c", CONSUMER)  # after a first scrape, so that there are rates
        yield machines


def test_each_query_of_the_dashboard_has_an_answer_with_the_labels_of_its_legend(machines: Machines) -> None:
    targets = [target for panel in grafana_dashboard()["panels"] for target in panel.get("targets", ())]
    metric, label = re.findall(r"\w+", grafana_dashboard()["templating"]["list"][1]["query"])[1:]
    (job,) = {series[label] for series in machines.ask(metric)}

    assert len(targets) > 20
    for target in (each for each in targets if "$gateway" not in each["expr"]):  # The gateway's tests check those.
        query = target["expr"].replace("$job", job).replace("$__rate_interval", "10m").removesuffix(" or vector(0)")
        machines.wait_answered(query)
        assert set(re.findall(r"{{(\w+)}}", target.get("legendFormat", ""))) <= machines.ask(query)[0].keys()


def test_each_series_that_an_alert_queries_exists(machines: Machines) -> None:
    selectors = set(re.findall(r"\b(?:up|rewind_\w+)\b(?:{.*?})?", " ".join(alert_rules().values())))

    assert len(selectors) > 10
    for selector in selectors - {"rewind_rebuild_progress_ratio", *OF_STANDBYS}:  # That appears only during a rebuild.
        machines.wait_answered(selector)


def test_prometheus_raises_the_alert_for_a_parked_event(machines: Machines) -> None:
    machines.wait_answered('ALERTS{alertname="RewindEventsParked", alertstate="firing", group="default/mailer"}')


def test_prometheus_sees_a_machine_die_and_come_back(machines: Machines) -> None:
    down, attention = alert_rules()["RewindNodeDown"], alert_rules()["RewindNeedsAttention"]

    machines.nodes["c.example"].kill()
    machines.wait_answered(f'({down}) and up{{instance="c.example:7072"}}')
    machines.wait_answered(attention)

    machines.start("c.example")
    machines.wait_answered(f"absent(({down}) or {attention})")


@cache
def system_calls(name: str) -> set[str]:
    """Return the calls that systemd means by a name, which may be that of a group."""
    if not name.startswith("@"):
        return {name}
    members = re.findall(r"^ +(@?[\w-]+)$", run("systemd-analyze", "syscall-filter", name), re.MULTILINE)
    return {call for member in members for call in system_calls(member)}


def test_a_node_does_nothing_that_the_unit_forbids(machines: Machines) -> None:
    node = machines.nodes["a.example"]
    node.stop_node()

    machines.start("a.example", "strace", "--follow-forks", "--output=/tmp/trace")
    machines.wait_well()
    node.shell(f"{AS_OPERATOR}rewind --timeout 60 append greetings --type Said --data 1")
    node.wait_for("TLSv1.3", "openssl s_client -brief -connect a.example:7072")
    code = node.stop_node()
    machines.start("a.example")

    assert code == 0
    trace = (node.root / "tmp/trace").read_text("utf-8")
    assert_confined(trace, UNIT, {"fdatasync", "accept4", "mincore"}, "/var/lib/rewind/")


def assert_confined(trace: str, unit: Path, expected_calls: set[str], writable: str) -> None:
    *allowed, denied = unit_words("SystemCallFilter", unit)
    calls = set(re.findall(r"^\d+ +(\w+)\(", trace, re.MULTILINE))
    written = re.findall(r'openat\(AT_FDCWD, "([^"]+)", O_(?:WRONLY|RDWR)', trace)
    permitted = set().union(*map(system_calls, allowed)) - system_calls(denied.removeprefix("~"))
    assert expected_calls <= calls <= permitted
    assert set(re.findall(r"socket\((AF_\w+)", trace)) <= set(unit_words("RestrictAddressFamilies", unit))
    code_pages = re.findall(r"^(\d+) +(mmap\(.*PROT_WRITE\|PROT_EXEC|mprotect\(.*PROT_EXEC)", trace, re.MULTILINE)
    assert code_pages == [(process, PAGE_OF_CTYPES) for process in dict(code_pages)]
    assert [path for path in written if not path.startswith((writable, "/dev/null"))] == []


def test_the_gateway_unit_serves_a_caller_and_keeps_to_its_confinement(machines: Machines) -> None:
    (install,), (user,), operator = commands(GATEWAY_UNIT), unit_words("User", GATEWAY_UNIT), machines.prometheus
    machines.wait_well()
    operator.shell(
        *before_systemctl(install), f"{AS_OPERATOR}rewind user add shop --read default --file /root/shop.rewind"
    )
    read = reading_through_gateway("https://127.0.0.1:7073", "order-1", "/root/shop.rewind", "/root/gateway-http.crt")

    # The shell that strace starts becomes the gateway, so its process ID is the one to signal.
    page = operator.shell(
        f"cd /; setpriv --reuid={user} --regid={user} --clear-groups --no-new-privs "
        "strace --follow-forks --output=/tmp/gateway-trace "
        f"sh -c 'echo $$ >/tmp/gateway-pid; exec {' '.join(unit_words('ExecStart', GATEWAY_UNIT))}' >&2 &",
        f"for try in $(seq 90); do {read} 2>/dev/null && break; sleep 1; done",
        "kill $(cat /tmp/gateway-pid)",
        "wait $!",
    )

    assert '"type":"Placed"' in page
    trace = (operator.root / "tmp/gateway-trace").read_text("utf-8")
    assert_confined(trace, GATEWAY_UNIT, {"accept4", "connect"}, "/tmp/gateway-pid")  # noqa: S108


def test_the_backup_unit_keeps_to_its_confinement_and_the_machines_are_restored_as_the_page_says(
    machines: Machines,
) -> None:
    (install, expect_backups), operator = commands(BACKUP_UNIT), machines.prometheus
    words = partial(unit_words, unit=BACKUP_UNIT)
    (user,), (variables,), (mask,) = words("User"), words("EnvironmentFile"), words("UMask")
    operator.shell(
        *before_systemctl(install),
        f"chown {user}:rewind {BACKUPS} && chmod 2750 {BACKUPS}",
        f"echo REPOSITORY={BACKUPS} >> {variables}",
    )
    machines.wait_well()
    events = operator.shell(f"{AS_OPERATOR}rewind --json read order-1")
    machines.wait_answered(alert_rules()["RewindBackupFails"])
    operator.shell(*expect_backups)

    back_up = partial(
        operator.shell,
        f"set -a; {' '.join(words('Environment'))}; . {variables}; umask {mask}; cd /",
        f"setpriv --reuid={user} --regid={user} --clear-groups --no-new-privs "
        f"strace --follow-forks --output=/tmp/trace {' '.join(words('ExecStart'))}",
    )
    back_up()
    chain = json.loads(operator.shell(f"/opt/rewind/bin/rewind --json backup list {BACKUPS}"))
    machines.wait_answered(BACKUP_AGE)
    for node in machines.nodes.values():
        node.kill()
    for host, node in machines.nodes.items():
        chosen = f"URL={BACKUPS} ID={chain['cluster_id']} TIME={chain['until']}"
        node.shell("rm -r /var/lib/rewind", chosen, block("restore-machines"))
        machines.start(host)
    operator.wait_for(events, f"{AS_OPERATOR}rewind --json read order-1")
    back_up()
    machines.wait_well()

    assert words("ReadWritePaths") == [f"-{BACKUPS}"]
    assert_confined((operator.root / "tmp/trace").read_text("utf-8"), BACKUP_UNIT, {"fsync", "connect"}, BACKUPS)
    assert operator.shell(f"{AS_OPERATOR}rewind --json read order-1") == events != ""
