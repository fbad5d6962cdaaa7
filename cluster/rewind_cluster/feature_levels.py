"""Feature levels (cluster versions), which let old and new nodes run side by side.

Records and messages of a feature level are written and sent only after partition 0 has committed that level, because an
older node stops at an unknown record. So the level increases only when all nodes support it, and never decreases.
"""

FIRST = 1  # assumed for a node that reports none: partition 0 holds only contexts and nodes
PLACES = 2  # node states, replica placement and settings
KEYS = 3  # users, their keys and their permissions
MARKS = 4  # tracking marks, deleted contexts, and positions found by time
V0_3 = 5  # everything that version 0.3.0 adds to the log and to the protocols
PROGRAM = V0_3  # the highest level that this program supports
