// The cluster: what needs attention, what is under way, nodes, consumer groups and partitions.

const INTERVAL_MS = 2000, STATUS_PATIENCE_MS = 5000;
const TIGHT = 0.85; // of a node's room, used
const seen = {status: null, throughput: null, pointer: null};

// A node that serves HTTP on its own machine alone names an address that is another one for everybody else. Through a
// tunnel it may even be this page's.
function isReached(node, nodes) {
  const address = node.http_address ?? "", isLocal = host => /^(127\.|\[::1\]|localhost$)/.test(host);
  return /^[\w.:\[\]-]+$/.test(address) && (isLocal(location.hostname) || !isLocal(address))
    && nodes.filter(other => other.http_address === address).length === 1;
}

// As `rewind node list` has it: whether the node is up, what is intended for it, and what it is busy with.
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

function nodeCard(node, nodes) {
  const name = element("a", "", element("span", `dot ${node.state}`), node.name);
  if (isReached(node, nodes)) name.href = `${document.documentElement.dataset.scheme}://${node.http_address}/`;
  else name.title = `serves HTTP at ${node.http_address}, on its own machine: see http-listen`;
  return element("div", `card node ${node.state}`,
    element("div", "ends", name, element("span", node.state === "down" ? "quiet bad" : "quiet", stateText(node))),
    element("p", "", `leads ${node.leads}, holds ${counted(node.replicas, "partition")}`),
    element("p", "quiet", node.address),
    element("p", "quiet", [node.version && `v${node.version}`, node.pid && `pid ${node.pid}`].filter(Boolean).join(" · ")),
    ...disk(node));
}

function cell(column, className, ...children) {
  const made = element("td", className, ...children);
  made.dataset.column = column;
  return made;
}

function groupRow(group) {
  return element("tr", "",
    cell("", "wide", group.group),
    cell("context", "left wide", link(addressOf({context: group.context}), "", group.context)),
    cell("lag", "", number(group.lag)),
    cell("parked", group.parked ? "bad" : "", number(group.parked)));
}

function replicaCell(partition, node) {
  const replica = partition.replicas.find(candidate => candidate.node === node.name), made = cell(node.name, "left");
  if (!replica) return made;
  const role = node.state === "down" ? "down" : replica.role;
  const behind = partition.commit != null && replica.match != null ? partition.commit - replica.match : 0;
  made.append(element("span", `role ${role}`, role));
  if (behind > 0 && role !== "down") made.append(element("span", "behind", `${number(behind)} behind`));
  return made;
}

function entryRate(partition, status) {
  const old = seen.status?.partitions[partition.partition]?.commit;
  if (old == null || partition.commit == null || status.error) return null;
  return Math.max(0, Math.round((partition.commit - old) * 1000 / (status.at - seen.status.at)));
}

function partitionRow(partition, status) {
  const name = cell("partition", partition.leader == null ? "bad" : "", partition.partition || "0 · control");
  if (partition.work) name.append(element("div", "quiet wide", partition.work));
  return element("tr", "", name,
    cell("size", "", bytes(partition.bytes)),
    cell("term", "", number(partition.term)),
    cell("committed", "", number(partition.commit)),
    cell("entries/s", "", number(entryRate(partition, status))),
    ...status.nodes.map(node => replicaCell(partition, node)));
}

function health({error, partitions, attention, work}) {
  if (error) return ["down", "No news from this node"];
  if (!partitions.length) return ["down", "Not founded yet"];
  const leaderless = partitions.filter(partition => partition.leader == null).length;
  if (leaderless) return ["down", `${counted(leaderless, "partition")} without a leader`];
  if (attention.length) return ["attention", "Serving, and needs attention"];
  return ["up", work.length ? "Serving, with work under way" : "All is well"];
}

function showFigures() {
  if (!seen.status || !seen.throughput) return;
  const {nodes, partitions, groups} = seen.status, up = nodes.filter(node => node.state !== "down").length;
  fill("figures", [
    drawChart(seen.throughput, seen.pointer),
    fact("nodes up", `${up} of ${nodes.length}`, up < nodes.length ? "bad" : ""),
    fact("data, one copy", bytes(sum(partitions.map(partition => partition.bytes)))),
    fact("lag of all groups", groups.length ? number(sum(groups.map(group => group.lag))) : UNKNOWN)]);
}

function showStatus(status) {
  for (const id of ["attention", "work", "security"]) fill(id, status[id].map(line => element("p", "", visible(line))));
  fill("nodes", status.nodes.map(node => nodeCard(node, status.nodes)));
  find("consumers").hidden = !status.groups.length;
  fill("groups", status.groups.map(groupRow));
  fill("columns", [element("tr", "",
    ...["partition", "size", "term", "committed", "entries/s"].map(text => element("th", "", text)),
    ...status.nodes.map(node => element("th", "left", node.name)))]);
  fill("partitions", status.partitions.map(partition => partitionRow(partition, status)));
  fill("source", [element("p", "", `Cluster ${status.cluster_id ?? UNKNOWN}, as ${status.node} sees it`)]);
  seen.status = status;
}

async function watchCluster() {
  const [status, throughput] = await Promise.all(["status", "throughput"].map(path => get(path, STATUS_PATIENCE_MS)));
  if (status.status !== 401) setTimeout(watchCluster, INTERVAL_MS); // else the browser would ask for a token each time
  if (status.nodes) showStatus({...status, at: performance.now() - status.age_ms});
  if (!throughput.error) seen.throughput = throughput;
  showFigures();
  const [state, words] = health(status), old = seen.status ? " What you see is the last that it said." : "";
  fill("health", [element("span", `dot ${state}`), element("span", "", words)]);
  fill("silence", status.error ? [element("p", "", `${status.error}.${old}`)] : []);
  find("cluster").classList.toggle("stale", Boolean(status.error));
  document.title = state === "up" ? "Rewind" : `${words} · Rewind`;
}

function point(event) {
  const {left, width} = find("plot").getBoundingClientRect();
  seen.pointer = event.type === "pointerleave" ? null : (event.clientX - left) / width;
  showFigures();
}
