// The list of events: a context's latest, those of a stream, those that match a search, and those of a group or
// of a request, which `group.js` and `correlated.js` read and draw.
//
// The list follows new events, unless that would move what the user is reading or pointing at. It is then held: it keeps
// its first event, is read again from there, and offers the newer ones.
//
// "until" is in the browser's time zone, and goes by the time of the append, or of the import. A search works for about
// five seconds at most, and then offers to go on. A tag has an index, but a search for a rare type may have to be
// continued many times. No quorum is needed, so a list may lack the last second's appends, or more on an isolated node.

import {addressOf, here, isAboutToScroll} from "./address.js";
import {correlatedRows, correlatedSummary, newCorrelatedState, readCorrelated} from "./correlated.js";
import {fill, find, hint, isInUse, named} from "./elements.js";
import {EVENT_GONE, eventRow, eventsOf, isEventAt, queryFor, readEvent} from "./event.js";
import {atLeast, counted, localTime, number, visible} from "./formats.js";
import {groupRows, readGroup} from "./group.js";
import {Pane} from "./panes.js";
import {get, missingHints} from "./requests.js";
import {drawUnlock} from "./unlock.js";

export const eventsPane = new Pane("events", {load: loadEvents, draw: drawEvents, newState: newEventsState});

function newEventsState() {
  return {
    opened: new Set(), // the addresses of the events whose rows are open
    first: undefined, // the `version` and `time` of the list's newest event at the last read, where a held list begins
    last: undefined, // the same of its oldest event, which the next read of a search must reach again
    ...newCorrelatedState(),
  };
}

export function eventsQuery() {
  const {context, stream, version, time, group, correlation, type, tag, until} = here();
  if (correlation) return {context, correlation, origin: {context, stream, version, time}};
  return stream ? {context, stream, version, time} : group ? {context, group} : {context, type, tag, until};
}

export function isHeld({state}) {
  const list = find("events");
  return !find("follow").checked || state.pageCount > 1 || state.opened.size > 0 || isInUse(list)
    || isAboutToScroll() || list.getBoundingClientRect().top < 0;
}

// Returns the pane's data: its `pages`, the count of `newer` events as text, and the `whole` events of the open rows, by
// address. `reused` is the data so far if the user has only asked for a further page, and null in a refresh.
async function loadEvents(pane, signal, reused) {
  const {query, state} = pane;
  const list = await (query.correlation ? readCorrelated : query.group ? readGroup : readList)(pane, signal, reused);
  const queries = new Map(eventsOf(list.pages).map(event => queryFor(event, query)).map(each => [addressOf(each), each]));
  if (query.version && !state.first) { // a link to an event opens it
    for (const [address, each] of queries) if (isEventAt(each, query)) state.opened.add(address);
  }
  const whole = reused?.whole ?? new Map();
  for (const address of state.opened) {
    if (!queries.has(address)) state.opened.delete(address);
    else if (!whole.has(address)) whole.set(address, await readEvent(queries.get(address), signal));
  }
  const events = eventsOf(list.pages).map(({version, time}) => ({version, time}));
  if (!signal.aborted) Object.assign(state, {first: events[0], last: events.at(-1)});
  return {...list, whole};
}

// Reads from the newest event on, or from `state.first` if newer events have come and the list is held.
async function readList(pane, signal, reused) {
  const {query, state} = pane, read = from => get(query.stream ? "events" : "latest", {...query, ...from}, signal);
  const readAfter = page => read(query.stream ? {version: page.events.at(-1).version - 1} : {before: page.next});
  let {pages, newer} = reused ?? {pages: [await read({})], newer: ""};
  if (!reused && state.first && pages[0].events[0]?.time > state.first.time && isHeld(pane)) {
    const held = await read(query.stream ? {version: state.first.version} : {until: state.first.time});
    if (held.events.length || held.more) [pages, newer] = [[held], newerText(pages[0], state.first, query)];
  }
  pages = await pane.readPages(pages, readAfter);
  // A search gets less far on a busier node, but must reach the events that it had found.
  while (pages.at(-1).searched_to > state.last?.time) pages.push(await readAfter(pages.at(-1)));
  return {pages, newer};
}

function newerText({events, more}, first, {stream}) {
  const count = events.filter(event => event.time > first.time).length, isWhole = count < events.length || !more;
  if (stream && !isWhole && events[0].version - first.version >= count) return counted(events[0].version - first.version, "newer event");
  return atLeast(counted(count, "newer event"), isWhole);
}

function drawEvents(pane) {
  const {query, data} = pane, {context, stream, group, correlation, type, tag, until} = query ?? {};
  const isSearch = Boolean(type || tag || until), first = data?.pages[0];
  find("panes").classList.toggle("reading", Boolean(stream || group || correlation || isSearch || here().latest));
  find("filter").hidden = Boolean(stream || group || correlation);
  find("version").hidden = !stream;
  find("newest").hidden = find("following").hidden = Boolean(group || correlation);
  find("newest").textContent = data?.newer || "Newest";
  find("newest").classList.toggle("offered", Boolean(data?.newer));
  const title = stream || (correlation ? `Request ${correlation}` : group ? `Group ${group}`
    : isSearch ? "Matching events" : "Latest events");
  const about = stream && first ? `version ${number(first.version)} · ${context} · partition ${first.partition}`
    : correlation && first ? correlatedSummary(data) : context;
  fill(find("stream"), query ? [named(title)] : []);
  fill(find("length"), query ? [new Text(visible(about))] : []);
  const rows = stream ? eventRows : group ? groupRows : correlation ? correlatedRows : latestRows;
  fill(find("events"), [...pane.notices(), ...data ? rows(pane) : []]);
  drawUnlock();
}

function latestRows(pane) {
  const {query, data: {pages}} = pane;
  const rows = [...missingHints("Events", pages), ...eventsOf(pages).map(event => eventRow(pane, event))];
  const {more, stopped_early: hasStopped, searched_to: time} = pages.at(-1);
  if (hasStopped) rows.push(hint(`The search stopped early, at ${localTime(time)}. Older events may match.`));
  if (more) rows.push(pane.moreButton(hasStopped ? "Search further" : "Older events", pages));
  if (rows.length) return rows;
  return [hint(query.type || query.tag || query.until ? "No event matches." : `${query.context} has no events.`)];
}

function eventRows(pane) {
  const {query, data: {pages}} = pane;
  const events = eventsOf(pages), rows = events.map(event => eventRow(pane, event));
  if (query.version && !events.some(event => isEventAt(event, query))) {
    rows.unshift(hint(query.time ? EVENT_GONE : `The stream has no event of version ${query.version}.`, "bad"));
  }
  if (pages.at(-1).more) rows.push(pane.moreButton("Older events", pages));
  else if (events.at(-1)?.version !== 1) rows.push(hint("Earlier events were deleted or have expired."));
  return rows;
}
