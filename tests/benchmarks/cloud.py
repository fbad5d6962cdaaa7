"""Runs another of these programs as if on cloud volumes in three zones, for every store alike.

    sudo python tests/benchmarks/cloud.py [--sync-ms 1.5] [--round-trip-ms 0.7] applications.py [OPTIONS]

Each sync of each process takes longer, and so does each TCP packet to a loopback address. The program gets a network
namespace of its own, so nothing else on the machine is delayed. It needs gcc and iproute2.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import click
from programs import exit_on_error
from tables import IMITATION

from rewind.bench.fleet import BenchError

sys.path.append(str(Path(__file__).parents[1] / "support"))

from chaos.commands import CommandError, run
from chaos.distance import DEVICE, open_device
from chaos.shims import slow_syncs

FOLDER = Path(__file__).parent
DELAY_MS = click.FloatRange(0, 100)
# The rule for local addresses moves behind the one that diverts TCP, but packets from the device are still delivered.
ROUTING = f"""
link set lo up
link set {DEVICE} mtu 9000
route add 127.0.0.0/8 dev {DEVICE} src 127.0.0.1 table 1
rule add priority 1 iif {DEVICE} lookup local
rule add priority 2 ipproto tcp lookup 1
rule add priority 3 lookup local
rule delete priority 0
"""
# Otherwise the kernel drops loopback addresses on any other device.
DEVICE_SETTINGS = {"route_localnet": "1", "accept_local": "1", "rp_filter": "0"}


@contextmanager
def distant_loopback(folder: Path, round_trip_ms: float) -> Iterator[None]:
    """Move this process into a new network namespace, in which TCP has that round trip."""
    run("gcc", "-O2", "-Wall", "-Wextra", "-Werror", "-o", str(folder / "wire"), str(FOLDER / "cloud_wire.c"))
    os.unshare(os.CLONE_NEWNET)
    os.set_blocking(device := open_device(), False)
    for name, value in DEVICE_SETTINGS.items():
        for scope in "all", DEVICE:
            Path("/proc/sys/net/ipv4/conf", scope, name).write_text(value)
    run("ip", "-batch", "-", given=ROUTING)
    command = ["setpriv", "--pdeathsig", "KILL", str(folder / "wire"), str(round(round_trip_ms * 1e6 / 2))]
    # In a session of its own, it outlasts a Ctrl-C, so that the servers can stop.
    with subprocess.Popen(command, stdin=device, start_new_session=True) as wire:
        try:
            os.sched_setscheduler(wire.pid, os.SCHED_FIFO, os.sched_param(1))  # A wire waits for no core.
            yield
        finally:
            wire.kill()


@click.command(help=__doc__, context_settings={"show_default": True, "allow_interspersed_args": False})
@click.option("--sync-ms", type=DELAY_MS, default=1.5, help="What is added to each sync.")
@click.option("--round-trip-ms", type=DELAY_MS, default=0.7, help="What is added to each round trip.")
@click.argument("program", type=click.Path(exists=True, dir_okay=False))
@click.argument("options", nargs=-1, type=click.UNPROCESSED)
def main(sync_ms: float, round_trip_ms: float, program: str, options: tuple[str, ...]) -> None:
    """Run the program, and exit as it does."""
    with exit_on_error("cloud"), TemporaryDirectory(prefix="rewind-cloud-") as name:
        if os.geteuid():
            raise BenchError("a network namespace needs root, so run this with sudo")
        (folder := Path(name)).chmod(0o755)  # PostgreSQL runs as another user, and would ignore an unreadable library.
        try:
            variables = os.environ | slow_syncs(folder, sync_ms) | {IMITATION: f"{sync_ms:g}/{round_trip_ms:g}"}
            with (
                distant_loopback(folder, round_trip_ms),
                # In its own session it gets only our signal. A second one would interrupt its cleaning up.
                subprocess.Popen([sys.executable, program, *options], env=variables, start_new_session=True) as process,
            ):
                try:
                    process.wait()
                except KeyboardInterrupt:
                    process.terminate()
                    process.wait()
        except CommandError as error:
            raise BenchError(str(error)) from None
    sys.exit(process.returncode)


if __name__ == "__main__":
    main()
