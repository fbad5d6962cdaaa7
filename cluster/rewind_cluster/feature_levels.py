"""Feature levels (cluster versions), which let old and new nodes run side by side.

Records and messages of a feature level are written and sent only after partition 0 has committed that level, because an
older node stops at an unknown record. So the level increases only when all nodes support it, and never decreases.
"""

FIRST = 1  # Partition 0 holds only contexts and nodes. A node that reports no level has this one.
PLACES = 2  # Adds node states, replica placement and settings.
KEYS = 3  # Adds users, their keys and their permissions.
MARKS = 4  # Adds tracking marks, context deletion, and finding positions by time.
V0_3 = 5  # Adds everything that version 0.3.0 adds to the log and to the protocols.
V0_4 = 6  # Adds tags, queries and append conditions.
V0_5 = 7  # Adds `InlineRaftBatch`, with which followers take the steady state too.
V0_7 = 8  # Adds the erasure of single fields.
V0_8 = 9  # Adds the limits of contexts, consumer groups counted by context, and compression.
PROGRAM = V0_8  # The highest level that this program supports.
