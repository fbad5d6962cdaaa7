// The form for a token.

import {readableContexts, view} from "./address.js";
import {find} from "./elements.js";
import {panes} from "./panes.js";
import {hasToken, isRefusal} from "./requests.js";

// Asks for a token while the present one is unknown, or may not read what the address names.
export function drawUnlock() {
  const isRefused = panes.some(pane => pane.needsReader && isRefusal(pane.error)), wasHidden = find("unlock").hidden;
  find("unlock").hidden = !isRefused && readableContexts?.length !== 0;
  if (wasHidden && !find("unlock").hidden && hasToken() && document.activeElement === find(`to-${view()}`)) find("token").focus();
}
