"""The files of machines and containers: a fresh Debian with Python, and the images that buildah makes of it.

No registry is used: Debian is assembled from its packages, and Python comes from conda-forge.
"""

import json
import os
import shutil
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from installing.containers import run
from installing.deploy_files import ROOT

# Folders of /usr/share that Debian's slim images lack.
LEFT_OUT = ("doc", "info", "locale", "man")
PYTHON = "3.15"


def install_debian(root: Path) -> None:
    """Install Debian 12 and Python into an empty folder. Its pip has the index and certificates of this machine's."""
    run(
        *("mmdebstrap", "--variant=minbase", "--dpkgopt=force-unsafe-io", '--aptopt=Acquire::Retries "5"'),
        *('--aptopt=Acquire::Languages "none"', "--skip=cleanup/apt/lists"),
        *(f"--dpkgopt=path-exclude=/usr/share/{folder}/*" for folder in LEFT_OUT),
        "--hook-dir=/usr/share/mmdebstrap/hooks/merged-usr",  # else all of Perl comes along to merge it
        *("bookworm", root),
    )
    root.chmod(0o755)
    with TemporaryDirectory() as cache:
        run(
            *("micromamba", "create", "--quiet", "--yes", "--always-copy", "--no-pyc", "--root-prefix", cache),
            *("--prefix", root / "opt/python", "--relocate-prefix", "/opt/python"),
            *("--override-channels", "--channel", "conda-forge", f"python={PYTHON}", "pip"),
        )
    for program in ("python3", "pip"):
        (root / "usr/local/bin" / program).symlink_to(f"/opt/python/bin/{program}")
    settings = ["[global]", "timeout = 120"]
    if certificates := os.environ.get("PIP_CERT"):
        shutil.copy(certificates, root / "etc/pip.crt")
        settings.append("cert = /etc/pip.crt")
    if index := os.environ.get("PIP_INDEX_URL"):
        settings.append(f"index-url = {index}")
    (root / "etc/pip.conf").write_text("\n".join(settings), encoding="utf-8")


def run_in(root: Path, *lines: str) -> None:
    """Run lines as root in a machine's files, with this machine's network, in the clone. Root's home is not kept."""
    run(
        *("bwrap", "--bind", root, "/", "--dev", "/dev", "--proc", "/proc", "--tmpfs", "/root"),
        *("--ro-bind", ROOT, "/clone", "--chdir", "/clone", "--clearenv", "--setenv", "HOME", "/root"),
        *("--setenv", "PATH", "/usr/local/bin:/usr/sbin:/usr/bin", "sh", "-ec", "\n".join(("umask 022", *lines))),
    )


class Buildah:
    """The `buildah` program, with its images and containers in a directory."""

    def __init__(self, directory: Path) -> None:
        # Overlayfs cannot be nested, as it would be where the tests run in a container. `vfs` copies instead.
        is_nested = "overlay" in run("stat", "--file-system", "--format=%T", directory)
        driver = ["--storage-driver=overlay", "--storage-opt=overlay.skip_mount_home=true"]
        self._command = ["env", "BUILDAH_ISOLATION=chroot", "buildah"]
        self._command += ["--storage-driver=vfs"] if is_nested else driver
        self._command += [f"--root={directory / 'store'}", f"--runroot={directory / 'run'}"]

    def __call__(self, *arguments: str) -> str:
        return run(*self._command, *arguments).strip()

    def copy_of(self, root: Path) -> tuple[str, Path]:
        """Return the name and the root of a new container with a copy of these files."""
        name = self("from", "scratch")
        copy = Path(self("mount", name))
        run("cp", "--archive", "--no-target-directory", root, copy)
        return name, copy


class Image:
    """An image that buildah has built. `config` has its command, user, variables and working directory."""

    def __init__(self, buildah: Buildah, name: str) -> None:
        self._buildah, self._name = buildah, name
        self.config: dict[str, Any] = json.loads(buildah("inspect", "--type=image", name))["OCIv1"]["config"]

    def new_root(self) -> Path:
        """Return the files of a new container."""
        return Path(self._buildah("mount", self._buildah("from", "--pull-never", self._name)))
