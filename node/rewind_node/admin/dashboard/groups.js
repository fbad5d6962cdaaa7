// Consumer groups: their table in the cluster view, and the list of the events that hold one back.

const OLDEST_GROUPS_MAX = 20; // each takes a lookup in every partition, so the others show theirs only on their own page
const oldestPane = new Pane("consumers", {load: loadOldest, draw: drawGroups, newState: () => ({refused: new Set()})});

const groupAddress = ({context, group}) => addressOf({context, group});
const unreported = status => leaderless(status).filter(Boolean); // a data partition's leader reports its groups

// Returns the oldest unsettled event of the groups that lag most, by their address.
async function loadOldest({state: {refused}}, signal) {
  const events = new Map();
  const lagging = statusPane.data.groups.filter(({lag, context}) => lag && !refused.has(context));
  for (const {context, group} of lagging.sort((a, b) => b.lag - a.lag).slice(0, OLDEST_GROUPS_MAX)) {
    try {
      const answer = await get("unsettled", {context, group}, signal);
      if (!answer.missing_partitions.length) events.set(groupAddress({context, group}), answer.events[0]);
    } catch (failure) {
      if (failure.status === 403) refused.add(context);
      else if (failure.status !== 404) throw failure;
    }
  }
  return events;
}

function drawGroups() {
  const status = statusPane.data;
  if (!status || view() !== "cluster") return;
  const missing = unreported(status), text = `Groups may be missing or lag more. Partitions without a leader: ${missing.join(", ")}.`;
  find("consumers").hidden = !status.groups.length && !missing.length;
  fill(find("unreported"), missing.length ? [element("p", "", text)] : []);
  fill(find("groups"), status.groups.map(group => groupRow(group, !missing.length)));
}

function groupRow(group, isWhole) {
  const figure = value => atLeast(number(value), isWhole), address = groupAddress(group);
  return keyed(address, element("tr", "",
    cell("", "name", named(group.group)),
    cell("context", "left name", link(addressOf({context: group.context}), "", group.context)),
    cell("members", group.members ? "" : "bad", figure(group.members)),
    cell("idle partitions", group.idle ? "bad" : "", `${figure(group.idle)} of ${figure(group.partitions)}`),
    cell("lag", "", figure(group.lag)),
    cell("parked", group.parked ? "bad" : "", group.parked ? link(address, "underlined", figure(group.parked)) : figure(0)),
    cell("oldest unsettled", "left name", oldestLink(group))));
}

function oldestLink(group) {
  const address = groupAddress(group), event = oldestPane.data?.get(address);
  if (!group.lag) return UNKNOWN;
  if (!event?.stream) return element("span", "", link(address, "underlined quiet", event ? "deleted or expired" : "show"));
  return element("span", "", link(address, "underlined", named(event.stream)), element("span", "quiet", ` ${waitText(event)}`));
}

const waitText = event => [
  event.stream && `${duration(event.age_seconds)} old`,
  event.attempts && counted(event.attempts, "failed attempt"),
  event.retry_in_seconds && `retry in ${duration(Math.ceil(event.retry_in_seconds))}`].filter(Boolean).join(", ");

const readGroup = ({context, group}, signal) =>
  Promise.all(["unsettled", "parked"].map(path => get(path, {context, group}, signal)));

const groupRows = ([unsettled, parked], query) => [
  element("h3", "", "Oldest unsettled event of each partition"), ...unsettledRows(unsettled, query),
  element("h3", "", "Parked events"), ...parkedRows(parked, query)];

function unsettledRows(answer, {context, group}) {
  const note = event => element("div", `wait quiet ${event.attempts ? "bad" : ""}`, waitText(event));
  const rows = [...missingHints("Events", [answer]), ...answer.events.map(event => notedRow(event, context, note(event)))];
  return rows.length ? rows : [hint(`${group} has acknowledged or parked all events.`)];
}

function parkedRows(answer, {context, group}) {
  const rows = [...missingHints("Events", [answer]), ...answer.events.map(event => parkedRow(event, context))];
  const advice = (text, verb) =>
    keyed(verb, element("p", "hint", text, element("code", "", `rewind --context ${context} group ${verb} ${group}`)));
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
  return keyed(place, element("div", "deleted", element("i", "quiet", `deleted or expired: ${place}`), note));
}
