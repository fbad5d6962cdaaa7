// The list of events: a context's latest, those of a stream, those that match a search, or those of a group.
//
// The list follows new events, unless that would move what the user is reading or pointing at. It is then held: it keeps
// its first event, is read again from there, and offers the newer ones.
//
// "until" is in the browser's time zone, and goes by the time of the append, or of the import. A search works for about
// five seconds at most, and then offers to go on. A tag has an index, but a search for a rare type may have to be
// continued many times. No quorum is needed, so a list may lack the last second's appends, or more on an isolated node.

const eventsPane = new Pane("events", {load: loadEvents, draw: drawEvents});

const eventsOf = pages => pages.flatMap(page => page.events);

function eventsQuery() {
  const {context, stream, version, time, group, type, tag, until} = here();
  return stream ? {context, stream, version, time} : group ? {context, group} : {context, type, tag, until};
}

function isHeld({place}) {
  const list = find("events"), selection = getSelection();
  return !find("follow").checked || place.pageCount > 1 || place.opened.size > 0 || isPointedAt(list)
    || visit.scroll?.page > 0 || list.getBoundingClientRect().top < 0 || list.querySelector(":focus-visible")
    || (!selection.isCollapsed && list.contains(selection.anchorNode));
}

// Returns the `pages`, the count of `newer` events as text, and the `whole` events that are open, by address.
async function loadEvents(pane, signal, kept) {
  const {query, place} = pane;
  const list = query.group ? {pages: await readGroup(query, signal)} : await readList(pane, signal, kept);
  const queries = new Map(eventsOf(list.pages).map(event => queryFor(event, query)).map(each => [addressOf(each), each]));
  if (query.version && !place.first) { // a link to an event opens it
    for (const [address, each] of queries) if (isEventAt(each, query)) place.opened.add(address);
  }
  const whole = kept?.whole ?? new Map();
  for (const address of place.opened) {
    if (!queries.has(address)) place.opened.delete(address);
    else if (!whole.has(address)) whole.set(address, await readEvent(queries.get(address), signal));
  }
  const events = eventsOf(list.pages).map(({version, time}) => ({version, time}));
  if (!signal.aborted) Object.assign(place, {first: events[0], last: events.at(-1)});
  return {...list, whole};
}

async function readList(pane, signal, kept) {
  const {query, place} = pane, read = from => get(query.stream ? "events" : "latest", {...query, ...from}, signal);
  const readAfter = page => read(query.stream ? {version: page.events.at(-1).version - 1} : {before: page.next});
  let {pages, newer} = kept ?? {pages: [await read({})], newer: ""};
  if (!kept && place.first && pages[0].events[0]?.time > place.first.time && isHeld(pane)) {
    const held = await read(query.stream ? {version: place.first.version} : {until: place.first.time});
    if (held.events.length || held.more) [pages, newer] = [[held], newerText(pages[0], place.first, query)];
  }
  pages = await pane.readPages(pages, readAfter);
  // A search gets less far on a busier node, but must reach the events that it had found.
  while (pages.at(-1).searched_to > place.last?.time) pages.push(await readAfter(pages.at(-1)));
  return {pages, newer};
}

function newerText({events, more}, first, {stream}) {
  const count = events.filter(event => event.time > first.time).length, isWhole = count < events.length || !more;
  if (stream && !isWhole && events[0].version - first.version >= count) return counted(events[0].version - first.version, "newer event");
  return atLeast(counted(count, "newer event"), isWhole);
}

function drawEvents(pane) {
  const {query, data, place} = pane, {context, stream, group, type, tag, until} = query ?? {};
  const isSearch = Boolean(type || tag || until), first = data?.pages[0];
  if (place) place.opened ??= new Set();
  find("panes").classList.toggle("reading", Boolean(stream || group || isSearch || here().latest));
  find("filter").hidden = Boolean(stream || group);
  find("version").hidden = !stream;
  find("newest").hidden = find("following").hidden = Boolean(group);
  find("newest").textContent = data?.newer || "Newest";
  find("newest").classList.toggle("offered", Boolean(data?.newer));
  const title = stream || (group ? `Group ${group}` : isSearch ? "Matching events" : "Latest events");
  const about = stream && first ? `version ${number(first.version)} · ${context} · partition ${first.partition}` : context;
  fill(find("stream"), query ? [named(title)] : []);
  fill(find("length"), query ? [new Text(visible(about))] : []);
  const rows = stream ? eventRows : group ? groupRows : latestRows;
  fill(find("events"), [...pane.notices(), ...data ? rows(data.pages, query) : []]);
  drawUnlock();
}

function latestRows(pages, query) {
  const rows = [...missingHints("Events", pages), ...eventsOf(pages).map(event => eventRow(event, query))];
  const {more, stopped_early: hasStopped, searched_to: time} = pages.at(-1);
  if (hasStopped) rows.push(hint(`The search stopped early, at ${localTime(time)}. Older events may match.`));
  if (more) rows.push(eventsPane.moreButton(hasStopped ? "Search further" : "Older events", pages));
  if (rows.length) return rows;
  return [hint(query.type || query.tag || query.until ? "No event matches." : `${query.context} has no events.`)];
}

function eventRows(pages, query) {
  const events = eventsOf(pages), rows = events.map(event => eventRow(event, query));
  if (query.version && !events.some(event => isEventAt(event, query))) {
    rows.unshift(hint(query.time ? EVENT_GONE : `The stream has no event of version ${query.version}.`, "bad"));
  }
  if (pages.at(-1).more) rows.push(eventsPane.moreButton("Older events", pages));
  else if (events.at(-1)?.version !== 1) rows.push(hint("Earlier events were deleted or have expired."));
  return rows;
}
