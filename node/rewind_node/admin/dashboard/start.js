// The forms, the other event handlers, and the start.

import {addressOf, here, view} from "./address.js";
import {point, statusPane} from "./cluster.js";
import {find} from "./elements.js";
import {eventsPane, isHeld} from "./events.js";
import {menuPane} from "./menu.js";
import {TYPING_MS, arrive, go, searchAfter, showView} from "./navigation.js";
import {TICK_MS, panes, tick} from "./panes.js";
import {isRefusal, setToken} from "./requests.js";
import {drawStreams, streamsPane} from "./streams.js";

// The address has the time in UTC, so that a link means the same everywhere. All of the chosen second is included.
function findEvents() {
  const given = here(), time = find("until").value;
  // Spaces around typed text are a slip. A name that has them is found by its link in an event.
  const [type, tag] = ["type", "tag"].map(id => find(id).value === given[id] ? given[id] : find(id).value.trim());
  const until = time && new Date(time).toISOString().replace(".000", ".999999");
  go(addressOf({context: given.context, prefix: given.prefix, latest: 1, type, tag, until}));
}

const goToNewest = () => go(addressOf({...here(), version: "", time: "", until: ""}));

// The page follows its own links, because the browser would ignore one to the present address.
function followLink(event) {
  const address = event.target.closest("a[href^='#']")?.getAttribute("href");
  if (!address || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  event.preventDefault();
  go(address);
}

find("plot").onpointermove = find("plot").onpointerleave = point;
find("events").onpointerleave = () => eventsPane.data?.newer && !isHeld(eventsPane) && eventsPane.expire();
find("streams").onpointerleave = () => drawStreams(streamsPane);
find("context").onchange = () => go(addressOf({context: find("context").value}));
find("prefix").oninput = () => searchAfter(TYPING_MS);
find("search").onsubmit = () => searchAfter(0);
find("skip").onclick = () => (find("events").querySelector("summary") ?? find("stream")).focus();
find("filter").onsubmit = findEvents;
find("jump").onsubmit = () => go(addressOf({...here(), version: find("version").value, time: ""}));
find("newest").onclick = goToNewest;
find("follow").onchange = () => find("follow").checked && goToNewest();
find("unlock").onsubmit = () => {
  setToken(find("token").value.trim());
  find("unlock").reset();
  find(`to-${view()}`).focus(); // the form is about to go, and takes the focus back if the token is refused
  menuPane.show(null); // all that the last token has read goes
  arrive();
};
addEventListener("submit", event => event.preventDefault());
addEventListener("click", followLink);
addEventListener("popstate", arrive);
addEventListener("resize", showView);
document.addEventListener("visibilitychange", () => {
  for (const pane of panes) if (!isRefusal(pane.error)) pane.expire();
  showView();
});

history.scrollRestoration = "manual"; // the rows come only after Back has ended
statusPane.show({});
arrive();
setInterval(tick, TICK_MS);
