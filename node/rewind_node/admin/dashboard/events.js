// The browser of streams and events. Its state is in the URL, so that Back works and links can be shared.
//
// It opens with a context's latest 50 events. "Follow" reloads them, unless an event is open or the tab is hidden.
// "until" is in the browser's time zone, and goes by the time of the append, or of the import. An event's ID is a link
// to it, and its tags are links to a search. A search works for about five seconds at most, and then offers to go on.
// A tag has an index, but a search for a rare type may have to be continued many times. No quorum is needed, so a list
// may lack the last second's appends, or more on an isolated node.

const READ_TIMEOUT_MS = 30_000;
const FOLLOW_MS = 2000; // the pause between an answer and the next request
const EVENT_GONE = "That event was deleted or has expired.";
let token = ""; // in memory only, because behind a proxy other pages share this one's storage
let shown = {}; // the last query of each pane, and the readable contexts

const queryOf = values => new URLSearchParams(Object.entries(values).filter(([, value]) => value));
const addressOf = place => `#events?${queryOf(place)}`;
const hint = (text, className = "") => element("p", `hint ${className}`, visible(text));
const isRefusal = ({status}) => status === 401 || status === 403;
const localTime = time => new Date(time).toLocaleString("sv"); // ISO format, in the browser's time zone

function here() {
  const context = shown.contexts?.includes("default") ? "default" : shown.contexts?.[0];
  return {context, ...Object.fromEntries(new URLSearchParams(location.hash.replace(/^[^?]*/, "")))};
}

async function read(path, query) {
  const answer = await get(`${path}?${queryOf(query)}`, READ_TIMEOUT_MS, token ? {Authorization: `Bearer ${token}`} : {});
  if (isRefusal(answer)) find("unlock").hidden = false;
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
  return missing ? [hint(`${what} may be missing. Partitions out of reach, or only on nodes of an older version: ${missing}.`, "bad")] : [];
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

const readerRows = query => (query.stream ? eventRows : query.group ? groupRows : latestRows)(query);

async function latestRows({context, type, tag, until, before}) {
  const query = {context, type, tag, until, before}, answer = await read("latest", query);
  if (answer.error) return failure(answer, () => latestRows(query));
  const rows = [...missingHints("Events", answer), ...answer.events.map(event => eventRow(event, {context}))];
  if (answer.more) {
    const notes = answer.stopped_early
      ? [hint(`The search stopped early, at ${localTime(answer.searched_to)}. Older events may match.`)] : [];
    rows.push(older(notes.length ? "Search further" : "Older events", answer.next, before => latestRows({...query, before}), ...notes));
  }
  if (rows.length) return rows;
  return [hint(before ? "There are no more events." : type || tag || until ? "No event matches." : `${context} has no events.`)];
}

// A button for the page that begins at `next`. It turns Follow off, which would remove that page again.
function older(text, next, load, ...notes) {
  const place = more(text, () => {
    find("follow").checked = false;
    return load(next);
  }, ...notes);
  place.dataset.next = next; // `fill` must not keep the button of an earlier page
  return place;
}

async function eventRows(query) {
  const answer = await read("events", query), place = here();
  if (answer.error) return failure(answer, () => eventRows(query));
  if (place.context === query.context && place.stream === query.stream) {
    find("length").textContent = `version ${number(answer.version)} · ${query.context} · partition ${answer.partition}`;
  }
  const rows = answer.events.map(event => eventRow(event, query));
  if (query.time && !answer.events.some(event => isEventAt(event, query))) rows.unshift(hint(EVENT_GONE, "bad"));
  else if (query.version && query.version === place.version && !answer.events.some(event => isEventAt(event, query))) {
    rows.unshift(hint(`The stream has no event of version ${query.version}.`, "bad"));
  }
  if (answer.more) rows.push(older("Older events", answer.events.at(-1).version - 1, version => eventRows({...query, time: "", version})));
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
    element("time", "quiet", localTime(event.time)),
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
      fact("partition", number(event.partition)),
      fact("position", number(event.position)),
      ...event.tags ? [fact("tags", element("span", "", ...event.tags.map(tag => tagLink(tag, query))))] : [],
      ...causeFacts(event.metadata.causation_id, query)),
    heading(`data, ${bytes(event.bytes)}`, button("Save", "", () => save(event))),
    dataView(event));
  if (Object.keys(event.metadata).length) view.append(heading("metadata"), textView(JSON.stringify(event.metadata)));
  return [view];
}

const tagLink = (tag, {context}) => link(addressOf({context, tag}), "tag", named(tag));

// Reactors write STREAM:VERSION. Any other form, such as an event's ID, is in no index, and so stays text.
function causeFacts(cause, {context}) {
  const [, stream, version] = typeof cause === "string" && cause.match(/^(.+):([1-9]\d{0,17})$/s) || [];
  return stream ? [fact("caused by", link(addressOf({context, stream, version}), "", named(cause)))] : [];
}

async function loadContexts() {
  const {contexts = [], error, status} = await read("contexts", {});
  const nothing = "this token may read no context; an administrator makes another: rewind token add NAME --read CONTEXT";
  find("refusal").textContent = error ?? (contexts.length ? "" : nothing);
  find("unlock").hidden = error ? status !== 401 : contexts.length > 0;
  fill("context", contexts.map(name => new Option(name)));
  shown.contexts = contexts;
}

async function showBrowser() {
  if (!shown.contexts?.length) await loadContexts();
  find("panes").hidden = !shown.contexts?.length || view() !== "events";
  find("stored").hidden = !shown.contexts?.length || view() !== "contexts";
  if (!find("stored").hidden) showPane("context-rows", {}, contextRows);
  if (!find("panes").hidden) showEvents();
}

function showEvents() {
  const {type = "", tag = "", until = ""} = here(), isSearch = Boolean(type || tag || until);
  const {context, prefix = "", stream = "", version = "", time = "", group = "", latest = ""} = here();
  find("context").value = context;
  if (document.activeElement !== find("prefix")) find("prefix").value = prefix;
  find("version").value = version;
  find("back").href = addressOf({context, prefix});
  find("latest").href = addressOf({context, prefix, latest: 1}); // a narrow window shows them only on request
  find("latest").setAttribute("aria-current", !stream && !group && !isSearch);
  find("filter").hidden = Boolean(stream || group);
  find("version").hidden = !stream;
  find("newest").hidden = find("following").hidden = !stream && Boolean(group);
  find("panes").classList.toggle("reading", Boolean(stream || group || latest || isSearch));
  find("streams").querySelectorAll("a").forEach(markCurrent);
  fill("stream", [named(stream || (group ? `Group ${group}` : isSearch ? "Matching events" : "Latest events"))]);
  showPane("streams", {context, prefix}, streamRows);
  showPane("events", {context, stream, version, time, group, type, tag, until}, query => {
    find("type").value = type;
    find("tag").value = tag;
    find("until").value = until && localTime(until);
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
    const wanted = shown.events, {context, stream, type, tag, until} = here();
    const rows = isFollowing() && await readerRows({context, stream, type, tag, until});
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
