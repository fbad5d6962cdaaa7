"""The example banks in Go, Java and C#: their builds as the examples' README gives them, and their processes."""

import os
import shutil
import subprocess
from pathlib import Path

from manual import ROOT, block

from gateways.guide import environment
from gateways.running import WAIT_S

EXAMPLES = ROOT / "client/examples"
LANGUAGES = ("go", "java", "csharp")
OFFLINE = {
    "CGO_ENABLED": "0",
    "GOPROXY": "off",
    "GOTOOLCHAIN": "local",
    "DOTNET_CLI_TELEMETRY_OPTOUT": "1",
    "DOTNET_CLI_WORKLOAD_UPDATE_NOTIFY_DISABLE": "true",
    "DOTNET_EnableDiagnostics": "0",
    "DOTNET_GENERATE_ASPNET_CERTIFICATE": "false",
    "DOTNET_SYSTEM_GLOBALIZATION_INVARIANT": "1",
    "NuGetAudit": "false",
}
LESS_CPU = {"JAVA_TOOL_OPTIONS": "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -XX:-UsePerfData", "DOTNET_TieredPGO": "0"}


class Bank:
    """An example that is built in a new home directory."""

    def __init__(self, language: str, home: Path) -> None:
        built = shutil.ignore_patterns("out", "bin", "obj")
        self.folder = shutil.copytree(EXAMPLES / language, home / "source", ignore=built)
        (home / "go/telemetry").mkdir(parents=True)
        (home / "go/telemetry/mode").write_text("off", "utf-8")  # Go has no variable for this.
        self.variables = environment("") | OFFLINE | LESS_CPU | dict.fromkeys(("HOME", "XDG_CONFIG_HOME"), str(home))
        build = block(f"bank-build-{language}")
        self.command = self.shell(build + 'echo "$BANK"').splitlines()[-1].split()

    def shell(self, script: str) -> str:
        command = ["/bin/bash", "-ec", script]
        ended = subprocess.run(
            command, cwd=self.folder, env=self.variables, capture_output=True, text=True, check=False
        )
        assert ended.returncode == 0, ended.stdout + ended.stderr
        return ended.stdout


class BankProcess:
    """One part of a bank. Its output and errors go into files, so that it never blocks."""

    def __init__(self, bank: Bank, name: Path, words: tuple[object, ...], variables: dict[str, str]) -> None:
        self._output, self._errors = name.with_suffix(".out"), name.with_suffix(".err")
        with self._output.open("w") as output, self._errors.open("w") as errors:
            streams = {"stdin": subprocess.PIPE, "stdout": output, "stderr": errors}
            command = [*bank.command, *map(str, words)]
            self.process = subprocess.Popen(command, cwd=bank.folder, env=bank.variables | variables, **streams)

    def send(self, *lines: str) -> None:
        os.write(self.process.stdin.fileno(), "".join(f"{line}\n" for line in lines).encode())

    @property
    def lines(self) -> list[str]:
        return lines_in(self._output)

    @property
    def errors(self) -> str:
        return self._errors.read_text("utf-8", "replace")

    def wait(self) -> int:
        self.process.stdin.close()
        return self.process.wait(WAIT_S)

    def close(self) -> None:
        with self.process:
            self.process.kill()


def lines_in(path: Path) -> list[str]:
    """Return the complete lines of a file that is being written, or is yet to be created."""
    return path.read_text("utf-8", "replace").split("\n")[:-1] if path.exists() else []
