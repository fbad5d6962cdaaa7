"""`python soak_node.py DIRECTORY run …`: a node that journals its counts of calls in a soak's directory."""

import sys
from pathlib import Path

from chaos.soak.counting import count_in_node
from chaos.soak.site import Site

from rewind_node.cli import main

if __name__ == "__main__":
    count_in_node(Site(Path(sys.argv.pop(1)), postgresql="", gateway=""))
    main()
