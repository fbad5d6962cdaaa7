-- The metadata is that of rewind.eventsourcing.snapshots.
select
  {stream} as stream, row_number() over (partition by originator_id order by originator_version) as version,
  topic as type, state as data, originator_version, '{{"late":false}}' as metadata
from {table} e
