// The list of the events that hold a consumer group back. It may include deleted ones, which have no `stream`.

import {element, hint, keyed, named} from "./elements.js";
import {eventRow} from "./event.js";
import {counted, duration, number} from "./formats.js";
import {get, missingHints} from "./requests.js";

export const waitText = event => [
  event.stream && `${duration(event.age_seconds)} old`,
  event.attempts && counted(event.attempts, "failed attempt"),
  event.retry_in_seconds && `retry in ${duration(Math.ceil(event.retry_in_seconds))}`].filter(Boolean).join(", ");

export const readGroup = async ({query}, signal) =>
  ({pages: await Promise.all(["unsettled", "parked"].map(path => get(path, query, signal)))});

export const groupRows = pane => [
  element("h3", "", "Oldest unsettled event of each partition"), ...unsettledRows(pane, pane.data.pages[0]),
  element("h3", "", "Parked events"), ...parkedRows(pane, pane.data.pages[1])];

function unsettledRows(pane, answer) {
  const note = event => element("div", `wait quiet ${event.attempts ? "bad" : ""}`, waitText(event));
  const rows = [...missingHints("Events", [answer]), ...answer.events.map(event => notedRow(pane, event, note(event)))];
  return rows.length ? rows : [hint(`${pane.query.group} has acknowledged or parked all events.`)];
}

function parkedRows(pane, answer) {
  const {context, group} = pane.query;
  const rows = [...missingHints("Events", [answer]), ...answer.events.map(event => parkedRow(pane, event))];
  const advice = (text, verb) =>
    keyed(verb, element("p", "hint", text, element("code", "", `rewind --context ${context} group ${verb} ${group}`)));
  if (answer.more) rows.push(advice(`These are the first ${answer.events.length}. To list more:`, "parked"));
  if (answer.events.length) rows.push(advice("To deliver the parked events again:", "replay"));
  return rows.length ? rows : [hint(`${group} has no parked events.`)];
}

function parkedRow(pane, event) {
  const state = `${counted(event.attempts, "attempt")}${event.replaying ? ", being replayed" : ""}: `;
  return notedRow(pane, event, element("div", "reason bad", element("span", "quiet", state), named(event.reason)));
}

function notedRow(pane, event, note) {
  if (event.stream) return eventRow(pane, event, note);
  const place = `partition ${event.partition}, position ${number(event.position)}`;
  return keyed(place, element("div", "deleted", element("i", "quiet", `deleted or expired: ${place}`), note));
}
