"""The site's build: it gathers the manual and all that it links to in `build/docs`, and runs Zensical there.

The pages link to source files by relative paths, so that they work in the repository. A site can only
link to its own files, so those are copied below `source/`. A broken link or anchor fails the build.
"""

import posixpath
import re
import shutil
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
MANUAL = HERE.parent
ROOT = MANUAL.parent
BUILD = ROOT / "build" / "docs"
IMAGES = {".png", ".svg"}
# Code is matched too, so that a call such as `handlers[name](event)` is not taken for a link.
CODE_OR_LINK = re.compile(r"(`+).+?\1|(?<=\]\()(?P<path>[^):#\s]+)(?=[#)])", re.DOTALL)
NOT_SEARCHED = "---\nsearch:\n  exclude: true\n---\n\n"


def site_path(file: Path) -> str:
    """Return where a file of the repository lies among the site's pages."""
    if file.is_relative_to(MANUAL):
        return file.relative_to(MANUAL).as_posix()
    path = f"source/{file.relative_to(ROOT).as_posix()}"
    return path if file.suffix in {".md", *IMAGES} else f"{path}.md"


def as_page(file: Path) -> tuple[str, set[Path]]:
    """Return a file as a page of the site, and the files that it links to."""
    if file.suffix != ".md":
        text = "\n".join(sorted(each.name for each in file.iterdir())) if file.is_dir() else file.read_text("utf-8")
        return f"# `{file.relative_to(ROOT)}`\n\n````{file.suffix[1:]}\n{text.rstrip()}\n````\n", set()
    targets = set()

    def relink(match: re.Match[str]) -> str:
        if not match["path"]:
            return match[0]
        target = (file.parent / match["path"]).resolve()
        if not target.exists():
            sys.exit(f"{file.relative_to(ROOT)} links to {match['path']}, which does not exist")
        targets.add(target)
        return posixpath.relpath(site_path(target), posixpath.dirname(site_path(file)) or ".")

    return CODE_OR_LINK.sub(relink, file.read_text("utf-8")), targets


def gather(pages: Path) -> None:
    """Write the manual, and every file that its links reach, into a folder."""
    # The folder's README would take the place of index.md.
    found, written = set(MANUAL.rglob("*.md")) - {MANUAL / "README.md"}, set[Path]()
    while left := found - written:
        file = min(left)
        written.add(file)
        copy = pages / site_path(file)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if file.suffix in IMAGES:
            shutil.copy(file, copy)
            continue
        text, targets = as_page(file)
        found |= targets
        # Design pages and source files would crowd the guides out of the search results.
        header = "" if file.is_relative_to(MANUAL) and file.parent.name != "internals" else NOT_SEARCHED
        copy.write_text(header + text, "utf-8")


def main() -> int:
    """Build the site from scratch, and return the exit code."""
    shutil.rmtree(BUILD, ignore_errors=True)
    shutil.copytree(HERE, BUILD)
    gather(BUILD / "pages")
    return subprocess.call([sys.executable, "-m", "zensical", "build", "--strict"], cwd=BUILD)


if __name__ == "__main__":
    sys.exit(main())
