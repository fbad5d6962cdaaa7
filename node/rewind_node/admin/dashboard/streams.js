// The menu of contexts and the list of streams. The menu also tells whether anything may be read at all.

const NO_CONTEXT = "this token may read no context; an administrator makes another: rewind token add NAME --read CONTEXT";
const menuPane = new Pane("browser", {load: (_, signal) => get("contexts", {}, signal), draw: drawMenu});
const streamsPane = new Pane("streams", {load: loadStreams, draw: drawStreams});

function drawMenu({data, error}) {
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

// Asks for a token while the present one is unknown, or may not read what the address names.
function drawUnlock() {
  const isRefused = [menuPane, streamsPane, eventsPane].some(pane => isRefusal(pane.error));
  const wasHidden = find("unlock").hidden;
  find("unlock").hidden = !isRefused && menuPane.data?.contexts.length !== 0;
  if (wasHidden && !find("unlock").hidden && token && document.activeElement === find(`to-${view()}`)) find("token").focus();
}

async function loadStreams(pane, signal, reused) {
  const {query} = pane, readAfter = page => get("streams", {...query, after: page?.next}, signal);
  return pane.readPages(reused ?? [await readAfter(null)], readAfter);
}

function drawStreams(pane) {
  const {context, prefix, stream, group, type, tag, until} = here();
  find("back").href = addressOf({context, prefix});
  find("latest").href = addressOf({context, prefix, latest: 1}); // a narrow window shows them only on request
  find("latest").setAttribute("aria-current", !(stream || group || type || tag || until));
  fill(find("streams"), [...pane.notices(), ...pane.data ? streamRows(pane.data, pane.query, stream) : []]);
  drawUnlock();
}

// Leaves out the new streams that would move a row which is shown.
function withoutInserted(streams) {
  const shown = new Set(Array.from(find("streams").querySelectorAll("a"), row => row.dataset.key));
  const last = streams.findLastIndex(({stream}) => shown.has(stream));
  return streams.filter(({stream}, index) => index > last || shown.has(stream));
}

function streamRows(pages, {context, prefix}, current) {
  const all = pages.flatMap(page => page.streams), streams = isPointedAt(find("streams")) ? withoutInserted(all) : all;
  const rows = streams.map(({stream, version}) => {
    const row = link(addressOf({context, prefix, stream}), "ends", named(stream), element("span", "quiet", number(version)));
    row.setAttribute("aria-current", stream === current);
    return keyed(stream, row);
  });
  rows.unshift(...missingHints("Streams", pages));
  if (streams.length < all.length) rows.push(hint(`${counted(all.length - streams.length, "new stream")} will appear.`));
  if (pages.at(-1).more) {
    if (!pages.at(-1).streams.length) rows.push(hint("Only deleted or expired streams were found so far."));
    rows.push(streamsPane.moreButton("More streams", pages));
  }
  return rows.length ? rows : [hint(prefix ? `No stream begins with “${prefix}”.` : `${context} has no streams.`)];
}
