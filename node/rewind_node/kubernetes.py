"""The program of the chart's jobs: `python -m rewind_node.kubernetes before|users|after RELEASE`.

With `zone MACHINE FILE` it is an init container, which writes a machine's zone into a node's configuration file.
A further `--host` adds the machine's name as the label `host`.
"""

import json
import sys
from pathlib import Path

import msgspec

from rewind_node.tools.kubernetes import after, before, users
from rewind_node.tools.kubernetes.api import Api, JobError
from rewind_node.tools.kubernetes.job import Job, Release

JOBS = {"before": before.run, "users": users.run, "after": after.run}


def write_zone(api: Api, machine: str, file: Path, *, with_host: bool = False) -> None:
    """Write a configuration file with a machine's zone. An empty one means no label."""
    zone = api.machine(machine)["metadata"].get("labels", {}).get("topology.kubernetes.io/zone", "")
    host = f"label.host = {json.dumps(machine)}\n" if with_host else ""
    file.write_text(f"label.zone = {json.dumps(zone)}\n{host}", encoding="utf-8")


def main(arguments: list[str]) -> None:
    """Run a job. If it fails, exit with 1 and the reason."""
    try:
        match arguments:
            case ["zone", machine, file]:
                write_zone(Api.of_this_pod(""), machine, Path(file))
            case ["zone", machine, file, "--host"]:
                write_zone(Api.of_this_pod(""), machine, Path(file), with_host=True)
            case [name, text] if name in JOBS:
                release = msgspec.json.decode(text, type=Release)
                JOBS[name](Job(release, Api.of_this_pod(release.namespace)))
            case _:
                sys.exit(__doc__ or 1)  # `-OO` removes the docstring.
    except JobError as error:
        sys.exit(f"rewind: {error}")


if __name__ == "__main__":
    main(sys.argv[1:])
