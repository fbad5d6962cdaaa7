-- Axon. Hibernate stores payloads as large objects, unless its dialect is changed. The columns depend on the version.
select
  {stream} as stream, {sequence_number} + 1 as version, {global_index} as position,
  {type} as type, {id} as id, {time} as time,
  case when pg_typeof(payload) = 'oid'::regtype then lo_get(payload::text::oid)
    when pg_typeof(payload) = 'bytea'::regtype then payload::text::bytea
    else convert_to(payload::text, 'UTF8') end as data,
  case when pg_typeof({metadata}) = 'oid'::regtype then lo_get({metadata}::text::oid)
    when pg_typeof({metadata}) = 'bytea'::regtype then {metadata}::text::bytea
    else convert_to({metadata}::text, 'UTF8') end as metadata,
  {revision} as payload_revision, {aggregate_type} as aggregate_type
from {table}
