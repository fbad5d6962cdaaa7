"""The diagnosis of failed handshakes: only a port that keeps refusing at once is said to have another key."""

from types import SimpleNamespace

import pytest

from rewind_cluster.access import dialling
from rewind_cluster.access.dialling import ConnectionAttempts, Curve, HandshakeFailure, Port
from rewind_cluster.access.keys import ClusterKey

KEY = ClusterKey.of("ab" * 32)
AT_ONCE, TIMED_OUT = 0.01, 3.0


@pytest.fixture
def diagnoses(monkeypatch):
    """Return a function that fails handshakes, each after a time and before a probe, and returns the diagnoses."""
    world = SimpleNamespace(now_s=0.0, port=Port.ENCRYPTED)
    monkeypatch.setattr(dialling, "time", SimpleNamespace(monotonic=lambda: world.now_s))
    monkeypatch.setattr(ConnectionAttempts, "_start_probe", lambda *_: [world.port])
    attempts = ConnectionAttempts("node:7070", lambda: [Curve(KEY.clients_port.public, KEY.administrator)], print)

    def fail(*handshakes):
        found = []
        for seconds, world.port in handshakes:
            attempts.prepare(SimpleNamespace(set=lambda *_: None))
            world.now_s += seconds
            attempts.connected()  # A busy loop hears of both events together.
            attempts.failed(denied=False)
            found.append(attempts.handshake_failure)
            assert attempts.is_due()
        return found

    return fail


def test_a_port_that_keeps_refusing_at_once_has_another_key(diagnoses):
    assert diagnoses(*[(AT_ONCE, Port.ENCRYPTED)] * 5)[-2:] == [HandshakeFailure.OTHER_KEY] * 2


def test_handshakes_that_time_out_say_nothing_about_the_key_however_late_the_loop_hears_of_them(diagnoses):
    assert not any(diagnoses(*[(TIMED_OUT, Port.ENCRYPTED)] * 10))


def test_a_node_that_stops_during_handshakes_again_and_again_is_not_said_to_have_another_key(diagnoses):
    restart = [
        (TIMED_OUT, Port.ENCRYPTED),
        (AT_ONCE, Port.SILENT),
        (AT_ONCE, Port.ENCRYPTED),
        (AT_ONCE, Port.ENCRYPTED),
    ]

    assert not any(diagnoses(*restart * 5))
