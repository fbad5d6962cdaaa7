// The address and the browser's history. What the page shows is in the address, so that links can be shared.
//
// For each entry of the history, the page remembers each pane's `state` and the scroll positions, but no data. So Back
// reads again, and then shows the same rows.

import {find} from "./elements.js";
import {queryOf} from "./requests.js";

const HISTORY_ENTRIES_MAX = 50; // as many as browsers keep
const historyEntries = new Map(); // by the state of the history's entry
export let historyEntry = {paneStates: {}}; // the present one; it has `scroll` from when it is left until that is restored
export let readableContexts = null; // their names, or null while they are unknown

export const view = () => location.hash.match(/^#(events|contexts)/)?.[1] ?? "cluster";
export const addressOf = parameters => `#events?${queryOf(parameters)}`;
export const isAboutToScroll = () => historyEntry.scroll?.page > 0; // Back has not yet restored the page's position

export function setReadableContexts(names) {
  readableContexts = names;
}

// Returns the parameters of the address, with the context that applies if it names none.
export function here() {
  const given = Object.fromEntries(new URLSearchParams(location.hash.replace(/^[^?]*/, "")));
  const contexts = readableContexts ?? [];
  return {...given, context: given.context || (contexts.includes("default") ? "default" : contexts[0])};
}

// Changes to the history's present entry.
export function enterHistoryEntry() {
  historyEntry.scroll ??= {page: scrollY, streams: find("streams").scrollTop};
  if (!historyEntries.has(history.state)) {
    history.replaceState(Math.random(), "");
    // The list of streams stays while its links are followed.
    historyEntries.set(history.state, {paneStates: {streams: historyEntry.paneStates.streams}});
    if (historyEntries.size > HISTORY_ENTRIES_MAX) historyEntries.delete(historyEntries.keys().next().value);
    scrollTo(0, 0);
  }
  historyEntry = historyEntries.get(history.state);
}

export function restoreScroll() {
  if (!historyEntry.scroll || document.hidden) return;
  scrollTo(0, historyEntry.scroll.page);
  find("streams").scrollTop = historyEntry.scroll.streams;
  historyEntry.scroll = null;
}
