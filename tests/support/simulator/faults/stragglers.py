"""Delayed and lost client requests and replies, in an otherwise healthy cluster.

A retried request has then often been applied or refused already, and duplicates arrive after its reply.
"""

from functools import partial
from typing import TYPE_CHECKING

from simulator.connection import DIALLER, LISTENER
from simulator.faults import changes

if TYPE_CHECKING:
    from simulator.faults.fault_actions import ActiveFault
    from simulator.host import Host

STALL_US = (200_000, 3_000_000)
GIVE_UP_US = (20_000, 900_000)
LATE_US = (5_000, 500_000)
APPLY_US = 2_000
SLOW_DISK = (20, 80)
ROLL_EVERY_US = (100_000, 900_000)
ROLL_DOWN_US = (10_000, 500_000)


def late_requests(it: "ActiveFault") -> None:
    """Make a client abandon its connections, and delay what it sent on them until after its new requests."""
    world, random = it.world, it.random
    client = random.choice(world.clients)
    give_up_us = world.now_us + random.randint(*GIVE_UP_US)
    for host in world.hosts:
        for connection in world.network.between(host, client):
            world.network.stall(connection, DIALLER, random.randint(*STALL_US))
            world.at(give_up_us, world.network.give_up, connection)


def late_attempts(it: "ActiveFault") -> None:
    """Delay the first client's next requests until their retries are answered, and pause it before it goes on."""
    world, client, for_us = it.world, it.world.clients[0], it.fault.for_us
    for host in world.hosts:
        for connection in world.network.between(host, client):
            world.network.stall(connection, DIALLER, for_us)
            world.at(world.now_us + GIVE_UP_US[0], world.network.give_up, connection)
    world.at(world.now_us + for_us // 2, client.pause, for_us // 2 + GIVE_UP_US[0])


def late_answers(it: "ActiveFault") -> None:
    """Delay a leader's replies and transfer its leadership meanwhile, which clients learn at once from other nodes.

    The other nodes are slowed, so that the old replies arrive while the retries are still in flight.
    """
    world, random = it.world, it.random
    partition = random.randint(1, world.shape.partitions)
    host = world.leader(partition)
    if host is None:
        it.left_out("nobody leads")
        return
    hand_over_us = random.randint(*GIVE_UP_US)
    for client in world.clients:
        for connection in world.network.between(host, client):
            world.network.stall(connection, LISTENER, hand_over_us + random.randint(*LATE_US))
    slowed = [other.engine for other in world.hosts if other is not host]
    for engine in slowed:
        engine.slowness = random.randint(*SLOW_DISK)
    healings = world.healings

    def hand_over() -> None:
        replica = world.replica(host, partition)
        if healings == world.healings and replica is not None and replica.leading:
            changes.hand_over(world, host, replica)

    def spare() -> None:
        for engine in slowed:
            engine.slowness = 1

    world.at(world.now_us + hand_over_us, hand_over)
    world.at(world.now_us + hand_over_us + LATE_US[1], spare)


def slow_apply(it: "ActiveFault") -> None:
    """Keep the leaders from applying what they commit and acknowledge, as a backlog of large entries would."""
    for partition in range(1, it.world.shape.partitions + 1):
        if (host := it.world.leader(partition)) is not None:
            replica = it.world.replica(host, partition)
            for name in ("_apply", "apply_steady"):
                setattr(replica, name, partial(_apply_nothing, host))
                it.world.at(it.world.now_us + it.fault.for_us, vars(replica).pop, name, None)


def _apply_nothing(host: "Host", _new_bytes: int = 0) -> None:
    host.watch.now_us += APPLY_US


def roll(it: "ActiveFault") -> None:
    """Do a graceful rolling restart of all nodes; replies to clients can stall meanwhile."""
    world, random = it.world, it.random
    if random.random() < 0.7:
        for host in it.hosts:
            for client in world.clients:
                for connection in world.network.between(host, client):
                    world.network.stall(connection, LISTENER, random.randint(*STALL_US))
    at_us, healings = world.now_us, world.healings
    for host in it.hosts:
        world.at(at_us, _roll_one, host, healings, random.randint(*ROLL_DOWN_US))
        at_us += random.randint(*ROLL_EVERY_US)


def _roll_one(host: "Host", healings: int, down_us: int) -> None:
    if host.up and healings == host.world.healings:
        host.stop(down_us)
