"""The network of a run: a namespace for each machine, joined by a bridge, and its faults.

A machine is a node or a client, identified by name. Faults are nftables rules on incoming packets, so that each
direction can be cut separately, and a token bucket on outgoing ones. They need no connection tracking and no further
kernel module. The harness has its own address on the bridge, which no rule matches, so it can always reach the nodes.

Names contain the ID of the creating process and a letter. Each new network removes the leftovers of dead processes.
"""

import os
import re
import socket
from collections import defaultdict
from collections.abc import Iterable
from itertools import count
from pathlib import Path
from string import ascii_lowercase
from types import TracebackType
from typing import Self

from chaos.commands import CommandError, run, try_all

PREFIX = "rwc"  # of namespaces, the bridge and its veth ends: an interface name has at most 15 characters
NAMESPACES = Path("/run/netns")
TABLE = "chaos"
SUBNETS = 250  # 10.213.0.0/24 and the following
SUBNETS_APART = 37
HARNESS = 254  # the last octet of the harness's address
SLOW_RATE = "256kbit"  # a few appends a second beside heartbeats
SLOW_BURST = "16kb"
SLOW_LATENCY = "300ms"
LOSS_PERCENT = 20
PEER_PORT = 7071  # of every node that has a namespace
THROTTLE = "meta length > 1400 limit rate over 8 kbytes/second drop"  # small packets pass: heartbeats, and the harness

Rule = str
_numbers = count()  # of the networks of this process


