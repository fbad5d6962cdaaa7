"""Power cuts of real processes: a file system that records them, the states that a cut can leave, and their checks."""
