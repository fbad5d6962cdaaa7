"""The logic of `rewind backup`. It is not public API, and needs the extra `backup`.

Only `threaded` does I/O or reads a clock. All else is written as the steps of `runtime`, which a simulator can drive.

| module | job |
|---|---|
| `run` | one run: increments, full backups, and when to do which |
| `source` | the requests to the cluster: cuts, log reads, the report of a recovery point |
| `copying` | copying logs into a chain's files |
| `history` | the check that the cluster's logs continue the backup's |
| `pruning` | which chains may be deleted, and their deletion |
| `verification`, `markers` | reading every byte of a chain, and the result that is left in its folder |
| `summary` | the rows of `rewind backup list` |
"""
