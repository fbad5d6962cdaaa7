// Event handlers and startup.

const TYPING_MS = 250; // the pause in typing after which a search starts
let typing;

function showView() {
  const browses = location.hash.startsWith("#events");
  find("cluster").hidden = browses;
  find("browser").hidden = !browses;
  find("to-cluster").setAttribute("aria-current", !browses);
  find("to-events").setAttribute("aria-current", browses);
  clearTimeout(typing);
  if (browses) showBrowser();
  else shown = {};
}

function searchAfter(delayMs) {
  clearTimeout(typing);
  typing = setTimeout(() => go({...here(), prefix: find("prefix").value}, "streams", "replaceState"), delayMs);
}

find("plot").onpointermove = find("plot").onpointerleave = point;
find("context").onchange = () => go({context: find("context").value}, "streams");
find("prefix").oninput = () => searchAfter(TYPING_MS);
find("search").onsubmit = () => searchAfter(0);
find("jump").onsubmit = () => go({...here(), version: find("version").value, time: ""}, "events");
find("newest").onclick = () => go({...here(), version: "", time: ""}, "events");
find("follow").onchange = () => find("follow").checked && go({...here(), version: "", time: ""}, "events", "replaceState");
find("unlock").onsubmit = () => {
  token = find("token").value.trim();
  find("unlock").reset();
  shown = {};
  showBrowser();
};
addEventListener("submit", event => event.preventDefault());
addEventListener("hashchange", showView);

showView();
watchCluster();
follow();
