// One event: its row in a list, and all of it when it is open. Opening or saving an event reads it again.
//
// An event's ID is a link to it, and its type and tags are links to a search.

const EVENT_GONE = "That event was deleted or has expired.";

// Only the events in a list of several streams have a `stream` of their own. A stream that has expired begins again at
// version 1, so a query also has the event's time, which an erasure keeps.
const queryFor = (event, {context, stream}) => ({context, stream: event.stream ?? stream, version: event.version, time: event.time});
const isEventAt = (event, {version, time}) => event.version === Number(version) && (!time || event.time === time);

// Returns all of an event, or only an `error` if it is gone.
async function readEvent(query, signal) {
  const event = await get("event", query, signal).catch(failure => {
    if (failure.status !== 404) throw failure;
  });
  return event && isEventAt(event, query) ? event : {error: EVENT_GONE};
}

// Reads an event of the list again, and shows it. Returns it, unless that has failed or the user has moved on.
async function rereadEvent(query) {
  const {state} = eventsPane, address = addressOf(query);
  try {
    const event = await readEvent(query, new AbortController().signal);
    if (eventsPane.state !== state || !eventsPane.data) return;
    eventsPane.data.whole.set(address, event);
    drawEvents(eventsPane);
    return event.error ? undefined : event;
  } catch (failure) {
    if (eventsPane.state === state) eventsPane.fail(failure);
  }
}

function toggleEvent(row, query) {
  const opened = eventsPane.state?.opened, address = addressOf(query);
  if (!row.isConnected || row.open === opened.has(address)) return; // a row that is made open gets this event too
  if (row.open) {
    opened.add(address);
    rereadEvent(query);
  } else {
    opened.delete(address);
    const whole = eventsPane.data.whole.get(address);
    if (whole) whole.isClosed = true; // it still gives the row's summary, but opening the row waits for a read
    drawEvents(eventsPane);
  }
}

function summaryOf(event) {
  if (event.error) return element("i", "quiet", "deleted or expired");
  if (event.erased) return element("i", "quiet", "erased");
  const hasNilId = /^[0-]+$/.test(event.id); // an erasure of other fields than `$id` leaves no mark on the event
  return element("code", "", ...hasNilId ? [element("i", "", "fields erased"), " "] : [], ...preview(event));
}

function eventRow(event, list, ...notes) {
  const query = queryFor(event, list), {context, stream} = query, address = addressOf(query);
  const whole = eventsPane.data.whole.get(address), row = keyed(address, element("details", "",
    element("summary", event.stream ? "with-stream" : "",
      event.stream ? link(addressOf({context, stream}), "", named(stream)) : element("span", "quiet", number(event.version)),
      element("b", "", named(event.type)),
      summaryOf(whole ?? event),
      element("time", "quiet", localTime(event.time)),
      ...notes)));
  row.open = eventsPane.state.opened.has(address);
  if (row.open && whole && !whole.isClosed) row.append(whole.error ? hint(whole.error, "bad") : eventView(whole, query));
  row.ontoggle = () => toggleEvent(row, query);
  return row;
}

function eventView(event, query) {
  const heading = (...parts) => element("p", "ends quiet", ...parts), {context} = query;
  const view = element("div", "event",
    element("dl", "",
      fact("type", link(addressOf({context, type: event.type}), "", named(event.type))),
      fact("ID", link(addressOf(query), "id", event.id)),
      fact("time, UTC", event.time.replace("T", " ").replace("+00:00", "")),
      fact("version", number(event.version)),
      fact("partition", number(event.partition)),
      fact("position", number(event.position)),
      ...event.tags ? [fact("tags", element("span", "", ...event.tags.map(tag => tagLink(tag, query))))] : [],
      ...causeFacts(event.metadata.causation_id, query)),
    heading(`data, ${bytes(event.bytes)}`, button("Save", "", () => saveEvent(query))),
    dataView(event));
  if (event.metadata_text) view.append(heading("metadata"), textView(event.metadata_text));
  if (event.metadata_base64) view.append(heading("metadata, as msgpack"), dataView({base64: event.metadata_base64}));
  return view;
}

async function saveEvent(query) {
  const event = await rereadEvent(query);
  if (event) save(event);
}

const tagLink = (tag, {context}) => link(addressOf({context, tag}), "tag", named(tag));

// Reactors write STREAM:VERSION. Any other form, such as an event's ID, is in no index, and so stays text.
function causeFacts(cause, {context}) {
  const [, stream, version] = typeof cause === "string" && cause.match(/^(.+):([1-9]\d{0,17})$/s) || [];
  return stream ? [fact("caused by", link(addressOf({context, stream, version}), "", named(cause)))] : [];
}
