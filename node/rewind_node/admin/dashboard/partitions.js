// The table of partitions. It has a column for each node if that fits, and otherwise lists each partition's replicas.

import {cell, element, fill, find, named} from "./elements.js";
import {bytes, number, visible} from "./formats.js";
import {isAway, nodeName} from "./nodes.js";

const DELETION_STAGES = {
  compaction: "compaction", defrag: "defragmentation", failed: "a defragmentation that fails", move: "a move",
  "no-space": "disk space", down: "a node that is down",
};
let tooNarrow = ""; // the width and the nodes for which the columns did not fit

export const leaderless = ({partitions}) => partitions.filter(each => each.leader == null).map(each => each.partition);
const zoneOf = (node, tag) => node.labels.zone == null ? [] : [element(tag, "quiet zone", named(node.labels.zone))];
const columnHead = node => element("th", "left", nodeName(node), ...zoneOf(node, "div"));

function replicaCells(partition, nodes, hasColumns) {
  const replicas = new Map(partition.replicas.map(replica => [replica.node_id, replica]));
  const tags = node => replicas.has(node.id) ? replicaTags(partition, replicas.get(node.id), node) : [];
  if (hasColumns) return nodes.map(node => cell(nodeName(node), "left", ...tags(node)));
  const zone = node => node.labels.zone ?? "";
  const holders = nodes.filter(node => replicas.has(node.id)).sort((one, other) => zone(one).localeCompare(zone(other)));
  const listed = holders.map(node => element("div", "", element("span", "", nodeName(node), ...zoneOf(node, "span")), ...tags(node)));
  return [cell("", "left listed", element("div", "", ...listed))];
}

function replicaTags(partition, replica, node) {
  const role = isAway(node) ? "down" : replica.role;
  const behind = partition.commit != null && replica.match != null ? partition.commit - replica.match : 0;
  const made = [element("span", `role ${role}`, role)];
  const lag = behind > 0 ? `${number(behind)} behind` : partition.in_sync || replica.in_sync ? "" : "not in sync";
  if (lag && role !== "down") made.push(element("span", replica.in_sync ? "behind quiet" : "behind", lag));
  return made;
}

// The bar is relative to the busiest partition, so that a hot one stands out.
function rateCell({events_per_second: rate}, {partitions}) {
  const made = cell("events/s", "rate", number(rate >= 10 ? Math.round(rate) : rate));
  const highest = Math.max(1, ...partitions.map(each => each.events_per_second ?? 0));
  made.style.backgroundSize = `${100 * (rate ?? 0) / highest}% 3px`;
  made.title = "appended in the last minute";
  return made;
}

function partitionRow(partition, status, hasColumns) {
  const name = cell("partition", partition.leader == null ? "bad" : "", partition.partition || "0 · control");
  if (partition.work) name.append(element("div", "quiet wide", partition.work));
  for (const {stage, nodes} of status.deletions.waiting.filter(row => row.partition === partition.partition)) {
    const where = nodes.length ? ` (${visible(nodes.join(", "))})` : "";
    name.append(element("div", "quiet wide", `deleted data waits for ${DELETION_STAGES[stage] ?? stage}${where}`));
  }
  return element("tr", "", name,
    cell("size", "", bytes(partition.bytes)),
    cell("term", "", number(partition.term)),
    cell("log entries", "", number(partition.commit)),
    rateCell(partition, status),
    ...replicaCells(partition, status.nodes, hasColumns));
}

export function drawPartitions(status) {
  const card = find("partitions").closest(".scroll"), layout = `${card.clientWidth} ${status.nodes.map(nodeName)}`;
  const hasColumns = layout !== tooNarrow;
  fill(find("columns"), [element("tr", "",
    ...["partition", "size", "term", "log entries", "events/s"].map(text => element("th", "", text)),
    ...hasColumns ? status.nodes.map(columnHead) : [element("th", "left", "replicas")])]);
  fill(find("partitions"), status.partitions.map(partition => partitionRow(partition, status, hasColumns)));
  if (hasColumns && card.scrollWidth > card.clientWidth) {
    tooNarrow = layout;
    drawPartitions(status);
  }
}
