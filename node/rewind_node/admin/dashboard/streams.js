// The list of streams. While it is in use, its rows stay where they are.

import {addressOf, here} from "./address.js";
import {element, fill, find, hint, isInUse, keyed, link, named} from "./elements.js";
import {atLeast, counted, number} from "./formats.js";
import {Pane} from "./panes.js";
import {get, missingHints} from "./requests.js";
import {drawUnlock} from "./unlock.js";

export const streamsPane = new Pane("streams", {load: loadStreams, draw: drawStreams});

async function loadStreams(pane, signal, reused) {
  const {query} = pane, readAfter = page => get("streams", {...query, after: page?.next}, signal);
  return pane.readPages(reused ?? [await readAfter(null)], readAfter);
}

export function drawStreams(pane) {
  const {context, prefix, stream, group, correlation, type, tag, until} = here();
  find("back").href = addressOf({context, prefix});
  find("latest").href = addressOf({context, prefix, latest: 1}); // a narrow window shows them only on request
  find("latest").setAttribute("aria-current", !(stream || group || correlation || type || tag || until));
  fill(find("streams"), [...pane.notices(), ...pane.data ? streamRows(pane.data, pane.query, !correlation && stream) : []]);
  drawUnlock();
}

// Returns the streams without the new ones that would move a row which is shown, and the count of those as text. A row
// that they have pushed off the last page stays, without its version.
function heldStreams(streams, {more, next}) {
  const shown = new Set(Array.from(find("streams").querySelectorAll("a"), row => row.dataset.key));
  const pushedOff = [...shown.difference(new Set(streams.map(({stream}) => stream)))].filter(stream => more && stream > next);
  const all = [...streams, ...pushedOff.map(stream => ({stream}))], last = all.findLastIndex(({stream}) => shown.has(stream));
  const held = all.filter(({stream}, index) => index > last || shown.has(stream));
  return [held, held.length < all.length && atLeast(counted(all.length - held.length, "new stream"), !pushedOff.length)];
}

function streamRows(pages, {context, prefix}, current) {
  const all = pages.flatMap(page => page.streams);
  const [streams, waiting] = isInUse(find("streams")) ? heldStreams(all, pages.at(-1)) : [all];
  const rows = streams.map(({stream, version}) => {
    const row = link(addressOf({context, prefix, stream}), "ends", named(stream), element("span", "quiet", number(version)));
    row.setAttribute("aria-current", stream === current);
    return keyed(stream, row);
  });
  rows.unshift(...missingHints("Streams", pages));
  if (waiting) rows.push(hint(`${waiting} will appear.`));
  if (pages.at(-1).more) {
    if (!pages.at(-1).streams.length) rows.push(hint("Only deleted or expired streams were found so far."));
    rows.push(streamsPane.moreButton("More streams", pages));
  }
  return rows.length ? rows : [hint(prefix ? `No stream begins with “${prefix}”.` : `${context} has no streams.`)];
}
