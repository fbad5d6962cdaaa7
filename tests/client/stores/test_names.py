"""Host names in both clients: a DNS lookup does not block a store's thread or loop."""

import socket
import threading
from typing import Any

import pytest
from client_lab.both_shells import AsyncioShell, BlockingShell
from name_lookups import replace_lookups

from rewind import NewEvent

WAIT_MAX_S = 20.0


@pytest.mark.parametrize("shell", [BlockingShell, AsyncioShell])
def test_a_store_connects_by_a_name_while_another_is_still_looked_up(
    server: Any, monkeypatch: pytest.MonkeyPatch, shell: Any
) -> None:
    is_over = threading.Event()

    def look(host: str, port: int, **_: Any) -> list[Any]:
        if host == "slow.test":
            is_over.wait(WAIT_MAX_S)
        return [(socket.AF_INET, 1, 6, "", (each, port)) for each in ("127.0.0.2", "127.0.0.1")]

    replace_lookups(monkeypatch, look)
    port = server.addresses[0].rpartition(":")[2]
    made = shell([f"slow.test:{port}", f"db.test:{port}"])
    answer = made.store.append("s", NewEvent("T", b""))
    appended = made.run(answer) if shell is AsyncioShell else answer
    was_over = is_over.is_set()
    is_over.set()
    made.close()

    assert appended.version == 1
    assert not was_over
