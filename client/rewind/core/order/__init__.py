"""The total order over all partitions of a context: by timestamp, then partition, then position.

Timestamps ascend within a partition, so the client only has to merge. It delivers an event once no partition can
produce an earlier one. A busy partition shows that by its next event. For an idle one, its leader gives a resolved
timestamp: a promise that no further event is stamped at or below it. A cut at a timestamp is such a promise from every
partition.

    resolver   asks the leaders for resolved timestamps
    cuts       the request for a whole cut
    start      the position at which an ordered subscription starts
    deletions  the cut that shows up to which time deleted data is gone
    merge      sorts the partitions' events, and tracks the consumer's checkpoint
    read       `read_all` up to a cut
    watermark  the core's side of an ordered subscription: up to which timestamp its events are complete
    buffer     the consumer's side of an ordered subscription
"""
