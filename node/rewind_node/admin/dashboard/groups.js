// What holds a consumer group back: its oldest unsettled events, and its parked ones. Both need permission to read.

const OLDEST_INTERVAL_MS = 10_000;
const OLDEST_GROUPS_MAX = 20; // each takes a lookup in every partition, so the others show theirs only on their own page
const oldest = {events: new Map(), refused: new Set(), dueMs: 0}; // by the address of a group; names of contexts
const groupAddress = ({context, group}) => addressOf({context, group});

// Refreshes the column of the cluster view. A refused request is not repeated, because nodes log refusals.
async function loadOldest(groups) {
  if (document.hidden || find("cluster").hidden || performance.now() < oldest.dueMs) return;
  oldest.dueMs = Infinity;
  const events = new Map(), lagging = groups.filter(({lag, context}) => lag && !oldest.refused.has(context));
  for (const {context, group} of lagging.sort((a, b) => b.lag - a.lag).slice(0, OLDEST_GROUPS_MAX)) {
    const answer = await read("unsettled", {context, group});
    if (isRefusal(answer)) oldest.refused.add(context);
    if (answer.missing_partitions?.length === 0) events.set(groupAddress({context, group}), answer.events[0]);
  }
  Object.assign(oldest, {events, dueMs: performance.now() + (lagging.length ? OLDEST_INTERVAL_MS : 0)});
  fill("groups", seen.status.groups.map(groupRow));
}

function oldestLink(group) {
  const address = groupAddress(group), event = oldest.events.get(address);
  if (!group.lag) return UNKNOWN;
  if (!event?.stream) return link(address, "underlined quiet", event ? "deleted or expired" : "show");
  return element("span", "", link(address, "underlined", named(event.stream)), element("span", "quiet", ` ${waitText(event)}`));
}

const waitText = event => [
  event.stream && `${duration(event.age_seconds)} old`,
  event.attempts && counted(event.attempts, "failed attempt"),
  event.retry_in_seconds && `retry in ${duration(Math.ceil(event.retry_in_seconds))}`].filter(Boolean).join(", ");

async function groupRows(query) {
  const [unsettled, parked] = await Promise.all([unsettledRows(query), parkedRows(query)]);
  return [
    element("h3", "", "Oldest unsettled event of each partition"), ...unsettled,
    element("h3", "", "Parked events"), ...parked];
}

async function unsettledRows({context, group}) {
  const answer = await read("unsettled", {context, group});
  if (answer.error) return failure(answer, () => unsettledRows({context, group}));
  const note = event => element("div", `wait quiet ${event.attempts ? "bad" : ""}`, waitText(event));
  const rows = [...missingHints("Events", answer), ...answer.events.map(event => notedRow(event, context, note(event)))];
  return rows.length ? rows : [hint(`${group} has acknowledged or parked all events.`)];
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
  return notedRow(event, context, element("div", "reason bad", element("span", "quiet", state), named(event.reason)));
}

function notedRow(event, context, note) {
  if (event.stream) return eventRow(event, {context}, note);
  const place = `partition ${event.partition}, position ${number(event.position)}`;
  return element("div", "deleted", element("i", "quiet", `deleted or expired: ${place}`), note);
}
