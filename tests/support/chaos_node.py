"""`python chaos_node.py BUG ENTRIES run …`: a node with a planted bug, or one that copies its entries to a folder."""

import sys
from pathlib import Path

from chaos.deletions.entry_log import record_entries
from chaos.plants import having

from rewind_node.cli import main

if __name__ == "__main__":
    bug, entries, *sys.argv[1:] = sys.argv[1:]
    with having(bug):
        if entries:
            record_entries(Path(entries))
        main()
