// The cards of the nodes.

import {element, keyed, named} from "./elements.js";
import {UNKNOWN, bytes, counted, duration, milliseconds, number, visible} from "./formats.js";

const TIGHT = 0.85; // the used share of a node's disk space above which the bar warns

export const nodeName = node => visible(node.former ? `former ${node.name}` : node.name);
export const isAway = node => node.state === "down" || node.state === "unresponsive";

const isLocal = url => /^(127\.|\[::1\]$|localhost$)/.test(url.hostname);
const urlOf = node => /^[\w.:\[\]-]+$/.test(node?.http_address ?? "")
  ? URL.parse(`${document.documentElement.dataset.scheme}://${node.http_address}/`) : null;

// Returns whether the browser has reached this page's node directly. Through a proxy or a tunnel, the nodes' own
// addresses lead past it.
function isDirect({node: name, nodes}) {
  const own = urlOf(nodes.find(node => node.name === name && !node.former));
  return ["protocol", "port", "pathname"].every(part => own?.[part] === location[part]) && isLocal(own) === isLocal(location);
}

// A node that serves HTTP only on loopback has an address that means another machine to a remote browser.
const isReached = (node, status) => isDirect(status) && urlOf(node) && (isLocal(location) || !isLocal(urlOf(node)))
  && status.nodes.filter(other => other.http_address === node.http_address).length === 1;

// As in `rewind node list`: whether the node is up, its administrative state, and its work in progress.
function stateText(node) {
  const leaves = node.duty === "leaving", isSpecial = node.duty && node.duty !== "active";
  const duty = leaves && node.work ? `leaving: ${node.work}` : node.duty;
  return [node.state !== "up" || !leaves ? node.state : "", isSpecial ? duty : "", leaves ? "" : node.work]
    .filter(Boolean).join(", ");
}

function disk(node) {
  if (node.room == null) return [];
  const held = node.bytes ?? 0, share = node.room ? held / (held + node.room) : 1;
  const used = element("div", share > TIGHT ? "tight" : "");
  used.style.width = `${Math.round(100 * share)}%`;
  const texts = [bytes(node.bytes), `${bytes(node.room)} free`].map(text => element("span", "", text));
  return [element("div", "disk", used), element("p", "ends", ...texts)];
}

const pair = (name, value, className = "") =>
  element("p", "ends", element("span", "quiet", name), element("span", className, value));

// A node's activity in the last minute.
function activity({activity}) {
  if (!activity) return [];
  const refusals = Object.entries(activity.refusals).map(([reason, count]) => `${number(count)} ${reason}`);
  const isShedding = ["overloaded", "storage_full"].some(reason => reason in activity.refusals);
  const commits = activity.commit_ms == null ? UNKNOWN
    : `${milliseconds(activity.commit_ms)}, p99 < ${milliseconds(activity.commit_p99_ms)}`;
  return [
    pair("commit", commits),
    pair("refused", visible(refusals.join(", ")) || "nothing", isShedding ? "bad" : ""),
    pair("clients", number(activity.clients)),
    pair("CPU, memory", `${number(Math.round(activity.cpu_percent))} %, ${bytes(activity.memory_bytes)}`)];
}

function keys({fingerprint, secret, certificate_expires_s: expires} = {}) {
  const left = expires - Date.now() / 1000;
  const until = left > 0 ? `expires in ${duration(left)}` : `expired ${duration(-left)} ago`;
  return [
    ...fingerprint ? [pair("key", secret ? `${fingerprint} (${secret})` : fingerprint)] : [],
    ...expires ? [pair("certificate", until, left > 0 ? "" : "bad")] : []]; // the node decides when to warn
}

export function nodeCard(node, status) {
  const state = node.state === "up" && node.reasons?.length ? "unready" : node.state;
  const name = element("a", "", element("span", `dot ${state}`), nodeName(node));
  if (isReached(node, status)) name.href = urlOf(node);
  else name.title = `serves HTTP at ${node.http_address}, which this browser may not reach: see http-listen`;
  const words = `${stateText(node)}${state === "unready" ? ", not ready" : ""} · ${duration(node.state_s)}`;
  const labels = Object.entries(node.labels).map(([label, value]) => element("span", "role", named(`${label} ${value}`)));
  return keyed(node.id, element("div", `card node ${node.state}`,
    element("div", "ends", name, element("span", isAway(node) ? "quiet bad" : "quiet", words)),
    ...labels.length ? [element("p", "labels", ...labels)] : [],
    element("p", "", `leads ${node.leads}, holds ${counted(node.replicas, "partition")}`),
    element("p", "quiet", [node.address, node.version && `v${node.version}`, node.pid && `pid ${node.pid}`]
      .filter(Boolean).join(" · ")),
    ...disk(node),
    element("div", "pairs", ...activity(node), ...keys(status.keys.nodes[node.id]))));
}
