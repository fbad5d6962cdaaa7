"""The logic of `rewind backup`. It is not public API, and needs the extra `backup`.

A *chain* is a full backup and its increments. A *cut* is a time up to which all logs are final. Once the logs are
stored up to a cut, that time is a *recovery point*.

Only `threaded` does I/O or reads a clock. The other modules use generators (see `runtime`) that a simulator can drive.

| module | job |
|---|---|
| `run` | one run: increments, full backups, and when to do which |
| `survey`, `damage` | which chains can be continued, and the quick check for damage |
| `source` | the requests to the cluster: cuts, log reads, the report of a recovery point |
| `copying` | copying logs into a chain's files |
| `history` | the check that the cluster's logs continue the backup's |
| `pruning` | which chains may be deleted, and their deletion |
| `purging` | replacing all chains, and the check that no deleted data is left |
| `verification`, `markers` | reading every byte of a chain, and the result that is left in its folder |
| `audit` | which chains and files `rewind backup verify` reads |
| `summary` | the rows of `rewind backup list` |
"""
