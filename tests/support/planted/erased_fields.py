"""Bugs of the erasure of fields. Deletion runs find them."""

from simulator.deletions.plans import PROFILE

from planted.plant import Change, Plant
from rewind_node.partition.deletion.compaction import Compaction
from rewind_node.partition.reads.erased_fields import mark_unreduced


def _plant(name: str, what: str, effect: str, change: Change) -> Plant:
    return Plant(name, what, effect, 12, (PROFILE,), (change,))


PLANTS = (
    _plant(
        "removal differs between replicas",
        "some replicas write the remaining JSON with other spaces, as another version of a library might",
        "replicas serve different bytes for one event",
        Change(
            Compaction._rewrite,
            """
            - self._reductions[key] = reduced
            + spaces = b" " * (self._store.known_state(self._partition).replica % 3 == 0)
            + content = reduced.content._replace(data=reduced.content.data + spaces)
            + self._reductions[key] = reduced._replace(content=content)
            """,
        ),
    ),
    _plant(
        "compaction keeps erased fields",
        "a compaction overlooks the deletions that name fields",
        "erased values stay in the files, and are served again",
        Change(Compaction._collect, "- self._contexts_with_fields.add(entry.context)\n+ pass"),
    ),
    _plant(
        "ranges keep erased fields",
        "a read by position relies on a compaction that has not happened yet",
        "erased values are served",
        Change(mark_unreduced, "- return [\n+ return runs or ["),
    ),
)
