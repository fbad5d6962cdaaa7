// The menu of contexts, which also tells whether anything may be read at all, and so which panes are shown.
// Drawing it also sets the readable contexts, and starts or stops the other panes.

import {here, setReadableContexts, view} from "./address.js";
import {contextsPane} from "./contexts.js";
import {element, fill, find, keyed} from "./elements.js";
import {eventsPane, eventsQuery} from "./events.js";
import {visible} from "./formats.js";
import {Pane} from "./panes.js";
import {get} from "./requests.js";
import {drawStreams, streamsPane} from "./streams.js";
import {drawUnlock} from "./unlock.js";

const NO_CONTEXT = "this token may read no context; an administrator makes another: rewind token add NAME --read CONTEXT";
export const menuPane = new Pane("browser", {load: (_, signal) => get("contexts", {}, signal), draw: drawMenu});

export function drawMenu({data, error}) {
  setReadableContexts(data?.contexts ?? null);
  const contexts = data?.contexts ?? [], {context, prefix} = here(), shown = contexts.length ? view() : "";
  const refusal = error && !data ? error.message : data && !contexts.length ? NO_CONTEXT : "";
  fill(find("refusal"), refusal ? [element("p", "", refusal)] : []);
  const names = !contexts.length || contexts.includes(context) ? contexts : [context, ...contexts];
  fill(find("context"), names.map(name => keyed(name, new Option(visible(name), name))));
  if (find("context").value !== context) find("context").value = context;
  find("panes").hidden = shown !== "events";
  find("stored").hidden = shown !== "contexts";
  contextsPane.show(shown === "contexts" ? {} : null);
  streamsPane.show(shown === "events" ? {context, prefix} : null);
  eventsPane.show(shown === "events" ? eventsQuery() : null);
  drawStreams(streamsPane);
  drawUnlock();
}
