// The address and the browser's history. What the page shows is in the address, so that links can be shared.
//
// For each entry of the history, the page remembers each pane's `state` and the scroll positions, but no data. So Back
// reads again, and then shows the same rows.

const HISTORY_ENTRIES_MAX = 50; // as many as browsers keep
const historyEntries = new Map(); // by the state of the history's entry
let historyEntry = {paneStates: {}}; // the present one; it has `scroll` from when it is left until that is restored

const view = () => location.hash.match(/^#(events|contexts)/)?.[1] ?? "cluster";
const addressOf = parameters => `#events?${queryOf(parameters)}`;
const isAboutToScroll = () => historyEntry.scroll?.page > 0; // Back has not yet restored the page's position

// Returns the parameters of the address, with the context that applies if it names none.
function here() {
  const given = Object.fromEntries(new URLSearchParams(location.hash.replace(/^[^?]*/, "")));
  const contexts = menuPane.data?.contexts ?? [];
  return {...given, context: given.context || (contexts.includes("default") ? "default" : contexts[0])};
}

// Goes to an address. If it is the present one, it is read again from its beginning.
function go(address) {
  const isHere = new URL(address, location).hash === location.hash, focused = document.activeElement;
  history[isHere ? "replaceState" : "pushState"](null, "", address);
  arrive();
  if (!isVisible(focused)) [find("stream"), find("latest")].find(isVisible)?.focus({preventScroll: true});
}

// Shows the history's present entry.
function arrive() {
  historyEntry.scroll ??= {page: scrollY, streams: find("streams").scrollTop};
  if (!historyEntries.has(history.state)) {
    history.replaceState(Math.random(), "");
    // The list of streams stays while its links are followed.
    historyEntries.set(history.state, {paneStates: {streams: historyEntry.paneStates.streams}});
    if (historyEntries.size > HISTORY_ENTRIES_MAX) historyEntries.delete(historyEntries.keys().next().value);
    scrollTo(0, 0);
  }
  historyEntry = historyEntries.get(history.state);
  for (const pane of panes) if (pane.needsReader) pane.expire();
  showView();
  fillForms();
}

function restoreScroll() {
  const isLoading = [menuPane, streamsPane, eventsPane, contextsPane].some(pane => pane.isLoading);
  if (!historyEntry.scroll || isLoading || document.hidden) return;
  scrollTo(0, historyEntry.scroll.page);
  find("streams").scrollTop = historyEntry.scroll.streams;
  historyEntry.scroll = null;
}

function showView() {
  for (const name of ["cluster", "events", "contexts"]) find(`to-${name}`).setAttribute("aria-current", name === view());
  find("browser").hidden = view() === "cluster";
  drawStatus(statusPane);
  oldestPane.show(view() === "cluster" ? {} : null);
  menuPane.show(view() === "cluster" ? null : {});
  drawMenu(menuPane);
  tick();
}
