"""A replacement of `socket.getaddrinfo` that the threads of earlier tests do not meet."""

import socket
import threading


def replace_lookups(monkeypatch, lookup):
    """Use `lookup` in this thread and in new ones. A closed store's probe may still be about to look up its port."""
    real, earlier = socket.getaddrinfo, set(threading.enumerate()) - {threading.current_thread()}

    def choose(*arguments, **options):
        return (real if threading.current_thread() in earlier else lookup)(*arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", choose)