class Network:
    """Machines by name, each with a namespace and an address. A context manager: it leaves nothing behind."""

    def __init__(self, machines: Iterable[str]) -> None:
        self._machines = list(machines)
        number = next(_numbers)
        self._id = f"{os.getpid()}{ascii_lowercase[number % len(ascii_lowercase)]}"
        self._octet = (os.getpid() + SUBNETS_APART * number) % SUBNETS
        self._rules: defaultdict[str, list[Rule]] = defaultdict(list)  # by machine

    def address(self, machine: str) -> str:
        """Return a machine's address."""
        return f"10.213.{self._octet}.{self._machines.index(machine) + 1}"

    def command(self, machine: str) -> list[str]:
        """Return the prefix that runs a command on a machine. It execs, so the process ID stays the same."""
        return ["/usr/bin/nsenter", f"--net={NAMESPACES / self._namespace(machine)}", "--"]

    # Making and removing.

    def __enter__(self) -> Self:
        remove_leftovers()
        try:
            self._make()
        except BaseException:
            self._remove()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._remove()

    def _namespace(self, machine: str) -> str:
        return f"{PREFIX}{self._id}-{machine}"

    def _end(self, machine: str) -> str:
        return f"{PREFIX}{self._id}{machine}"  # the veth end at the bridge

    @property
    def _bridge(self) -> str:
        return f"{PREFIX}{self._id}br"

    def _make(self) -> None:
        run("ip", "link", "add", self._bridge, "type", "bridge")
        run("ip", "addr", "add", f"10.213.{self._octet}.{HARNESS}/24", "dev", self._bridge)
        run("ip", "link", "set", self._bridge, "up")
        for machine in self._machines:
            space, end = self._namespace(machine), self._end(machine)
            run("ip", "netns", "add", space)
            run("ip", "link", "add", end, "type", "veth", "peer", "name", "eth0", "netns", space)
            run("ip", "link", "set", end, "master", self._bridge, "up")
            run("ip", "-n", space, "addr", "add", f"{self.address(machine)}/24", "dev", "eth0")
            run("ip", "-n", space, "link", "set", "eth0", "up")
            run("ip", "-n", space, "link", "set", "lo", "up")
            self._write(machine)

    def _remove(self) -> None:
        try_all(
            *(["ip", "netns", "del", self._namespace(machine)] for machine in self._machines),
            *(["ip", "link", "del", self._end(machine)] for machine in self._machines),
            ["ip", "link", "del", self._bridge],
        )

    # Faults. Each removes the rules that it added, so several can be active at once.

    def add(self, machine: str, rules: Iterable[Rule]) -> None:
        """Add rules for a machine's incoming packets."""
        self._rules[machine].extend(rules)
        self._write(machine)

    def take(self, machine: str, rules: Iterable[Rule]) -> None:
        """Remove rules."""
        for rule in rules:
            self._rules[machine].remove(rule)
        self._write(machine)

    def _write(self, machine: str) -> None:
        """Replace a machine's rules as a whole."""
        listed = "\n".join(self._rules[machine])
        run(
            *("ip", "netns", "exec", self._namespace(machine), "nft", "-f", "-"),
            given=f"""
            add table inet {TABLE}
            delete table inet {TABLE}
            table inet {TABLE} {{
                chain arriving {{
                    type filter hook input priority 0; policy accept;
                    {listed}
                }}
            }}
            """,
        )

    def slow_down(self, machine: str) -> None:
        """Throttle a machine's outgoing traffic."""
        run(
            *("ip", "netns", "exec", self._namespace(machine), "tc", "qdisc", "add", "dev", "eth0", "root"),
            *("tbf", "rate", SLOW_RATE, "burst", SLOW_BURST, "latency", SLOW_LATENCY),
        )

    def speed_up(self, machine: str) -> None:
        """Undo `slow_down`."""
        run("ip", "netns", "exec", self._namespace(machine), "tc", "qdisc", "del", "dev", "eth0", "root")

    def connects(self, one: str, other: str) -> bool:
        """Return whether each of two nodes can dial the other and be answered, however slowly."""
        return not any(
            rule in self._rules[receiver]
            for sender, receiver in ((one, other), (other, one))
            for rule in (*self.dropped([sender]), *self.reset([sender]), *self.undialled([sender]))
        )

    # Rules.

    def undialled(self, senders: Iterable[str]) -> list[Rule]:
        """Return rules that drop what other nodes send on their own connections, but not their answers on ours."""
        return [f"ip saddr {self.address(sender)} tcp dport {PEER_PORT} drop" for sender in senders]

    @staticmethod
    def throttled() -> list[Rule]:
        """Return rules that throttle large incoming packets."""
        return [THROTTLE]

    def dropped(self, senders: Iterable[str]) -> list[Rule]:
        """Return rules that drop all packets from `senders`."""
        return [f"ip saddr {self.address(sender)} drop" for sender in senders]

    def lost(self, senders: Iterable[str]) -> list[Rule]:
        """Return rules that lose every fifth packet from others."""
        return [f"ip saddr {self.address(sender)} numgen random mod 100 < {LOSS_PERCENT} drop" for sender in senders]

    def reset(self, senders: Iterable[str]) -> list[Rule]:
        """Return rules that answer all TCP packets from `senders` with a reset."""
        return [f"ip saddr {self.address(sender)} meta l4proto tcp reject with tcp reset" for sender in senders]


def remove_leftovers() -> None:
    """Remove the namespaces and interfaces of runs whose process has exited."""
    for path in NAMESPACES.glob(f"{PREFIX}*-*"):
        if is_dead(path.name.removeprefix(PREFIX).split("-")[0].rstrip(ascii_lowercase)):
            try_all(["ip", "netns", "del", path.name])
    for _, name in socket.if_nameindex():  # `/sys/class/net` would not show those of a pytest worker's own network.
        if (found := re.fullmatch(rf"{PREFIX}(\d+)[a-z]\w+", name)) and is_dead(found[1]):
            try_all(["ip", "link", "del", name])


def is_dead(pid: str) -> bool:
    """Return whether the process ID in a name is unused. A name without an ID is not ours, and gives False."""
    return pid.isdecimal() and not Path(f"/proc/{pid}").exists()


def why_unavailable() -> str:
    """Try namespaces, a bridge and filters. Return why they do not work on this machine, or ""."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    try:
        with Network(["try1", "try2"]) as network:
            network.add("try1", [*network.dropped(["try2"]), *network.lost(["try2"]), *network.reset(["try2"])])
            network.add("try1", network.throttled())
            network.slow_down("try2")
    except CommandError as error:
        return str(error)
    return ""
