// The table of contexts, with their usage, positions and retention.
//
// "positions" is the sum of the newest position in each partition. It is no count of events, because deleted and
// expired events keep their positions. An incomplete figure is marked with ≥, and the reason stands above it.

import {addressOf} from "./address.js";
import {cell, element, fill, find, hint, keyed, link, named} from "./elements.js";
import {TIME_UNITS, atLeast, bytes, counted, localTime, number, sum} from "./formats.js";
import {Pane} from "./panes.js";
import {get, missingHints} from "./requests.js";

const NEARLY_FULL = 0.9; // of the limit on stored bytes, as in the status
export const contextsPane = new Pane("stored", {load: loadContexts, draw: drawContexts});

async function loadContexts(pane, signal, reused) {
  const readAfter = page => get("positions", {after: page?.contexts.at(-1).context}, signal);
  return pane.readPages(reused ?? [await readAfter(null)], readAfter);
}

function drawContexts(pane) {
  const pages = pane.data ?? [], contexts = pages.flatMap(page => page.contexts);
  fill(find("context-notices"), [...pane.notices(), ...missingHints("Figures", pages), ...usageHints(pages, contexts)]);
  fill(find("context-rows"), contexts.map(row => keyed(row.context, contextRow(row))));
  fill(find("more-contexts"), pages.at(-1)?.more ? [pane.moreButton("More contexts", pages)] : []);
}

function usageHints(pages, contexts) {
  const partitions = key => [...new Set(contexts.flatMap(({usage}) => usage?.[key] ?? []))].sort((a, b) => a - b);
  return [
    ["Nodes out of reach", [...new Set(pages.flatMap(page => page.missing_nodes))]],
    ["Partitions whose leader has not answered", partitions("missing_partitions")],
    ["Partitions whose older events are still being counted", partitions("uncounted_partitions")],
  ].filter(([, which]) => which.length).map(([why, which]) => hint(`Usage is incomplete. ${why}: ${which.join(", ")}.`, "bad"));
}

const below = text => text ? element("div", "quiet", text) : "";

function usageCells(usage) {
  if (!usage) return ["stored", "appended", "read", "refused"].map(column => cell(column, "", null));
  const [stored, counter] = [usage.bytes_complete, usage.counters_complete].map(isWhole => text => atLeast(text, isWhole));
  const share = usage.max_bytes && usage.bytes / usage.max_bytes;
  return [
    cell("stored", share > NEARLY_FULL ? "bad" : "", stored(bytes(usage.bytes)),
      below(usage.max_bytes && stored(`${Math.floor(100 * share)} % of ${bytes(usage.max_bytes)}`))),
    cell("appended", "", counter(bytes(usage.appended_bytes)), below(counter(counted(usage.appends, "append"))),
      below(usage.rate && `limit ${bytes(usage.rate)}/s per node`)),
    cell("read", "", counter(bytes(usage.read_bytes)), below(counter(counted(usage.reads, "read")))),
    cell("refused", "", counter(number(sum(Object.values(usage.refusals))))),
  ];
}

function contextRow({context, partition, usage, positions, expired, last_append, max_age_seconds: age, max_events: events}) {
  const [size, unit] = TIME_UNITS.find(([size]) => age % size === 0) ?? [1, "s"]; // a limit is never rounded
  const limits = [age && `${number(age / size)} ${unit}`, events && `${counted(events, "event")} per partition`];
  const [day, time] = last_append ? localTime(last_append).split(" ") : [];
  return element("tr", "",
    cell("", "name", link(addressOf({context}), "underlined", named(context))),
    cell("kind", "left", partition ? "ordered" : "partitioned", below(partition && `in partition ${partition}`)),
    ...usageCells(usage),
    cell("positions", "", number(positions)),
    cell("expired", "", number(expired)),
    cell("last append", "", day, below(time)),
    cell("retention", "left wide", limits.filter(Boolean).join(", ") || "forever"));
}
