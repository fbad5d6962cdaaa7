// The browser of streams and events. Its state is in the URL, so that Back works and links can be shared.

const READ_TIMEOUT_MS = 30_000;
const FOLLOW_MS = 2000; // the pause between an answer and the next request
const EVENT_GONE = "That event was deleted or has expired.";
let token = ""; // in memory only, because behind a proxy other pages share this one's storage
let shown = {}; // the last query of each pane, and the readable contexts

const queryOf = values => new URLSearchParams(Object.entries(values).filter(([, value]) => value));
const addressOf = place => `#events?${queryOf(place)}`;
const hint = (text, className = "") => element("p", `hint ${className}`, visible(text));

function here() {
  const context = shown.contexts?.includes("default") ? "default" : shown.contexts?.[0];
  return {context, ...Object.fromEntries(new URLSearchParams(location.hash.replace(/^[^?]*/, "")))};
}

async function read(path, query) {
  const answer = await get(`${path}?${queryOf(query)}`, READ_TIMEOUT_MS, token ? {Authorization: `Bearer ${token}`} : {});
  if (answer.status === 401 || answer.status === 403) find("unlock").hidden = false;
  return answer;
}

// Fills a pane with the result of `load`, unless it already shows that query, or a newer one has superseded it.
async function showPane(id, query, load) {
  const wanted = {query: `${queryOf(query)}`}, pane = find(id);
  if (shown[id]?.query === wanted.query) return;
  shown[id] = wanted;
  pane.setAttribute("aria-busy", true);
  const children = await load(query);
  if (shown[id] !== wanted) return;
  pane.replaceChildren(...children);
  pane.setAttribute("aria-busy", false);
  pane.scrollTop = 0;
}

// A button that replaces itself, and the elements `before` it, with the result of `load`.
function more(text, load, ...before) {
  const place = element("div", "", ...before, button(text, "more", async ({target}) => {
    target.disabled = true;
    place.replaceWith(...await load());
  }));
  return place;
}

const failure = (answer, load) => [more("Try again", load, hint(answer.error, "bad"))];

function missingHints(what, answer) {
  const missing = answer.missing_partitions.join(", ");
  return missing ? [hint(`${what} may be missing. Partitions out of reach: ${missing}.`, "bad")] : [];
}

async function streamRows(query) {
  const answer = await read("streams", query), {context, prefix} = query;
  if (answer.error) return failure(answer, () => streamRows(query));
  const rows = answer.streams.map(({stream, version}) => {
    const row = link(addressOf({context, prefix, stream}), "ends", named(stream), element("span", "quiet", number(version)));
    row.dataset.stream = stream;
    return markCurrent(row);
  });
  rows.unshift(...missingHints("Streams", answer));
  const notes = answer.streams.length ? [] : [hint("Only deleted or expired streams were found so far.")];
  if (answer.more) rows.push(more("More streams", () => streamRows({...query, after: answer.next}), ...notes));
  if (rows.length) return rows;
  if (query.after) return [hint("There are no more streams.")];
  return [hint(prefix ? `No stream begins with “${prefix}”.` : `${context} has no streams yet.`)];
}

function markCurrent(row) {
  row.setAttribute("aria-current", row.dataset.stream === here().stream);
  return row;
}

const readerRows = query => (query.stream ? eventRows : query.group ? parkedRows : latestRows)(query);

async function latestRows({context}) {
  const answer = await read("latest", {context});
  if (answer.error) return failure(answer, () => latestRows({context}));
  const rows = [...missingHints("Events", answer), ...answer.events.map(event => eventRow(event, {context}))];
  return rows.length ? rows : [hint(`${context} has no events.`)];
}

async function parkedRows({context, group}) {
  const answer = await read("parked", {context, group});
  if (answer.error) return failure(answer, () => parkedRows({context, group}));
  const rows = [...missingHints("Events", answer), ...answer.events.map(event => parkedRow(event, context))];
  const advice = (text, verb) =>
    element("p", "hint", text, element("code", "", `rewind --context ${context} group ${verb} ${group}`));
  if (answer.more) rows.push(advice(`These are the first ${answer.events.length}. To list more:`, "parked"));
  if (answer.events.length) rows.push(advice("To deliver the parked events again:", "replay"));
  return rows.length ? rows : [hint(`${group} has no parked events.`)];
}

function parkedRow(event, context) {
  const state = `${counted(event.attempts, "attempt")}${event.replaying ? ", being replayed" : ""}: `;
  const reason = element("div", "reason bad", element("span", "quiet", state), named(event.reason));
  if (event.stream) return eventRow(event, {context}, reason);
  const place = `partition ${event.partition}, position ${number(event.position)}`;
  return element("div", "deleted", element("i", "quiet", `deleted or expired: ${place}`), reason);
}

