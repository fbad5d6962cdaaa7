// Event handlers and startup.

const TYPING_MS = 250; // the pause in typing after which a search starts
let typing;

const view = () => location.hash.match(/^#(events|contexts)/)?.[1] ?? "cluster";

function showView() {
  const browses = view() !== "cluster";
  find("cluster").hidden = browses;
  find("browser").hidden = !browses;
  for (const name of ["cluster", "events", "contexts"]) find(`to-${name}`).setAttribute("aria-current", name === view());
  clearTimeout(typing);
  if (view() !== "events") shown = {};
  if (browses) showBrowser();
}

// The address has the time in UTC, so that a link means the same everywhere. All of the chosen second is included.
function findEvents() {
  const {context, prefix} = here(), [type, tag, time] = ["type", "tag", "until"].map(id => find(id).value);
  const until = time && new Date(time).toISOString().replace(".000", ".999999");
  go({context, prefix, latest: 1, type, tag, until}, "events");
}

function searchAfter(delayMs) {
  clearTimeout(typing);
  typing = setTimeout(() => go({...here(), prefix: find("prefix").value}, "streams", "replaceState"), delayMs);
}

find("plot").onpointermove = find("plot").onpointerleave = point;
find("context").onchange = () => go({context: find("context").value}, "streams");
find("prefix").oninput = () => searchAfter(TYPING_MS);
find("search").onsubmit = () => searchAfter(0);
find("filter").onsubmit = findEvents;
find("jump").onsubmit = () => go({...here(), version: find("version").value, time: ""}, "events");
find("newest").onclick = () => go({...here(), version: "", time: "", until: ""}, "events");
find("follow").onchange = () => find("follow").checked && go({...here(), version: "", time: "", until: ""}, "events", "replaceState");
find("unlock").onsubmit = () => {
  token = find("token").value.trim();
  find("unlock").reset();
  oldest.refused.clear();
  shown = {};
  showBrowser();
};
addEventListener("submit", event => event.preventDefault());
addEventListener("hashchange", showView);

showView();
watchCluster();
follow();
