"""Deletion runs: streams are deleted, truncated, erased and expired, beside moving replicas, repairs and backups.

They are runs of `simulator.disasters`, mostly of one generation, with a workload of their own. That uses a context
which `histories.checker` leaves out, because its rules assume that events stay and that versions only rise.

| module | job |
|---|---|
| `plans` | drawing a plan |
| `workload` | running its operations, and waiting for their effects in the end |
| `callers` | the appends, deletions and reads of one client |
| `consumers` | subscriptions, readers of the whole context, and members of consumer groups |
| `commits` | the commit indexes between which a call took place |
| `call_checks`, `consumer_checks` | the comparison of their records with the uncompacted log |
| `chain_checks` | the search of backups and standbys for deleted data |
| `tags` | runs that add tags, queries and conditions |
"""