async function eventRows(query) {
  const answer = await read("events", query), place = here();
  if (answer.error) return failure(answer, () => eventRows(query));
  if (place.context === query.context && place.stream === query.stream) {
    find("length").textContent = `version ${number(answer.version)} · ${query.context} · partition ${answer.partition}`;
  }
  const rows = answer.events.map(event => eventRow(event, query));
  if (query.time && !answer.events.some(event => isEventAt(event, query))) rows.unshift(hint(EVENT_GONE, "bad"));
  if (answer.more) rows.push(more("Older events", () => eventRows({...query, time: "", version: answer.events.at(-1).version - 1})));
  else if (answer.events.at(-1)?.version !== 1) rows.push(hint("Earlier events were deleted or have expired."));
  return rows;
}

// A stream that has expired begins again at version 1, so a link also has the event's time, which an erasure keeps.
const isEventAt = (event, {version, time}) => event.version === Number(version) && (!time || event.time === time);

// Only the events in a list of several streams have a `stream` of their own.
function eventRow(event, {context, stream = event.stream}, ...notes) {
  const query = {context, stream, version: event.version, time: event.time};
  const row = element("details", "", element("summary", event.stream ? "with-stream" : "",
    event.stream ? link(addressOf({context, stream}), "", named(stream)) : element("span", "quiet", number(event.version)),
    element("b", "", named(event.type)),
    isErased(event) ? element("i", "quiet", "erased") : element("code", "", preview(event)),
    element("time", "quiet", new Date(event.time).toLocaleString("sv")), // ISO format, in the browser's time zone
    ...notes));
  row.dataset.position = event.position; // `fill` must tell apart two events that look the same
  row.addEventListener("toggle", async () => row.append(...await eventView(query)), {once: true});
  row.open = !event.stream && isEventAt(event, here());
  return row;
}

async function eventView(query) {
  const event = await read("event", query), heading = (...parts) => element("p", "ends quiet", ...parts);
  if (event.error) return failure(event, () => eventView(query));
  if (!isEventAt(event, query)) return [hint(EVENT_GONE, "bad")];
  const view = element("div", "event",
    element("dl", "",
      fact("type", named(event.type)),
      fact("ID", link(addressOf(query), "", event.id)),
      fact("time, UTC", event.time.replace("T", " ").replace("+00:00", "")),
      fact("version", number(event.version)),
      fact("position", number(event.position)),
      ...event.tags ? [fact("tags", element("span", "", ...event.tags.map(tag => element("bdi", "tag", visible(tag)))))] : []),
    heading(`data, ${bytes(event.bytes)}`, button("Save", "", () => save(event))),
    dataView(event));
  if (Object.keys(event.metadata).length) view.append(heading("metadata"), textView(JSON.stringify(event.metadata)));
  return [view];
}

async function loadContexts() {
  const {contexts = [], error, status} = await read("contexts", {});
  const nothing = "this token may read no context; an administrator makes another: rewind token add NAME --read CONTEXT";
  find("refusal").textContent = error ?? (contexts.length ? "" : nothing);
  find("unlock").hidden = error ? status !== 401 : contexts.length > 0;
  find("panes").hidden = !contexts.length;
  fill("context", contexts.map(name => new Option(name)));
  shown.contexts = contexts;
}

async function showBrowser() {
  if (!shown.contexts?.length) await loadContexts();
  if (!shown.contexts?.length) return;
  const {context, prefix = "", stream = "", version = "", time = "", group = "", latest = ""} = here();
  find("context").value = context;
  if (document.activeElement !== find("prefix")) find("prefix").value = prefix;
  find("version").value = version;
  find("back").href = addressOf({context, prefix});
  find("latest").href = addressOf({context, prefix, latest: 1}); // a narrow window shows them only on request
  find("latest").setAttribute("aria-current", !stream && !group);
  find("version").hidden = !stream;
  find("newest").hidden = find("following").hidden = !stream && Boolean(group);
  find("panes").classList.toggle("reading", Boolean(stream || group || latest));
  find("streams").querySelectorAll("a").forEach(markCurrent);
  fill("stream", [named(stream || (group ? `Parked events of ${group}` : "Latest events"))]);
  showPane("streams", {context, prefix}, streamRows);
  showPane("events", {context, stream, version, time, group}, query => {
    for (const id of ["length", "events"]) find(id).replaceChildren(); // never show events under another stream's name
    return readerRows(query);
  });
}

function isFollowing() {
  const isPaused = document.hidden || find("events").matches("[aria-busy=true]") || find("events").querySelector("[open]");
  return find("follow").checked && find("follow").offsetParent && !isPaused; // a hidden switch has no `offsetParent`
}

// Reloads the events while Follow is on. An answer is dropped if the user has opened an event or moved on meanwhile.
async function follow() {
  try {
    const wanted = shown.events, {context, stream} = here();
    const rows = isFollowing() && await readerRows({context, stream});
    if (rows && shown.events === wanted && isFollowing()) fill("events", rows);
  } finally {
    setTimeout(follow, FOLLOW_MS);
  }
}

// Navigates to a location, and reloads a pane even if its query is unchanged.
function go(place, pane, how = "pushState") {
  history[how](null, "", addressOf(place));
  delete shown[pane];
  showBrowser();
}
