// The address and the browser's history. What the page shows is in the address, so that links can be shared.
//
// A *visit* is an entry of the history. It has the place of each pane and the scroll positions, but no data, so Back
// reads again and then returns to the same place.

const VISITS_MAX = 50; // as many as browsers keep
const visits = new Map(); // by the state of the history's entry
let visit = {places: {}};

const view = () => location.hash.match(/^#(events|contexts)/)?.[1] ?? "cluster";
const addressOf = place => `#events?${queryOf(place)}`;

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
  visit.scroll ??= {page: scrollY, streams: find("streams").scrollTop};
  if (!visits.has(history.state)) {
    history.replaceState(Math.random(), "");
    visits.set(history.state, {places: {streams: visit.places.streams}}); // the list stays while its links are followed
    if (visits.size > VISITS_MAX) visits.delete(visits.keys().next().value);
    scrollTo(0, 0);
  }
  visit = visits.get(history.state);
  for (const pane of panes) if (pane.needsReader) pane.expire();
  showView();
  fillForms();
}

function restoreScroll() {
  const isLoading = [menuPane, streamsPane, eventsPane, contextsPane].some(pane => pane.isLoading);
  if (!visit.scroll || isLoading || document.hidden) return;
  scrollTo(0, visit.scroll.page);
  find("streams").scrollTop = visit.scroll.streams;
  visit.scroll = null;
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
