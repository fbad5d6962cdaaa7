-- The columns and rows of Emmett's table after write.mjs, with version 0.42.0.
create table emt_messages (
  stream_position bigint,
  global_position bigint,
  transaction_id xid8,
  created timestamp with time zone,
  is_archived boolean,
  message_kind character varying(1),
  stream_id text,
  partition text,
  message_schema_version text,
  message_id text,
  message_type text,
  message_data jsonb,
  message_metadata jsonb
);
insert into emt_messages values
  ('1', '1', '725', '2026-12-29 22:43:13.525062+00', 'false', 'E', 'cart-1', 'emt:default', '1', 'eebb80b8-3c41-4153-8795-37671d0362dc', 'Opened', E'{"path": "C:\\\\Zoë\\n"}', '{}'),
  ('2', '2', '725', '2026-12-29 22:43:13.525062+00', 'false', 'E', 'cart-1', 'emt:default', '1', '541d502b-6efe-46ed-9044-75a6a466c7ef', 'Added', '{"price": 2.5}', '{"time": "morning"}'),
  ('1', '3', '726', '2026-12-29 22:43:13.570292+00', 'false', 'E', 'cart-2', 'emt:default', '1', 'a0f6d1bd-03cb-4adf-8ead-dc8a67d9ad9a', 'Opened', '{}', '{}'),
  ('3', '4', '727', '2026-12-29 22:43:13.587985+00', 'false', 'E', 'cart-1', 'emt:default', '1', '31c423c8-0120-44e9-a086-c32f60a3c455', 'Confirmed', '{}', '{}');
