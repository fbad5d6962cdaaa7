// The list of a request's events: those with its correlation ID, oldest first, in the contexts that may be read.
//
// Metadata has no index. So the causes of the event that the user came from lead to the request's beginning, and from
// there one search goes forward and one backward. Each is bounded, says how far it has got, and offers to go on.

import {addressOf, readableContexts} from "./address.js";
import {causeParts} from "./cause.js";
import {button, element, hint, keyed} from "./elements.js";
import {eventRow, eventsOf, isEventAt, queryFor, readEvent} from "./event.js";
import {atLeast, counted, localTime, number} from "./formats.js";
import {get, missingHints} from "./requests.js";

const CHAIN_MAX = 20; // A longer chain of causes is followed no further, and the backward search finds its rest.
const SEARCHED_CONTEXTS_MAX = 8; // as many as the node searches at a time
const DIRECTIONS = { // the names of the API's parameters, and the sign by which times rise
  later: {start: "from", cursor: "after", sign: 1},
  earlier: {start: "until", cursor: "before", sign: -1},
};

export function newCorrelatedState() {
  return {
    counts: {later: 1, earlier: 1, contexts: SEARCHED_CONTEXTS_MAX}, // the pages and contexts that the user has asked for
    farthest: new Map(), // by search, the time of the last event that it has found, which a refresh must reach again
  };
}

// Returns the event that the user came from and its causes, as long as they belong to the request.
async function readChain({correlation, origin}, signal) {
  const chain = [];
  for (let place = origin; place?.stream && chain.length < CHAIN_MAX; place = chain.at(-1).cause) {
    const {context, stream, version, time} = place, event = await readEvent({context, stream, version, time}, signal);
    if (event.correlation_id !== correlation) break;
    chain.push({...event, context, stream});
  }
  return chain;
}

// Returns the `pages` of the list, which are one, and what `correlatedRows` needs to say how complete it is.
export async function readCorrelated({query, state}, signal, reused) {
  const chain = reused?.chain ?? await readChain(query, signal), searches = new Map();
  const time = chain.at(-1)?.time ?? query.origin.time ?? new Date().toISOString();
  const all = [...new Set([query.context, ...chain.map(event => event.context), ...readableContexts ?? []])];
  const contexts = all.slice(0, state.counts.contexts);
  for (let first = 0; first < contexts.length; first += SEARCHED_CONTEXTS_MAX) {
    const context = contexts.slice(first, first + SEARCHED_CONTEXTS_MAX).join();
    const read = from => get("correlated", {context, correlation_id: query.correlation, ...from}, signal);
    for (const [direction, {start, cursor, sign}] of Object.entries(DIRECTIONS)) {
      const key = `${direction} ${context}`, pages = [...reused?.searches.get(key)?.pages ?? [await read({[start]: time})]];
      const isShort = page => sign * Date.parse(page.searched_to) <= sign * Date.parse(state.farthest.get(key));
      while (pages.at(-1).more && (pages.length < state.counts[direction] || isShort(pages.at(-1)))) {
        pages.push(await read({[cursor]: pages.at(-1).next}));
      }
      state.farthest.set(key, eventsOf(pages).at(-1)?.time);
      searches.set(key, {direction, pages});
    }
  }
  const found = [...chain, ...searches.values().flatMap(({pages}) => eventsOf(pages))];
  const events = [...new Map(found.map(event => [addressOf(queryFor(event, query)), event])).values()];
  events.sort((one, other) => Number(BigInt(one.timestamp) - BigInt(other.timestamp)));
  return {pages: [{events}], chain, searches, contexts, unsearchedCount: all.length - contexts.length};
}

// Returns a row that says what is missing, with a button that raises one of the state's `counts`.
function edgeRow(pane, text, label, name, count) {
  const further = keyed(count, button(label, "more", () => {
    pane.state.counts[name] = count;
    pane.read(pane.data);
  }));
  return keyed(name, element("div", "edge", element("p", "", text), further));
}

// Returns the rows that say where the searches in one direction have stopped, and that offer to go on.
function edgeRows(pane, direction) {
  const unfinished = [...pane.data.searches.values()].filter(each => each.direction === direction && each.pages.at(-1).more);
  if (!unfinished.length) return [];
  const times = unfinished.map(({pages}) => pages.at(-1).searched_to ?? pages.at(-1).events.at(-1).time).sort();
  const text = direction === "later" ? `The search has reached ${localTime(times[0])}. Later events may be missing.`
    : `The search goes back to ${localTime(times.at(-1))}. Earlier events may be missing.`;
  const count = Math.max(...unfinished.map(({pages}) => pages.length)) + 1;
  return [edgeRow(pane, text, `Search ${direction}`, direction, count)];
}

function contextRows(pane) {
  const {contexts, unsearchedCount} = pane.data;
  if (!unsearchedCount) return [];
  const text = `Events may be missing, because the search has left out ${counted(unsearchedCount, "context")}.`;
  return [edgeRow(pane, text, "Search more contexts", "contexts", contexts.length + SEARCHED_CONTEXTS_MAX)];
}

export function correlatedSummary({pages: [{events}], searches, contexts, unsearchedCount}) {
  const isWhole = !unsearchedCount
    && searches.values().every(({pages}) => !pages.at(-1).more && pages.every(page => !page.missing_partitions.length));
  return `${atLeast(counted(events.length, "event"), isWhole)} · ${counted(contexts.length, "context")} searched`;
}

function correlatedRow(pane, event) {
  const {context, stream, version, cause} = event, {origin} = pane.query;
  const note = element("div", "cause quiet",
    `${context} · version ${number(version)}`, ...cause ? [" · caused by ", ...causeParts(cause, context)] : []);
  const row = eventRow(pane, event, note);
  row.setAttribute("aria-current", context === origin.context && stream === origin.stream && isEventAt(event, origin));
  return row;
}

export function correlatedRows(pane) {
  const {pages: [{events}], searches} = pane.data;
  return [
    ...missingHints("Events", [...searches.values()].flatMap(({pages}) => pages)),
    ...edgeRows(pane, "earlier"),
    ...events.length ? events.map(event => correlatedRow(pane, event)) : [hint("No event with this ID was found.")],
    ...edgeRows(pane, "later"),
    ...contextRows(pane),
    hint("This list lacks events that are erased, deleted or expired, that have not inherited the ID, or that are in a "
      + "context which you may not read.", "remark")];
}
