-- The stream of an aggregate that begins at version 0 is one ahead; see rewind.eventsourcing.versions.
select
  {stream} as stream, e.{position} as position, e.topic as type, e.state as data,
  e.originator_version + case when zero.originator_id is null then 0 else 1 end as version,
  case when zero.originator_id is not null then e.originator_version end as originator_version
from {table} e
left join {table} zero on zero.originator_id = e.originator_id and zero.originator_version = 0
