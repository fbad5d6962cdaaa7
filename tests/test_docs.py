"""Links resolve, the menu has every page, captions are file names, and generated pages and examples are current."""

import inspect
import re
from collections import Counter
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest
from manual import ROOT, block, block_names, is_shown, pages
from markdown_it import MarkdownIt
from markdown_it.tree import SyntaxTreeNode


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
    found = [(page, link) for page in pages() for link in links(page)]

    broken = [f"{page.relative_to(ROOT)}: {link}" for page, link in found if is_broken(page, link)]

    assert len(found) > 100
    assert not broken, "\n".join(broken)


def test_the_menu_has_every_page_for_users_once() -> None:
    manual = ROOT / "docs"
    files = {page.relative_to(manual).as_posix() for page in manual.rglob("*.md") if page.parent.name != "design"}

    menu = re.findall(r"\S+\.md$", (manual / "site/mkdocs.yml").read_text("utf-8"), re.MULTILINE)

    assert sorted(page for page in menu if not page.startswith("source/")) == sorted(files)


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


def test_each_caption_is_a_file_name():
    fences = [each.info for page in pages() for each in elements(page) if each.type == "fence"]
    titles = re.findall(r'title="(.*?)"', "\n".join(fences))

    assert titles
    assert [title for title in titles if not re.fullmatch(r"[\w/.-]+\.\w+", title)] == []


def test_each_name_stands_directly_above_a_block():
    text = "".join(page.read_text("utf-8") for page in pages())

    assert re.findall(r"^ *<!-- block: (.*?) *-->", text, re.MULTILINE) == block_names("")


@pytest.mark.parametrize(
    ("shown", "is_right"), [("a…\nb\nc\n", True), ("…\nc\n", True), ("a…\n", False), ("a…\nc\n", False)]
)
def test_an_ellipsis_hides_lines_only_if_it_stands_alone(shown, is_right):
    assert is_shown("a 1\nb\nc\n", shown) == is_right


def test_the_generated_pages_are_current(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "docs/site")

    for page, text in import_module("reference").generated_pages().items():
        assert page.read_text("utf-8") == text, "run `python docs/site/reference.py`"


def test_the_tables_of_messages_have_every_message_and_their_links_resolve(monkeypatch, tmp_path):
    monkeypatch.syspath_prepend(ROOT / "docs/site")
    tables, page = import_module("message_tables"), tmp_path / "messages.md"

    page.write_text(tables.messages_page(), "utf-8")

    messages = [*tables.CLIENT_CODEC.classes.values(), *tables.PEER_CODEC.classes.values()]
    assert {message.__name__.lower() for message in messages} <= set(anchors(page))
    assert {link.removeprefix("#") for link in links(page)} <= set(anchors(page))


def test_the_first_change_of_a_contributor_makes_its_test_pass():
    shown, changed = {}, {}
    exec(block("contributing-test"), shown)  # noqa: S102 - our own text
    source = inspect.getsource(shown["format_age"]).replace("in ((", 'in ((604_800, "w"), (')
    test = shown["test_an_age_of_weeks_is_shown_in_weeks"]

    with pytest.raises(AssertionError):
        test()
    exec(source, changed)  # noqa: S102 - our own code
    shown["format_age"] = changed["format_age"]
    test()
