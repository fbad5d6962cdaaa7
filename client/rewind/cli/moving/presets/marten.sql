-- Marten. Which columns exist depends on its options, so all others become metadata. A tombstone is a failed append.
-- A binary event is in `bdata`, with a placeholder in `data`.
select
  coalesce(nullif(tenant_id, '*DEFAULT*') || '/', '') || stream_id as stream, version, seq_id as position,
  type, case when {bdata} is null then data end as data, id, "timestamp" as time,
  to_jsonb(e) - array['stream_id', 'version', 'seq_id', 'type', 'data', 'id', 'timestamp']
    - case when {bdata} is null then '' else 'bdata' end as metadata{binary_column}
from mt_events e
where type <> 'tombstone'
