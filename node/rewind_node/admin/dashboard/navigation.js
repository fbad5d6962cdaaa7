// Going to an address, and showing the view that it names.

import {addressOf, enterHistoryEntry, here, view} from "./address.js";
import {drawStatus, statusPane} from "./cluster.js";
import {find, isVisible} from "./elements.js";
import {localTime} from "./formats.js";
import {oldestPane} from "./groups.js";
import {drawMenu, menuPane} from "./menu.js";
import {panes, tick} from "./panes.js";
import {streamsPane} from "./streams.js";

export const TYPING_MS = 250; // the pause in typing after which a search starts
let typing;

// Goes to an address. If it is the present one, it is read again from its beginning.
export function go(address) {
  const isHere = new URL(address, location).hash === location.hash, focused = document.activeElement;
  history[isHere ? "replaceState" : "pushState"](null, "", address);
  arrive();
  if (!isVisible(focused)) [find("stream"), find("latest")].find(isVisible)?.focus({preventScroll: true});
}

// Shows the history's present entry.
export function arrive() {
  enterHistoryEntry();
  for (const pane of panes) if (pane.needsReader) pane.expire();
  showView();
  fillForms();
}

export function showView() {
  for (const name of ["cluster", "events", "contexts"]) find(`to-${name}`).setAttribute("aria-current", name === view());
  find("browser").hidden = view() === "cluster";
  drawStatus(statusPane);
  oldestPane.show(view() === "cluster" ? {} : null);
  menuPane.show(view() === "cluster" ? null : {});
  drawMenu(menuPane);
  tick();
}

// Only a change of the address sets the fields, so that a refresh never touches what is typed.
function fillForms() {
  const {until, ...given} = here();
  clearTimeout(typing);
  for (const id of ["prefix", "version", "type", "tag"]) find(id).value = given[id] ?? "";
  find("until").value = until ? localTime(until) : "";
}

export function searchAfter(delayMs) {
  clearTimeout(typing);
  typing = setTimeout(() => {
    history.replaceState(history.state, "", addressOf({...here(), prefix: find("prefix").value}));
    streamsPane.expire();
    showView();
  }, delayMs);
}
