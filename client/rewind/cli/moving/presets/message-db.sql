-- Message DB. Its streams begin at 0.
select stream_name as stream, position + 1 as version, global_position as position, type, data, id, time, metadata
from message_store.messages
