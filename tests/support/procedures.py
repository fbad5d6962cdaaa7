"""The manual's four procedures that make a new cluster: each one's own list, and then the shared checklist."""

import re

from manual import ROOT, block

CHECKLIST = "after-restore.md"
SECTIONS = {
    "restore": ("restore.md", "On machines"),
    "switch": ("standby.md", "Switching to a standby"),
    "split": ("standby.md", "Splitting on the same machines"),
    "recovery": ("recovery.md", "A majority of the disks is gone"),
}


def steps_of(procedure):
    """Return the title and the names of the blocks of each step, as an operator meets them who follows the link."""
    page, heading = SECTIONS[procedure]
    own = _section(page, heading)
    (anchor,) = re.findall(rf"\({CHECKLIST}#?([\w-]*)\)", own)
    shared = _text(CHECKLIST).partition(f"\n## {anchor.replace('-', ' ').capitalize()}")[2]
    steps = re.findall(r"^\d+\. \*\*(.+?)\.?\*\*(.*?)(?=^\S|\Z)", own + shared, re.MULTILINE | re.DOTALL)
    assert len(steps) == len(re.findall(r"^\d+\. ", own + shared, re.MULTILINE))
    borrowed = re.search(r"steps 1 to (\d) of \[a switch]", own)
    first = steps_of("switch")[: int(borrowed[1])] if borrowed else []
    return first + [(title, re.findall(r"<!-- block: (\S+) -->", text)) for title, text in steps]


def last_command(procedure):
    """Return a procedure's line of the checklist's last block."""
    (line,) = (each for each in block(*steps_of(procedure)[-1][1]).splitlines() if procedure in each.split())
    return line


def _section(page, heading):
    return re.split(r"\n#+ ", _text(page).partition(f"# {heading}\n")[2])[0]


def _text(page):
    return (ROOT / "docs/operate" / page).read_text("utf-8")
