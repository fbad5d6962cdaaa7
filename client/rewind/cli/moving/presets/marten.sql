-- Marten. Which columns exist depends on its options, so all others become metadata. A tombstone is a failed append.
select
  coalesce(nullif(tenant_id, '*DEFAULT*') || '/', '') || stream_id as stream, version, seq_id as position,
  type, data, id, "timestamp" as time,
  to_jsonb(e) - array['stream_id', 'version', 'seq_id', 'type', 'data', 'id', 'timestamp'] as metadata
from mt_events e
where type <> 'tombstone'
