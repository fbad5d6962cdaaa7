"""The outages of the services that the bank uses. Each ends once the effects have caught up."""

import time
from collections.abc import Callable
from functools import partial
from random import Random
from uuid import uuid4

from chaos.faults.kinds import Course
from chaos.soak import bank
from chaos.soak.bank import ACCOUNTS, Moved
from chaos.soak.deployment import Deployment
from chaos.soak.exporting import positions
from chaos.soak.jobs import retried
from chaos.soak.site import CALL_S, Flag, Journal

# So many accounts wait for a mail in each outage, however slow the machine is. Half of them are far more than the
# connections that a worker may have.
WAITING_ACCOUNTS = 120
POLL_S = 0.5
WAIT_MAX_S = 300.0  # the longest pause between two attempts of an effect


def stop_mail_service(world: Deployment, random: Random, seconds: float) -> Course:
    """Let all mails fail, while standing orders are carried out."""
    site, accounts = world.site, random.sample(ACCOUNTS, WAITING_ACCOUNTS)
    earlier = len(list(site.read(Journal.ATTEMPTS)))
    world.note("the service fails")
    site.flag(Flag.MAIL_OUTAGE).touch()
    with site.connect(timeout=CALL_S) as store:
        execute = partial(bank.commands(store).execute, timeout=CALL_S)
        for account in accounts:
            debit = Moved("debited", uuid4().hex, -1, random.choice(ACCOUNTS))
            retried(partial(execute, account, lambda _, debit=debit: [debit], id=debit.reference))
    yield from _wait(
        world,
        "an attempt at each mail",
        lambda: {*accounts} <= {stream for (stream,) in list(site.read(Journal.ATTEMPTS))[earlier:]},
    )
    yield seconds
    site.flag(Flag.MAIL_OUTAGE).unlink()
    yield from _catch_up(world)


def restart_postgresql(world: Deployment, _: Random, seconds: float) -> Course:
    """Stop the database of the read models and the effects, and start it again."""
    world.note("the server stops")
    world.postgresql.control("stop", "-m", "fast")
    yield seconds
    world.postgresql.start()
    yield from _catch_up(world)


def _catch_up(world: Deployment) -> Course:
    with world.site.connect(timeout=CALL_S) as store:
        heads = dict(enumerate(positions(store), start=1))
        yield from _wait(
            world,
            "sending the delayed mails",
            lambda: all(each.checkpoint >= heads[key] for key, each in store.group_status("mail").partitions.items()),
        )
    world.note("the delayed mails are sent")


def _wait(world: Deployment, what: str, condition: Callable[[], bool]) -> Course:
    give_up_s = time.monotonic() + WAIT_MAX_S
    while not condition():
        if time.monotonic() > give_up_s:
            world.fleet.breakdowns.append(f"{what} takes longer than {WAIT_MAX_S:.0f} s")
            return
        yield POLL_S
