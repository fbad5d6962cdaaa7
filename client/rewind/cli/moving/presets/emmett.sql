-- Emmett. A partition is a tenant.
select
  coalesce(nullif(partition, 'emt:default') || '/', '') || stream_id as stream,
  stream_position as version, global_position as position,
  message_type as type, message_data as data, message_id as id, created as time, message_metadata as metadata,
  message_schema_version, nullif(message_kind, 'E') as message_kind, nullif(is_archived, false) as is_archived
from emt_messages
