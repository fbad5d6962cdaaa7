-- Rewind's own Parquet copy. Its positions count within a partition, so the timestamp gives the order.
select
  stream, version, type, coalesce(encode(data::varchar), data_bytes, ''::blob) as data, id, tags,
  coalesce(metadata, error('the copy lacks metadata that is not JSON; export JSON lines instead')) as metadata,
  case when (metadata->>'time') is null then time end as time
from main.source
order by timestamp, partition, position
