"""The status document: `/api/status`, `store.status()` and `rewind --json status`.

A node answers without a quorum, from its own state and the reports of the others. `None` means unknown. Node names are
for people and need not be unique while a disk is replaced; node IDs are. A node of an older version leaves out the
fields that came after it.
"""

from typing import Literal, TypedDict

RotationStep = Literal["restore", "wait", "copy", "renew", "swap", "restart", "drop", "unknown"]


class ActivityStatus(TypedDict):
    """One node's load over the last minute."""

    commit_ms: float | None  # mean time of a store commit, fsync included; None if there was none
    commit_p99_ms: float | None  # upper bound of the histogram bucket that holds the 99th percentile
    refusals: dict[str, int]  # client requests that were refused, by reason
    clients: int
    cpu_percent: float  # of one core
    memory_bytes: int


class NodeStatus(TypedDict):
    """One node."""

    name: str
    id: str
    former: bool  # another node has taken its name, usually after the loss of its disk
    pid: int | None
    address: str
    peer_address: str
    http_address: str
    state: str  # up, joining, draining; unresponsive (connected, but no recent report); down (not connected)
    state_s: int  # for how long the answering node has seen it in that state
    report_age_ms: int | None  # of its last report
    labels: dict[str, str]
    reasons: list[str] | None  # why it is not ready; empty if it is
    warnings: list[str] | None  # problems that do not stop it from serving, such as files that would stop a restart
    unheard: list[str] | None  # IDs of the nodes that it cannot reach or has no recent report from
    clock_ahead_ms: int
    duty: str | None  # administrative state: active, drained or leaving
    duty_s: int | None  # since that was last changed
    work: str | None
    leads: int  # data partitions that it leads
    replicas: int  # data partitions of which it has a replica
    bytes: int | None
    room: int | None  # bytes that it can still take
    level: int  # feature level of its program
    version: str | None
    activity: ActivityStatus | None


class ReplicaStatus(TypedDict):
    """One member of a partition's Raft group."""

    node: str
    node_id: str
    role: str  # leader, follower, learner or quarantined
    voter: bool
    in_sync: bool  # its leader has confirmed recently that it answers and has caught up
    match: int | None
    applied: int | None


class PartitionStatus(TypedDict):
    """One partition. Partition 0 holds the cluster's metadata and no events."""

    partition: int
    leader: str | None
    leader_id: str | None
    term: int | None
    commit: int | None
    in_sync: bool  # a leader has confirmed recently that all voters are in sync, with no change of voters pending
    replicas: list[ReplicaStatus]
    bytes: int | None
    work: str | None


class GroupSummary(TypedDict):
    """One consumer group, summed over its partitions."""

    context: str
    group: str
    partitions: int  # that hold a state of the group
    idle: int  # of those, how many no live member has claimed
    members: int
    lag: int
    parked: int


class HistoryStatus(TypedDict):
    """One change that the answering node has observed."""

    ago_s: int
    text: str


class NodeKeys(TypedDict):
    """One node's key and certificate."""

    encrypted: bool  # it admits no client without credentials
    fingerprint: str | None  # of the secret that it listens with: the first digits of a public key
    secret: Literal["old", "new"] | None  # which one that is, during a key rotation
    certificate_expires_s: int | None  # since the epoch; None without TLS


class KeyStatus(TypedDict):
    """The state of keys and certificates. Nothing in it is secret."""

    secure: bool
    rotation: RotationStep | None  # the next step of a key rotation, which `security` spells out
    nodes: dict[str, NodeKeys]  # by ID, of the nodes that are up and have a key or a certificate


class InheritedEnd(TypedDict):
    """The last entry that a partition has inherited."""

    partition: int
    time: str | None  # in ISO 8601; None if it has inherited no records


class OriginStatus(TypedDict):
    """The restore or recovery with which a cluster began."""

    kind: Literal["restore", "recovery"]
    source_cluster: str
    time: str  # in ISO 8601: to which it was restored, or at which it was recovered
    lost: list[str]  # the names of the nodes that a recovery went on without
    ends: list[InheritedEnd]


class BackupStatus(TypedDict):
    """The newest recovery point that `rewind backup run` has reported."""

    until: str  # in ISO 8601 and UTC
    age_s: int


class Status(TypedDict):
    """The cluster as one node sees it."""

    cluster_id: str | None
    origin: OriginStatus | None  # None for a cluster that began empty
    node: str  # the node that answers
    node_id: str
    native: bool
    ready: bool  # this node, as `/readyz` says
    reasons: list[str]
    well: bool  # the cluster: all is well, so any one node may be stopped
    attention: list[str]  # why not; empty exactly if `well`
    notes: list[str]  # limits of the setup that need no action now
    work: list[str]
    security: list[str]
    keys: KeyStatus
    backup: BackupStatus | None
    nodes: list[NodeStatus]
    partitions: list[PartitionStatus]
    groups: list[GroupSummary]
    history: list[HistoryStatus]  # the newest first
    settings: dict[str, str]
    level: int | None  # the cluster's feature level
    map_index: int
