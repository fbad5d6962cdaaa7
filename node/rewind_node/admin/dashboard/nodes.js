// The cards of the nodes.

const TIGHT = 0.85; // the used share of a node's disk space above which the bar warns

const nodeName = node => visible(node.former ? `former ${node.name}` : node.name);
const isAway = node => node.state === "down" || node.state === "unresponsive";

// A node that serves HTTP only on loopback has an address that means another machine to a remote browser. Through a
// tunnel it can even be this page's own address.
function isReached(node, nodes) {
  const address = node.http_address ?? "", isLocal = host => /^(127\.|\[::1\]|localhost$)/.test(host);
  return /^[\w.:\[\]-]+$/.test(address) && (isLocal(location.hostname) || !isLocal(address))
    && nodes.filter(other => other.http_address === address).length === 1;
}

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

function nodeCard(node, status) {
  const state = node.state === "up" && node.reasons?.length ? "unready" : node.state;
  const name = element("a", "", element("span", `dot ${state}`), nodeName(node));
  if (isReached(node, status.nodes)) name.href = `${document.documentElement.dataset.scheme}://${node.http_address}/`;
  else name.title = `serves HTTP at ${node.http_address}, on its own machine: see http-listen`;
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
