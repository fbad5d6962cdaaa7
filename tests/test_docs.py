"""The relative links in the project's Markdown files resolve, and the site's menu has every page."""

import re
from collections import Counter
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from urllib.parse import unquote, urlsplit

from markdown_it import MarkdownIt
from markdown_it.tree import SyntaxTreeNode

ROOT = Path(__file__).parents[1]
TOP_FOLDERS = ("client", "cluster", "deploy", "docs", "node", "tests")  # the root also holds environments and builds


@cache
def elements(page: Path) -> list[SyntaxTreeNode]:
    """Return all nodes of a page's syntax tree."""
    return list(SyntaxTreeNode(MarkdownIt().enable("table").parse(page.read_text("utf-8"))).walk())


def anchors(page: Path) -> Iterator[str]:
    """Yield the anchors that GitHub gives a page's headings."""
    seen: Counter[str] = Counter()
    for heading in (each for each in elements(page) if each.type == "heading"):
        text = "".join(each.content for each in heading.walk() if each.type in ("text", "code_inline"))
        anchor = re.sub(r"[^\w -]", "", text.lower()).replace(" ", "-")
        yield f"{anchor}-{seen[anchor]}" if seen[anchor] else anchor
        seen[anchor] += 1


def links(page: Path) -> Iterator[str]:
    """Yield the targets of a page's links and images, including those written in HTML."""
    for each in elements(page):
        if each.type in ("link", "image"):
            yield str(each.attrs["href" if each.type == "link" else "src"])
        elif each.type in ("html_block", "html_inline"):
            yield from re.findall(r'\b(?:href|src|srcset)="([^"]*)"', each.content)


def is_broken(page: Path, link: str) -> bool:
    """Return whether a link is relative and its file or heading is missing."""
    url = urlsplit(link)
    if url.scheme or url.netloc:
        return False
    target = (page.parent / unquote(url.path)).resolve() if url.path else page
    if not target.exists():
        return True
    return bool(url.fragment) and target.suffix == ".md" and unquote(url.fragment) not in anchors(target)


def test_every_relative_link_and_anchor_resolves() -> None:
    pages = [*ROOT.glob("*.md"), *(page for top in TOP_FOLDERS for page in (ROOT / top).rglob("*.md"))]
    found = [(page, link) for page in pages if "node_modules" not in page.parts for link in links(page)]

    broken = [f"{page.relative_to(ROOT)}: {link}" for page, link in found if is_broken(page, link)]

    assert len(found) > 100
    assert not broken, "\n".join(broken)


def test_the_menu_has_every_page_once() -> None:
    manual = ROOT / "docs"
    pages = {page.relative_to(manual).as_posix() for page in manual.rglob("*.md")} - {"README.md"}

    menu = re.findall(r"\S+\.md$", (manual / "site/mkdocs.yml").read_text("utf-8"), re.MULTILINE)

    assert sorted(page for page in menu if not page.startswith("source/")) == sorted(pages)


def test_missing_files_and_headings_are_found(tmp_path: Path) -> None:
    (tmp_path / "other.md").write_text("# The `rewind` command, again\n## Twice\n## Twice\n```\n# Code\n```\n")
    page = tmp_path / "page.md"
    page.write_text(
        "# Own\n"
        "[a](#own) [b](other.md#the-rewind-command-again) [c](other.md#twice-1) <https://a.example/x> `[d](code.md)`\n"
        '[e](#gone) [f](other.md#code) ![g](gone.png) <img src="gone.svg">\n\n'
        "| table |\n|---|\n| [h](gone.md) |\n"
    )

    broken = [link for link in links(page) if is_broken(page, link)]

    assert broken == ["#gone", "other.md#code", "gone.png", "gone.svg", "gone.md"]
