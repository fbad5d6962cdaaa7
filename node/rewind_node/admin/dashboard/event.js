// One event: its row in a list, and all of it when it is open. Opening or saving an event reads it again.
//
// An event's ID is a link to it, and its type, tags and correlation ID are links to a search. `pane` is the list's.

import {addressOf} from "./address.js";
import {causeParts} from "./cause.js";
import {dataView, preview, save, textView} from "./data.js";
import {button, element, fact, hint, keyed, link, named} from "./elements.js";
import {bytes, localTime, number} from "./formats.js";
import {get} from "./requests.js";

export const EVENT_GONE = "That event was deleted or has expired.";

// Every page of a list has `events`, each of which gets a row.
export const eventsOf = pages => pages.flatMap(page => page.events);

// An event has a `context` and a `stream` of its own only if its list has several. A stream that has expired begins again
// at version 1, so a query also has the event's time, which an erasure keeps.
export const queryFor = ({context, stream, version, time}, list) =>
  ({context: context ?? list.context, stream: stream ?? list.stream, version, time});
export const isEventAt = (event, {version, time}) => event.version === Number(version) && (!time || event.time === time);

// Returns all of an event, or only an `error` if it is gone.
export async function readEvent(query, signal) {
  const event = await get("event", query, signal).catch(failure => {
    if (failure.status !== 404) throw failure;
  });
  return event && isEventAt(event, query) ? event : {error: EVENT_GONE};
}

// Reads an event of the list again, and shows it. Returns it, unless that has failed or the user has moved on.
async function rereadEvent(pane, query) {
  const {state} = pane, address = addressOf(query);
  try {
    const event = await readEvent(query, new AbortController().signal);
    if (pane.state !== state || !pane.data) return;
    pane.data.whole.set(address, event);
    pane.draw(pane);
    return event.error ? undefined : event;
  } catch (failure) {
    if (pane.state === state) pane.fail(failure);
  }
}

function toggleEvent(pane, row, query) {
  const opened = pane.state?.opened, address = addressOf(query);
  if (!row.isConnected || row.open === opened.has(address)) return; // a row that is made open gets this event too
  if (row.open) {
    opened.add(address);
    rereadEvent(pane, query);
  } else {
    opened.delete(address);
    const whole = pane.data.whole.get(address);
    if (whole) whole.isClosed = true; // it still gives the row's summary, but opening the row waits for a read
    pane.draw(pane);
  }
}

function summaryOf(event) {
  if (event.error) return element("i", "quiet", "deleted or expired");
  if (event.erased) return element("i", "quiet", "erased");
  const hasNilId = /^[0-]+$/.test(event.id); // an erasure of other fields than `$id` leaves no mark on the event
  return element("code", "", ...hasNilId ? [element("i", "", "fields erased"), " "] : [], ...preview(event));
}

export function eventRow(pane, event, ...notes) {
  const query = queryFor(event, pane.query), {context, stream} = query, address = addressOf(query);
  const whole = pane.data.whole.get(address), row = keyed(address, element("details", "",
    element("summary", event.stream ? "with-stream" : "",
      event.stream ? link(addressOf({context, stream}), "", named(stream)) : element("span", "quiet", number(event.version)),
      element("b", "", named(event.type)),
      summaryOf(whole ?? event),
      element("time", "quiet", localTime(event.time)),
      ...notes)));
  row.open = pane.state.opened.has(address);
  if (row.open && whole && !whole.isClosed) row.append(whole.error ? hint(whole.error, "bad") : eventView(pane, whole, query));
  row.ontoggle = () => toggleEvent(pane, row, query);
  return row;
}

function eventView(pane, event, query) {
  const heading = (...parts) => element("p", "ends quiet", ...parts), {context} = query;
  const {cause, correlation_id: correlation} = event;
  const view = element("div", "event",
    element("dl", "",
      fact("type", link(addressOf({context, type: event.type}), "", named(event.type))),
      fact("ID", link(addressOf(query), "id", event.id)),
      fact("time, UTC", event.time.replace("T", " ").replace("+00:00", "")),
      fact("version", number(event.version)),
      fact("partition", number(event.partition)),
      fact("position", number(event.position)),
      ...event.tags ? [fact("tags", element("span", "", ...event.tags.map(tag => tagLink(tag, query))))] : [],
      ...cause ? [fact("caused by", element("span", "", ...causeParts(cause, context)))] : [],
      ...correlation ? [fact("all events of the request", link(addressOf({...query, correlation}), "", named(correlation)))] : []),
    heading(`data, ${bytes(event.bytes)}`, button("Save", "", () => saveEvent(pane, query))),
    dataView(event));
  if (event.metadata_text) view.append(heading("metadata"), textView(event.metadata_text));
  if (event.metadata_base64) view.append(heading("metadata, as msgpack"), dataView({base64: event.metadata_base64}));
  return view;
}

async function saveEvent(pane, query) {
  const event = await rereadEvent(pane, query);
  if (event) save(event);
}

const tagLink = (tag, {context}) => link(addressOf({context, tag}), "tag", named(tag));
