"""A simulated cluster with one data partition, and raw appends with tags and conditions."""

from itertools import count

from rewind_cluster.batches import AppendRun, pack_runs
from rewind_cluster.columns import Events, pack_events
from rewind_cluster.protocol.client_messages import ANY_VERSION, AppendBatch, Code
from rewind_cluster.tags import EMPTY_MAP, join_tags


class Writer:
    """A raw client with a session. All that it sends before time passes arrives in one turn."""

    _ids = count(1)

    def __init__(self, cluster, name):
        self.cluster, self.client = cluster, cluster.client(name)
        self.client.session(1)
        self._sequences = count(1)

    def run(self, *tags, kind="T", stream="{k}s", length=1, data=b"{}", metadata=EMPTY_MAP, **fields):
        """Return the session's next append, of `length` events that differ only in their IDs."""
        ids = b"".join(next(self._ids).to_bytes(16) for _ in range(length))
        events = pack_events(Events(ids, [kind] * length, [data] * length, [join_tags(tags, metadata)] * length))
        defaults = {"opens": b"", "expected": [ANY_VERSION], "counts": [length], "parts": None, "events": events}
        return AppendRun(next(self._sequences), streams=[stream], **defaults | fields)

    def send(self, *runs, host=None, epoch=1):
        """Send runs in one batch, by default to the leader, and return them."""
        batch = AppendBatch(1, 1, self.client.session(1), epoch, 1, self.client.deadline_us, 0)
        self.client.send(host or self.cluster.leader(1), batch, *pack_runs(runs))
        return runs

    def answer(self, run):
        return self.client.answer(1, run.first_sequence)

    def codes(self, *runs):
        return [Code(self.answer(run)[0]) for run in runs]

    def append(self, *runs, **options):
        return self.codes(*self.send(*runs, **options))
