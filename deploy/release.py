"""Sets a version, records the public names, and builds all packages into `dist/VERSION`. It publishes nothing."""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tomllib
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).resolve().parents[1]
# Python, npm and Helm spell pre-releases differently, so there are none.
VERSION = r"(?:0|[1-9]\d*)\.(?:0|[1-9]\d*)\.(?:0|[1-9]\d*)"
# What precedes the version in each file. The plain manifests are rendered from the chart.
PLACES = {
    "pyproject.toml": r'^version = "',
    "client/rewind/__init__.py": r'^__version__: str = "',
    "client/typescript/package.json": r'^  "version": "',
    "deploy/helm/rewind/Chart.yaml": r"^(?:version|appVersion): ",
    "docs/operate/kubernetes.md": r"--set image\.tag=",
}


class ReleaseError(Exception):
    """The release cannot be made."""


def with_version(root: Path, version: str, today: str) -> dict[Path, str]:
    """Return the new text of each file that states the version."""
    if not re.fullmatch(VERSION, version, re.ASCII):
        raise ReleaseError(f"{version!r} is not a version: give three numbers, such as 1.2.0")
    current = tomllib.loads((root / "pyproject.toml").read_text("utf-8"))["project"]["version"]
    if [*map(int, version.split("."))] < [*map(int, current.split("."))]:
        raise ReleaseError(f"{version} is below the version of this checkout: give {current} or a higher one")
    texts = {}
    for name, before in PLACES.items():
        texts[root / name], count = re.subn(
            f"(?m)({before}){VERSION}", rf"\g<1>{version}", (root / name).read_text("utf-8")
        )
        if not count:
            raise ReleaseError(f"{name} no longer states a version: update PLACES in deploy/release.py")
    changelog = (root / "CHANGELOG.md").read_text("utf-8")
    changelog = re.sub(rf"(?m)^## {VERSION} \(unreleased\)", f"## {version} ({today})", changelog)
    if changelog.count(f"\n## {version} (") != 1:
        raise ReleaseError(
            f"CHANGELOG.md must have one section for {version}: begin it with `## {version} (unreleased)`"
        )
    return texts | {root / "CHANGELOG.md": changelog}


def interpreters(root: Path) -> list[str]:
    """Return the command of each supported Python. All are needed, because pip would silently take the pure wheel."""
    versions = re.findall(r'"Programming Language :: Python :: (3\.\d+)"', (root / "pyproject.toml").read_text("utf-8"))
    commands = [f"python{version}" for version in versions]
    if missing := [command for command in commands if not shutil.which(command)]:
        raise ReleaseError(f"the wheels need {', '.join(missing)} on the PATH: `./run release` gets them")
    return commands


def build(output: Path, scratch: Path, pythons: list[str]) -> None:
    """Build the source archive, and all else from it, which proves that it is complete."""
    python = sys.executable, "-m"
    _run(*python, "build", "--sdist", "--outdir", output, ROOT)
    (archive,) = output.glob("*.tar.gz")
    _run("tar", "-xf", archive, "--no-same-owner", "-C", scratch)
    (source,) = scratch.iterdir()
    _run(*python, "build", "--wheel", "--outdir", output, source, CC="none", REWIND_BUILD_NATIVE="")
    for each in pythons:
        _run(sys.executable, source / "deploy/native_wheel.py", output, "--python", each)
    _run("npm", "install", "--include=dev", "--no-audit", "--no-fund", cwd=source / "client/typescript")
    _run("npm", "pack", "--pack-destination", output, cwd=source / "client/typescript")
    _run("helm", "package", source / "deploy/helm/rewind", "--destination", output)


def _run(*command: str | Path, cwd: Path = ROOT, **variables: str) -> None:
    if subprocess.run(command, cwd=cwd, env=os.environ | variables, check=False).returncode:  # noqa: S603 - our own words
        raise ReleaseError(f"`{' '.join(map(str, command))}` failed; fix what it reports, and repeat the release")


def release(version: str) -> None:
    """Set the version and build. The folder appears only when all packages are built."""
    pythons = interpreters(ROOT)
    _run(sys.executable, "deploy/public_names.py")
    for file, text in with_version(ROOT, version, datetime.now(UTC).date().isoformat()).items():
        file.write_text(text, encoding="utf-8")
    _run(sys.executable, "deploy/helm/render.py")
    folder = ROOT / "dist" / version
    shutil.rmtree(folder, ignore_errors=True)
    with TemporaryDirectory() as output, TemporaryDirectory() as scratch:
        build(Path(output), Path(scratch), pythons)
        folder.mkdir(parents=True)
        built = [shutil.copy(file, folder) for file in sorted(Path(output).iterdir())]
    print("", *built, f"Nothing is published. Commit the changes, then: git tag v{version}", sep="\n")  # noqa: T201


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="./run release", description=__doc__)
    parser.add_argument("version", metavar="VERSION")
    try:
        release(parser.parse_args().version)
    except ReleaseError as error:
        sys.exit(str(error))
