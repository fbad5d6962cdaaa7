"""Runs with backups and disasters: a lost majority, total loss, and a rollback of all disks.

Such a run consists of *generations*, each an ordinary short run in a world of its own. A disaster does not harm the
world in which it is due. It copies the disks and the repository that would be left, and the next generation starts
from those copies. The old cluster goes on, so its final logs tell what it had committed, and its later history stands
for all that the disaster has destroyed.

| module | job |
|---|---|
| `plans` | drawing a plan, and splitting it into generations |
| `generations` | running the generations one after the other |
| `backups`, `memory_repository` | the machines that run `rewind backup`, and their repository |
| `remains` | the copies that a disaster leaves |
| `procedures` | the operator, who recovers or restores a cluster from those |
| `splits`, `split_checks` | the past of a split cluster in its own partitions; a split restore beside an ordinary one |
| `logs` | reading logs from disks, from running nodes and from a repository |
| `backup_checks`, `fork_checks` | the invariants of recovery points, and of a cluster that has inherited logs |
"""
