-- Axon 4. Hibernate stores payloads as large objects, unless its dialect is changed.
select
  aggregate_identifier as stream, sequence_number + 1 as version, global_index as position,
  payload_type as type, event_identifier as id, time_stamp as time,
  case when pg_typeof(payload) = 'oid'::regtype then lo_get(payload::text::oid)
    when pg_typeof(payload) = 'bytea'::regtype then payload::text::bytea
    else convert_to(payload::text, 'UTF8') end as data,
  case when pg_typeof(meta_data) = 'oid'::regtype then lo_get(meta_data::text::oid)
    when pg_typeof(meta_data) = 'bytea'::regtype then meta_data::text::bytea
    else convert_to(meta_data::text, 'UTF8') end as metadata,
  payload_revision, type as aggregate_type
from domain_event_entry
