"""Each default that a page for users states is the code's. Generated pages take theirs from the code."""

import inspect
import re
from unittest.mock import Mock

import pytest
from manual import ROOT

from rewind import Store
from rewind.app import Effects, Reactor
from rewind.app.commands.entries import IDLE_S
from rewind.backup.run import FULL_EVERY_DEFAULT_US
from rewind.cli.program import SERVERS_DEFAULT
from rewind.gateway import routes
from rewind.gateway.polls.polling import Poll
from rewind.gateway.polls.receipts import RETRY_AFTER_S
from rewind.gateway.queries import Query
from rewind.urls import TIMEOUT_DEFAULT_S
from rewind_cluster.settings import Settings
from rewind_cluster.util.formatting import UNITS_US
from rewind_node.config.options import DEFAULT_PARTITIONS_MIN, DEFAULTS

GENERATED = "http-api.md", "options.md", "metrics.md", "alerts.md"
WORDS = {"three": 3, "five": 5, "ten": 10}
NUMBER = r"([\d,.:]*\d|three|five|ten)"


def default(function, name):
    return inspect.signature(function).parameters[name].default


def poll():
    return Poll(Mock(), Query(b"group=g", ["group"]), "default", bytearray(b"{}"))


# The page, its words with # for the value, and that value.
STATED = [
    ("concepts", "on # nodes by default", DEFAULTS["replication_factor"]),
    ("develop/commands", "again after # minutes without one", IDLE_S / 60),
    ("develop/connecting", "retries for # seconds, unless", TIMEOUT_DEFAULT_S),
    ("develop/effects", "up to # calls at a time, unless", default(Effects, "concurrency")),
    ("develop/eventsourcing", "by default to # seconds", TIMEOUT_DEFAULT_S),
    ("develop/groups", "failures (# by default)", default(Store.group, "max_attempts")),
    ("develop/http", "which is # s by default", TIMEOUT_DEFAULT_S),
    ("develop/http", "by default for # s", poll().lease_s),
    ("develop/reactors", "default of # attempts", default(Reactor, "max_attempts")),
    ("operate/backup", "which is # days by default", FULL_EVERY_DEFAULT_US / UNITS_US["d"]),
    ("operate/backup", "is # hours by default", Settings().backup_max_age_us / UNITS_US["h"]),
    ("operate/disk-space", "which is # days by default", Settings().defrag_every_us / UNITS_US["d"]),
    ("operate/monitoring", "HTTP port, by default #", int(DEFAULTS["http_listen"].rpartition(":")[2])),
    ("operate/sizing", "#, the default", DEFAULT_PARTITIONS_MIN),
    ("reference/command-line", "default is only `#`", SERVERS_DEFAULT),
    ("reference/guarantees", "defaults to # seconds", TIMEOUT_DEFAULT_S),
]


def text_of(page):
    return " ".join(re.sub(r"```.*?```", "", page.read_text("utf-8"), flags=re.DOTALL).split())


def pattern_of(words):
    return re.escape(words).replace(r"\#", NUMBER)


@pytest.mark.parametrize(("page", "words", "value"), STATED)
def test_a_page_states_the_default_of_the_code(page, words, value):
    [found] = re.findall(pattern_of(words), text_of(ROOT / f"docs/{page}.md"))

    assert (found if type(value) is str else WORDS.get(found) or int(found.replace(",", ""))) == value


def test_no_page_states_a_default_that_is_not_listed_here():
    statement = rf"{NUMBER}(?: \w+)?,? (?:by|the) default\b|(?:by default|default of|defaults to)(?: to| for)? {NUMBER}"
    unlisted = []
    for page in (ROOT / "docs").rglob("*.md"):
        name, text = page.relative_to(ROOT / "docs").with_suffix("").as_posix(), text_of(page)
        if page.name not in GENERATED and not name.startswith("design/") and name != "reference/comparison":
            text = text.replace("ISO 8601", "")
            for words in (words for listed, words, _ in STATED if listed == name):
                text = re.sub(pattern_of(words), "", text)
            unlisted += [(name, each[0]) for each in re.finditer(statement, text)]

    assert unlisted == []


def test_the_reference_of_the_http_api_has_the_defaults_of_the_gateway():
    text, default_poll = (ROOT / "docs/reference/http-api.md").read_text("utf-8"), poll()

    found = re.findall(r"^\| `(\w+)` \|[^|]*default `(\d+)`", text, re.MULTILINE)

    assert [(name, int(value)) for name, value in found] == [
        ("limit", routes.PAGE_EVENTS_DEFAULT),
        ("limit", default_poll.limit),
        ("wait", default_poll.wait_s),
        ("lease", default_poll.lease_s),
        ("max_attempts", default_poll.max_attempts),
        ("limit", routes.PAGE_NAMES_MAX),
        ("retry_after", RETRY_AFTER_S),
    ]
