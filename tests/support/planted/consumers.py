"""Bugs of subscriptions and `read_all`: events delivered twice, skipped, or checkpointed too early."""

from planted.places import ALL
from planted.plant import Change, Plant
from rewind.core.base.rows import Cursor
from rewind.core.copies.buffer import LeasedBuffer
from rewind.core.feed import PartitionFeed, StartPosition
from rewind.core.receiving.cursors import first_cursor
from rewind.core.receiving.fanout import SharedFeed
from rewind.core.receiving.receive_buffer import ReceiveBuffer
from rewind_node.core.handlers.subscriptions import Subscription, Subscriptions
from rewind_node.partition.data_partition import DataPartition
from rewind_node.partition.reads.selection import _partial_row

PLANTS = (
    Plant(
        "resumed one too late",
        "a feed that turns to another replica begins one position after what it has handed on",
        "the event in between is never seen",
        7,
        ("everything", "crashes", "cuts"),
        (
            Change(
                PartitionFeed.begin,
                """
                  self.connection = connection
                + self.through += 1 if self.began_us else 0
                """,
            ),
        ),
    ),
    Plant(
        "resumed one too early",
        "a feed that turns to another replica asks again for the last position it has handed on",
        "an event is seen twice",
        7,
        ("everything", "crashes", "cuts"),
        (
            Change(
                PartitionFeed.begin,
                """
                  self.connection = connection
                + self.through -= 1 if self.began_us and self.through else 0
                """,
            ),
        ),
    ),
    Plant(
        "resumed after what was consumed",
        "a feed begins again after what the consumer is done with, though more has been handed on",
        "what waits before a slow consumer comes again",
        7,
        ("everything", "crashes", "cuts"),
        (
            Change(
                PartitionFeed.begin,
                """
                  self.connection = connection
                + self.through = self._consumed_through
                """,
            ),
        ),
    ),
    Plant(
        "hole believed",
        "a node passes over what a message has no room for, and the client does not look whether ranges join",
        "events are left out, and nobody notices",
        7,
        ("everything", "calm", "lossy"),
        (
            Change(
                Subscription.next_header,
                """
                - message = EventsAre(
                + if rows_bytes > 1_000:
                +     self.through += 1
                + message = EventsAre(
                """,
            ),
            Change(
                PartitionFeed.accept,
                """
                - if message.after != self.through or message.through < message.after:
                + if message.through < message.after:
                """,
            ),
        ),
    ),
    Plant(
        "checkpoint at the end of its range",
        "a checkpoint names the end of the range of which events are still being handed out",
        "whoever goes on from it misses the rest of them",
        7,
        ("everything", "calm", "crashes"),
        (
            Change(
                Cursor._update_positions,
                """
                - self._positions[event.partition] = event.position if self._left or self._is_limited else self._through
                + self._positions[event.partition] = self._through
                """,
            ),
        ),
    ),
    Plant(
        "checkpoint ahead of what waits",
        "a range in which nothing matches moves the checkpoint, though events before it wait for the consumer",
        "whoever goes on from it misses these",
        7,
        ("everything", "calm", "crashes"),
        (
            Change(
                ReceiveBuffer.put,
                """
                - elif last is None:
                + elif last is not self._current or last is None:
                """,
            ),
        ),
    ),
    Plant(
        "checkpoint only at events",
        "a checkpoint names the last event alone, not what a filter left out after it",
        "it stays behind, and what was left out is read again and again",
        7,
        ("everything", "calm", "crashes"),
        (
            Change(
                Cursor.enter,
                """
                - if through is not None and not rows.count:
                + if False:
                """,
            ),
            Change(
                ReceiveBuffer.put,
                """
                - self._cursor.positions[partition] = batch.through
                + pass
                """,
            ),
            Change(
                Cursor._update_positions,
                """
                - self._positions[event.partition] = event.position if self._left or self._is_limited else self._through
                + self._positions[event.partition] = event.position
                """,
            ),
        ),
    ),
    Plant(
        "versions of a cut run",
        "where a filter cuts a run, all events of an append get its first version",
        "events are shown at places where they do not stand",
        7,
        ("everything", "calm", "crashes"),
        (
            Change(
                _partial_row,
                """
                - streams, versions = streams_and_versions(logged.run)
                + run = logged.run
                + streams, versions = _per_event(list(run.streams), run), _per_event(list(run.first_versions), run)
                """,
            ),
        ),
    ),
    Plant(
        "NOW of any replica",
        "a subscription from now on begins where any replica stands",
        "it shows what had been appended before it was asked for",
        7,
        ("cuts", "disks", "lossy"),
        (
            Change(
                StartPosition.requests,
                """
                - (partition, make_request(self._origin, partition, FRESH, self.timeout_us))
                + (partition, make_request(self._origin, partition, type(FRESH)(False, 0), self.timeout_us))
                """,
            ),
        ),
    ),
    Plant(
        "read_all without a round",
        "a leader serves `read_all` without asking a majority whether it still leads",
        "a deposed one that does not know it leaves out what was acknowledged",
        6,
        ("cuts", "clocks", "elections"),
        (
            Change(
                DataPartition.read,
                """
                - if not self.reads.add(read, fresh=fresh, is_congested=is_congested, index=index):
                + if not self.reads.add(read, fresh=fresh and type(message) is not ReadAll, is_congested=is_congested):
                """,
            ),
        ),
    ),
    Plant(
        "credit given back in vain",
        "a subscription whose window was full does not go on when its client has consumed",
        "it waits for the next append, and with it whoever reads the past",
        7,
        ("everything", "calm", "crashes"),
        (
            Change(
                Subscriptions.consumed,
                """
                - if subscription.through < self._position(subscription):
                + if False:
                """,
            ),
        ),
    ),
    Plant(
        "poll takes one more than it returns",
        "`poll` pops an event before it checks its limit",
        "the checkpoint covers an event that the consumer never got",
        7,
        ALL,
        (
            Change(
                LeasedBuffer.poll,
                """
                - while len(taken) < max_events and not self.ended and (copy := self._next_copy()) is not None:
                + while not self.ended and (copy := self._next_copy()) is not None and len(taken) < max_events:
                """,
            ),
        ),
    ),
    Plant(
        "stream subscription starts at its beginning",
        "a subscription to one stream ignores the version that it is to follow",
        "a consumer that resumes gets events again",
        7,
        ALL,
        (
            Change(
                first_cursor,
                """
                - return VersionCursor(subscription, partition)
                + cursor = VersionCursor(subscription, partition)
                + cursor._version = cursor._start = 0
                + return cursor
                """,
            ),
        ),
    ),
    Plant(
        "subscriber attached without the history",
        "a subscription that joins a shared feed does not get the feed's recent events",
        "it misses what came between its checkpoint and its attachment",
        7,
        ALL,
        (
            Change(
                SharedFeed._deliver_history,
                """
                - found += selected
                + pass
                """,
            ),
        ),
    ),
)
