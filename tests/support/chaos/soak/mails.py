"""The bank's effect: a mail about each debit. Each thread keeps a connection to PostgreSQL, as the manual allows."""

import random
import threading
from typing import Any

import rewind
from chaos.soak.bank import is_debit
from chaos.soak.site import Flag, Journal, Site

CONCURRENCY = 4
FAILURE_CHANCE = 0.002

_local = threading.local()


def send(site: Site, value: Any, event: rewind.Event, key: object) -> None:
    """Look up the balance, and send it. The service fails now and then, and throughout its outages."""
    if not is_debit(value):
        return
    if is_down := site.flag(Flag.MAIL_OUTAGE).exists():
        site.write(Journal.ATTEMPTS, event.stream)
    if not hasattr(_local, "database") or _local.database.closed:
        _local.database = site.connect_postgresql(autocommit=True)
    balance = _local.database.execute("SELECT cents FROM balances_live WHERE id = %s", (event.stream,))
    if is_down or random.random() < FAILURE_CHANCE:
        raise ConnectionError(f"the mail service has not taken the balance {balance.fetchone()}")
    site.write(Journal.MAILS, value.reference, key)
