"""Bugs of reads: the conditions that must hold before one is answered."""

from planted.plant import Change, Plant
from rewind_cluster.raft.leadership import Leadership
from rewind_cluster.raft.read_index import ReadRounds
from rewind_cluster.records import unpack_record
from rewind_node.partition.data_partition import DataPartition
from rewind_node.partition.read_queue import ReadQueue

PLANTS = (
    Plant(
        "read before the first commit",
        "a new leader serves reads before it has committed anything in its term",
        "it does not know yet how much of its log is committed, and misses what was acknowledged last",
        6,
        ("crashes", "cuts"),
        (
            Change(
                Leadership.confirmed_round,
                """
                - if not self.committed_in_term:
                + if False:
                """,
            ),
        ),
    ),
    Plant(
        "read without a round",
        "a leader serves reads without asking a majority whether it still leads",
        "a deposed one that does not know it answers with what was true before",
        6,
        ("cuts", "clocks"),
        (
            Change(
                ReadQueue.add,
                """
                - read.round = self._raft.read()
                + read.index, self.has_due = self._raft.commit, True
                """,
            ),
        ),
    ),
    Plant(
        "read joins a round under way",
        "a read waits for the round that was begun before it arrived",
        "the majority may have had a newer leader since it answered",
        6,
        ("elections", "cuts"),
        (
            Change(
                ReadRounds.request,
                """
                - return self.current + 1
                + return self.current
                """,
            ),
        ),
    ),
    Plant(
        "deposed leader answers reads",
        "a leader that steps down serves the reads that waited there",
        "the next one may have committed more by then",
        6,
        ("elections", "cuts"),
        (
            Change(
                ReadQueue.fail,
                """
                - read.fail(reason)
                + read.serve() if only_fresh else read.fail(reason)
                """,
            ),
        ),
    ),
    Plant(
        "leader read before applying",
        'a leader serves a read with consistency="leader" before it has applied what is committed',
        "it misses appends that it has acknowledged",
        6,
        ("disks",),
        (
            Change(
                DataPartition.read,
                """
                - index = self.raft.commit if self.led_term else 0
                + index = 0
                """,
            ),
        ),
    ),
    Plant(
        "at_least ignored",
        "a read of any replica does not wait for the position it names",
        "a client does not see what it has written itself",
        6,
        ("cuts", "disks"),
        (
            Change(
                DataPartition.read,
                """
                - if at_least and at_least > self.index.position(message.context):
                + if message.fresh and at_least > self.index.position(message.context):
                ...
                - return fresh or at_least <= self.index.position(message.context) or not self.is_complete
                + return True
                """,
            ),
        ),
    ),
    Plant(
        "damaged record served",
        "a record's checksum is not looked at",
        "a flipped bit reaches the application",
        8,
        ("disks",),
        (
            Change(
                unpack_record,
                """
                - if _checksum(packed, events) != checksum:
                -     raise DamagedError("a record fails its checksum")
                """,
            ),
        ),
    ),
)
