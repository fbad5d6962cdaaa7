"""The periodic self-check: whether this node could restart with its current files, and when its certificate expires.

A running node needs none of its files again, so a mistake in them would otherwise surface in the middle of a rolling
restart. The check repeats what a start does with configuration, key and certificate, and verifies that the data
directory still holds the files that are open. Its findings are warnings: the node goes on serving.

The warning about a certificate begins 14 days before any in its chain expires, or in the last fifth of a lifetime of
under 70 days if a CA has issued it.

The node reports `do not restart it` if

- the key file is missing or corrupt, or the other nodes would refuse it;
- the TLS files are missing or do not match;
- the configuration file is missing or invalid, or names another data directory, another node or an unusable address;
- the database files were deleted, moved or replaced, or are not writable;
- Rewind was uninstalled.
"""

import os
import sys
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from rewind_cluster.util.addresses import join, split
from rewind_node.access.overview import current_reports
from rewind_node.access.rotation import restart_blocker
from rewind_node.config.options import LISTENED, NodeOptions, config_file, resolve
from rewind_node.config.watched_files import WatchedFiles
from rewind_node.exits import NodeExit
from rewind_node.health.reports import set_warnings
from rewind_node.keys.certificates import Validity, expiry_warnings, read_validity
from rewind_node.keys.key_file import KeyFile, read_keys
from rewind_node.network.listening import listen
from rewind_node.state import State
from rewind_node.storage.data_directory import SHARD
from rewind_node.storage.engine.journal import JOURNAL_FILE
from rewind_node.storage.engine.lmdb_reader import DATA_FILE

if TYPE_CHECKING:
    from rewind_cluster.access.keys import ClusterKey

INTERVAL_US = 1_000_000  # as often as nodes report to each other
STORE_FILES = (DATA_FILE, JOURNAL_FILE)


def watch_config(flags: Mapping[str, object], environment: Mapping[str, str]) -> WatchedFiles[NodeOptions] | None:
    """Return a watcher whose `value` is the options of the next start, or None if no regular file configures them."""
    path = config_file(flags, environment)
    return WatchedFiles([path], partial(resolve, flags, environment)) if path and path.is_file() else None


class SelfCheck:
    """The check of one node, which runs with `options` and has opened its data directory."""

    def __init__(
        self,
        state: State,
        options: NodeOptions,
        key_file: KeyFile | None,
        config: WatchedFiles[NodeOptions] | None,
    ) -> None:
        self._state = state
        self._options = options
        self._key_file = key_file
        self._config = config
        self._store_files = _store_identities(options.data_dir)
        self._defragmentations = state.defragmentations
        # The files that a supervisor runs. Modules are not checked, because an in-place upgrade changes them.
        self._program = [path for path in map(Path, (sys.executable, *sys.argv[:1])) if _identity(path) is not None]
        self._certificate = _watch_certificate(options)
        # If the configuration now names another certificate or key file, these watch the ones for the next start.
        self._next_certificate: WatchedFiles[Validity] | None = None
        self._next_key: WatchedFiles[tuple[ClusterKey, ...]] | None = None
        self._due_us = 0

    def run(self) -> None:
        """Update the node's warnings, if that is due."""
        state = self._state
        if state.now_us < self._due_us:
            return
        self._due_us = state.now_us + INTERVAL_US
        self._check_certificate()
        set_warnings(state, "restart", [f"do not restart it: {line}" for line in self._restart_blockers() if line])

    def _check_certificate(self) -> None:
        if self._certificate is None:
            return
        state = self._state
        self._certificate.poll()
        validity = self._certificate.value  # HTTP also keeps using the last usable files
        if validity is not None:
            file = str(self._options.http_cert)
            state.keyring.certificate_expires_s = state.metrics.certificate_expiry["http"] = validity.not_after_s
            set_warnings(state, "certificate", expiry_warnings(file, validity, state.wall_us // 1_000_000))

    def _restart_blockers(self) -> Iterator[str]:
        """Yield the result of each check: why the next start would fail, or "" if that check passes."""
        options = self._options
        if self._config is not None:
            self._config.poll()
            yield self._config.error
            options = self._config.value or options
        yield from self._data_blockers(options.data_dir)
        yield self._key_blocker(options)
        yield self._certificate_blocker(options)
        yield self._name_blocker(options.name)
        yield from self._address_blockers(options)
        for path in self._program:
            if _identity(path) is None:
                yield f"its program is no longer installed: {path} is missing"

    def _data_blockers(self, directory: Path) -> Iterator[str]:
        if self._defragmentations != self._state.defragmentations:  # The node has replaced the files itself.
            self._defragmentations = self._state.defragmentations
            self._store_files = _store_identities(self._options.data_dir)
        for name, identity in self._store_files.items():
            path = directory / SHARD / name
            if _identity(path) != identity:
                if directory != self._options.data_dir:
                    yield f"`data-dir` is now {directory}, but its data is in {self._options.data_dir}"
                else:
                    advice = 'take a backup now, and see "A self-check fails" in the runbook'
                    yield f"{path} was deleted, moved or replaced while in use: {advice}"
                return
        for path in (directory, *(directory / SHARD / name for name in STORE_FILES)):
            if not os.access(path, os.R_OK | os.W_OK):
                yield f"it may no longer read and write {path}"

    def _key_blocker(self, options: NodeOptions) -> str:
        keys: tuple[ClusterKey, ...] = ()
        error = ""
        if self._key_file is not None and options.key == self._key_file.path:
            keys, error = self._key_file.keys, self._key_file.error
        elif options.key is not None:
            if self._next_key is None or self._next_key.paths != (options.key,):
                self._next_key = WatchedFiles([options.key], partial(read_keys, options.key))
            self._next_key.poll()
            keys, error = self._next_key.value or (), self._next_key.error
        return error or restart_blocker(self._state, current_reports(self._state), keys, insecure=options.insecure)

    def _certificate_blocker(self, options: NodeOptions) -> str:
        files = options.http_cert, options.http_key
        if self._certificate is not None and files == self._certificate.paths:
            return self._certificate.error
        if self._next_certificate is None or files != self._next_certificate.paths:
            self._next_certificate = _watch_certificate(options)
        if self._next_certificate is None:
            return ""
        self._next_certificate.poll()
        return self._next_certificate.error

    def _name_blocker(self, name: str) -> str:
        state = self._state
        if name != state.me.name and state.map is not None and state.map.node_named(name) is not None:
            return f"`name` is now {name}, which another node has"
        return ""

    def _address_blockers(self, options: NodeOptions) -> Iterator[str]:
        in_use = [getattr(self._options, name) for name in LISTENED]
        own_ports = {split(address)[1] for address in in_use}
        for name in LISTENED:
            address = getattr(options, name)
            if address in in_use:
                continue
            host, port = split(address)
            tried = join(host, 0 if port in own_ports else port)  # this node's own ports will be free by then
            try:
                listen(name.replace("_", "-"), tried).close()
            except NodeExit as error:
                yield error.message.replace(tried, address)


def _watch_certificate(options: NodeOptions) -> WatchedFiles[Validity] | None:
    if options.http_cert is None or options.http_key is None:
        return None
    files = options.http_cert, options.http_key
    return WatchedFiles(files, partial(read_validity, *map(str, files)))


def _store_identities(directory: Path) -> dict[str, tuple[int, int] | None]:
    return {name: _identity(directory / SHARD / name) for name in STORE_FILES}


def _identity(path: Path) -> tuple[int, int] | None:
    """Return a file's device and inode, which change if it is replaced, or None if it cannot be found."""
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_dev, found.st_ino
