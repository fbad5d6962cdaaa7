"""Feature levels (cluster versions), which let old and new nodes run side by side.

Records and messages of a feature level are written and sent only after partition 0 has committed that level, because an
older node stops at an unknown record. So the level increases only when all nodes support it, and never decreases.

From 5 on, level N brings data format N, which keeps older programs away from the data and from the cluster. Those
levels are named after their release, so `V0_8` is 9. `docs/internals/cluster.md` lists what a new level needs.
"""

FIRST = 1  # Partition 0 holds only contexts and nodes. A node that reports no level has this one.
PLACES = 2  # Adds node states, replica placement and settings.
KEYS = 3  # Adds users, their keys and their permissions.
MARKS = 4  # Adds tracking marks, context deletion, and finding positions by time.
V0_3 = 5  # Adds everything that version 0.3.0 adds to the log and to the protocols.
V0_4 = 6  # Adds tags, queries and append conditions. An older node would apply tagged entries without indexing them.
# Adds `InlineRaftBatch`, with which followers take the steady state too. An older node would stop at this level's
# record, and go on serving with an outdated map.
V0_5 = 7
V0_7 = 8  # Adds the erasure of single fields, which an older node would take for corruption.
# Adds the limits of contexts, consumer groups counted by context, and compression. An older node would ignore limits,
# and refuse groups that the others accept.
V0_8 = 9
PROGRAM = V0_8  # The highest level that this program supports.
LAST_FOR_APPENDS = V0_7  # The highest level that an append can need. Until then a rise is announced, so that it waits.
