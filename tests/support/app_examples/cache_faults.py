"""Ways into the cache of commands. They are apart from `domain`, which also runs on the last release."""

from types import SimpleNamespace

from rewind.app.commands import entries, folding, speculation, stream_commands


def stop_cache_clock(monkeypatch, *modules):
    """Return a clock for the caches, and for further modules, that only the test moves. It is behind the real one."""
    clock = SimpleNamespace(now_s=0)
    for module in (entries, folding, speculation, stream_commands, *modules):
        monkeypatch.setattr(module, "now_s", lambda: clock.now_s - 10**9)
    return clock


def plant_stale_refusal():
    attempt = stream_commands.Command._attempt

    async def refusing_at_once(command):
        command._request.decide(list(command._entries.values()))
        return await attempt(command)

    stream_commands.Command._attempt = refusing_at_once
