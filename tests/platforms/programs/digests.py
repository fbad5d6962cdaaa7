"""`python digests.py URL [REPOSITORY]`: prints a digest of all events. With a repository it appends and backs up first.

The events have bytes above 127 in their names, tags and data, because `char` has no sign on Arm.
"""

import hashlib
import random
import sys

import rewind
from rewind.cli import run

url, *repository = sys.argv[1:]
with rewind.connect(url, timeout=300) as store:
    if repository:
        draw, client = random.Random(repository[0]), ["--servers", url, "--timeout", "300"]
        assert run([*client, "settings", "compression", "zstd"]) == 0
        for number, size in enumerate([0, 1, 100, 2040, 4500, 35_000] * 2):
            events = [
                rewind.NewEvent("Geändert", draw.randbytes(size) + b"\xff" * size, metadata={"für": -number}, tags=tags)
                for tags in [[], ["farbe:grün"]] * 5
            ]
            store.append(f"größe-{number % 4}", events)
        assert run([*client, "backup", "run", *repository, "--no-encryption"]) == 0
    found = [*store.read_all(ordered=True), *store.read("größe-1"), *store.read_all(tags=["farbe:grün"], ordered=True)]
    fields = [(each.stream, each.version, each.type, each.data, each.metadata, each.id) for each in found]
    print(len(found), hashlib.sha256(repr(fields).encode()).hexdigest())  # noqa: T201 - its result
