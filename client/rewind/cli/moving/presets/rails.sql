-- Rails Event Store 2. An event is stored once, in its first stream or else in `all`. Its first 32 links become tags.
-- Rails reads a stream in the order of its links.
select
  coalesce(streams[1], 'all') as stream,
  row_number() over (partition by coalesce(streams[1], 'all') order by first_link, e.id) as version,
  e.id as position,
  event_type as type, data, event_id as id, created_at as time, metadata, valid_at,
  streams[2:33] as tags, nullif(streams[34:], '{}') as further_links
from event_store_events e
left join (
  select event_id, array_agg(stream order by id) as streams, min(id) as first_link
  from event_store_events_in_streams group by event_id
) links using (event_id)
