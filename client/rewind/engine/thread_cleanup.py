"""The cleanup after application code that has run in one of Rewind's threads.

Django keeps a connection for each thread, and closes it only around requests. A pool never gets the others back.
"""

import logging
import sys

logger = logging.getLogger("rewind.client")


def close_thread_connections() -> None:
    """Close this thread's connections, if the program uses Django. Never call it in a thread of the application."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    try:
        if connections is not None and sys.modules["django.conf"].settings.configured:
            connections.close_all()
    except Exception as error:  # noqa: BLE001 - It must not replace the outcome of the thread's work.
        logger.warning("Django could not close the database connections of a thread: %r", error)
