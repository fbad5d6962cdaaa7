"""The small libraries that are preloaded into nodes: `clock_shim.c` for clock faults, `sync_shim.c` for slow disks."""

from pathlib import Path

from chaos.commands import run

SLOW_SYNC_MS = 2  # as on a cloud volume, so that nodes go on during their syncs


def compile_shim(name: str, directory: Path) -> Path:
    """Compile a library into a directory and return its path."""
    source, shim = Path(__file__).with_name(f"{name}_shim.c"), directory / f"{name}_shim.so"
    run("gcc", "-O2", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", "-o", str(shim), str(source))
    return shim


def slow_syncs(directory: Path, sync_ms: float = SLOW_SYNC_MS) -> dict[str, str]:
    """Return the environment variables that make each sync of a process so much longer."""
    return {"LD_PRELOAD": str(compile_shim("sync", directory)), "CHAOS_SYNC_MS": str(sync_ms)}
