"""Levels: what every node of a cluster understands, so that old and new programs run side by side.

What a level brings is written and sent only once partition 0's log says that the cluster has it: a program that does
not know a record stops at it. So a cluster rises to a level when all its nodes know it, and never falls.
"""

FIRST = 1  # of a node that tells none: contexts and nodes are all that partition 0 holds
PLACES = 2  # states of nodes, places of replicas and settings
KEYS = 3  # users, their keys and their rights
MARKS = 4  # tracking marks, deleted contexts, and positions found by time
V0_3 = 5  # everything that version 0.3.0 adds to the log and to the protocols
PROGRAM = V0_3  # what this program knows
