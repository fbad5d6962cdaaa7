"""The client processes of a run: starting, commanding, pausing, killing and replacing them."""

import os
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from signal import SIGCONT, SIGSTOP

from chaos.client import CLIENTS_MAX
from chaos.network import Network
from chaos.workload_data import WITH_DELETIONS
from rewind_node.tools.local.parent_death import dying_with_this_process

TESTS = Path(__file__).parents[1]
SOURCES = ("tests/support", "client", "cluster", "node")  # of a checkout
KINDS = ("asyncio", "blocking", "asyncio", "blocking")
LIVES_MAX = 100
RESTART_S = 1.0


@dataclass(slots=True)
class ClientProcess:
    """A client process and its replacements. `journals` has one file for each of them."""

    name: str
    number: int
    kind: str
    directory: Path
    lives: int = 0
    held: int = 0
    stopped: int = 0
    process: subprocess.Popen[bytes] | None = None
    journals: list[Path] = field(default_factory=list)
    checkout: Path | None = None  # of another version, which it runs instead of this one

    @property
    def running(self) -> bool:
        """Whether it runs."""
        return self.process is not None and self.process.poll() is None

    @property
    def log_file(self) -> Path:
        """The file with its standard output and error."""
        return self.directory / f"{self.name}.log"

    @property
    def first_client(self) -> int:
        """Its first client ID in the history."""
        return (self.number * LIVES_MAX + self.lives) * CLIENTS_MAX

    def kill(self) -> None:
        """Kill the process, if there is one."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            if self.process.stdin is not None:
                with suppress(BrokenPipeError):  # a command may still be buffered
                    self.process.stdin.close()


class Fleet:
    """All client processes."""

    def __init__(
        self,
        count: int,
        servers: str,
        directory: Path,
        network: Network | None,
        *,
        seed: int,
        pause_ms: int,
        bug: str,
        deletions: bool = False,
    ) -> None:
        self.clients = [
            ClientProcess(f"c{number + 1}", number + 1, KINDS[number % len(KINDS)], directory)
            for number in range(count)
        ]
        self.breakdowns: list[str] = []
        self._servers = servers
        self._network = network
        self._seed = seed
        self._pause_ms = pause_ms
        self._bug = bug
        self._variables = {"PYTHONFAULTHANDLER": "1", WITH_DELETIONS: "1" if deletions else ""}

    @property
    def journals(self) -> list[Path]:
        """The journals of all client processes."""
        return [path for client in self.clients for path in client.journals]

    def start(self, client: ClientProcess) -> None:
        """Start a client process, or the replacement of a killed one, which uses the same checkpoints."""
        client.lives += 1
        kept = client.directory / f"{client.name}-kept"
        kept.mkdir(exist_ok=True)
        journal = client.directory / f"{client.name}-{client.lives}.journal"
        client.journals.append(journal)
        seed = f"{self._seed}/{client.lives}/{client.number - 1}"
        command = [sys.executable, "-m", "chaos.client", self._servers, str(journal), str(kept), client.kind]
        command += [str(client.first_client), seed, str(self._pause_ms), self._bug]
        self._spawn(client, command)

    def _spawn(self, client: ClientProcess, command: list[str]) -> None:
        if self._network is not None:
            command = [*self._network.command(client.name), *command]
        sources = [TESTS] if client.checkout is None else [client.checkout / folder for folder in SOURCES]
        paths = [*map(str, sources), *os.environ.get("PYTHONPATH", "").split(os.pathsep)]
        with client.log_file.open("ab") as log:
            client.process = subprocess.Popen(
                dying_with_this_process(command),
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                env={**os.environ, **self._variables, "PYTHONPATH": os.pathsep.join(filter(None, paths))},
                start_new_session=True,
            )

    def supervise(self) -> None:
        """Restart processes that have exited by themselves, and record each as a breakdown."""
        for client in self.clients:
            if client.process is not None and not client.running and not client.held:
                code = client.process.returncode
                self.breakdowns.append(f"client {client.name} ended with {code}; see {client.log_file.name}")
                client.kill()
                self.start(client)

    def hold(self, client: ClientProcess) -> None:
        """Kill a client process, and do not replace it until `release`."""
        client.held += 1
        client.kill()

    def release(self, client: ClientProcess) -> None:
        """Start the replacement, unless another fault still holds it."""
        client.held -= 1
        if not client.held:
            self.start(client)

    @staticmethod
    def pause(client: ClientProcess) -> None:
        """Stop a client process with SIGSTOP."""
        client.stopped += 1
        if client.running and client.process is not None:
            client.process.send_signal(SIGSTOP)

    @staticmethod
    def resume(client: ClientProcess) -> None:
        """Resume a paused client process."""
        client.stopped -= 1
        if client.running and not client.stopped and client.process is not None:
            client.process.send_signal(SIGCONT)

    # The end of a run.

    def request(self, order: str, answer: str, timeout_s: float, meanwhile: Callable[[], None]) -> list[str]:
        """Send a command to all processes, and return those that have not replied in time."""
        before = {client.name: self._output(client).count(answer) for client in self.clients}
        for client in self.clients:
            assert client.process is not None
            assert client.process.stdin is not None
            client.process.stdin.write(f"{order}\n".encode())
            client.process.stdin.flush()
        give_up = time.monotonic() + timeout_s
        waiting = list(self.clients)
        while waiting and time.monotonic() < give_up:
            waiting = [each for each in waiting if self._output(each).count(answer) <= before[each.name]]
            meanwhile()
            time.sleep(0.05)
        return [client.name for client in waiting]

    @staticmethod
    def _output(client: ClientProcess) -> list[str]:
        return client.log_file.read_text(errors="replace").splitlines()

    def end(self, timeout_s: float) -> list[str]:
        """Ask all processes to exit, and return a message for each that hung or failed."""
        wrong = []
        for client in self.clients:
            assert client.process is not None
            assert client.process.stdin is not None
            client.process.stdin.write(b"end\n")
            client.process.stdin.flush()
        give_up = time.monotonic() + timeout_s
        for client in self.clients:
            assert client.process is not None
            try:
                code = client.process.wait(max(0.0, give_up - time.monotonic()))
            except subprocess.TimeoutExpired:
                wrong.append(f"client {client.name} does not end")
            else:
                if code:
                    wrong.append(f"client {client.name} ended with {code}; see {client.log_file.name}")
        return wrong

    def kill(self) -> None:
        """Kill all processes."""
        for client in self.clients:
            client.kill()
