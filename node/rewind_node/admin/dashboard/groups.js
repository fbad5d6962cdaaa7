// The table of consumer groups in the cluster view.

import {addressOf} from "./address.js";
import {cell, element, fill, find, keyed, link, named} from "./elements.js";
import {UNKNOWN, atLeast, number} from "./formats.js";
import {waitText} from "./group.js";
import {Pane} from "./panes.js";
import {leaderless} from "./partitions.js";
import {get} from "./requests.js";

const OLDEST_GROUPS_MAX = 20; // each takes a lookup in every partition, so the others show theirs only on their own page
export const oldestPane = new Pane("consumers", {load: loadOldest, draw: drawGroups, newState: () => ({refused: new Set()})});
let status = null; // the cluster's, while its view is shown

const groupAddress = ({context, group}) => addressOf({context, group});
export const unreported = status => leaderless(status).filter(Boolean); // a data partition's leader reports its groups

// Returns the oldest unsettled event of the groups that lag most, by their address.
async function loadOldest({state: {refused}}, signal) {
  const events = new Map();
  const lagging = status.groups.filter(({lag, context}) => lag && !refused.has(context));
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

export function showGroups(shownStatus) {
  status = shownStatus;
  drawGroups();
}

function drawGroups() {
  if (!status) return;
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
