// The table of contexts, with their usage, positions and retention.
//
// "positions" is the sum of the newest position in each partition. It is no count of events, because deleted and
// expired events keep their positions. An incomplete figure is marked with ≥, and the reason stands above it.

const NEARLY_FULL = 0.9; // of the limit on stored bytes, as in the status
const wholeRow = (...children) => element("tr", "", Object.assign(element("td", "wide", ...children), {colSpan: 10}));

async function contextRows(query) {
  const answer = await read("positions", query);
  const further = (text, next, ...before) => wholeRow(...before, button(text, "more", async ({target}) => {
    target.disabled = true;
    target.closest("tr").replaceWith(...await contextRows(next));
  }));
  if (answer.error) return [further("Try again", query, hint(answer.error, "bad"))];
  const hints = [...missingHints("Figures", answer), ...usageHints(answer)];
  const rows = [...hints.map(each => wholeRow(each)), ...answer.contexts.map(contextRow)];
  return answer.more ? [...rows, further("More contexts", {after: answer.contexts.at(-1).context})] : rows;
}

function usageHints({contexts, missing_nodes}) {
  const partitions = key => [...new Set(contexts.flatMap(({usage}) => usage?.[key] ?? []))].sort((a, b) => a - b);
  return [
    ["Nodes out of reach, or of an older version", missing_nodes],
    ["Partitions whose leader has not answered", partitions("missing_partitions")],
    ["Partitions whose older events are still being counted", partitions("uncounted_partitions")],
  ].filter(([, which]) => which.length).map(([why, which]) => hint(`Usage is incomplete. ${why}: ${which.join(", ")}.`, "bad"));
}

function usageCells(usage) {
  if (!usage) return ["stored", "appended", "read", "refused"].map(column => cell(column, "", null));
  const [stored, counter] = [usage.bytes_complete, usage.counters_complete].map(isWhole => text => isWhole ? text : `≥ ${text}`);
  const below = text => text ? element("div", "quiet", text) : "";
  const share = usage.max_bytes && usage.bytes / usage.max_bytes;
  return [
    cell("stored", share > NEARLY_FULL ? "bad" : "", stored(bytes(usage.bytes)),
      below(usage.max_bytes && stored(`${Math.floor(100 * share)} % of ${bytes(usage.max_bytes)}`))),
    cell("appended", "", counter(bytes(usage.appended_bytes)), below(counter(counted(usage.appends, "append"))),
      below(usage.rate && `limit ${bytes(usage.rate)}/s`)),
    cell("read", "", counter(bytes(usage.read_bytes)), below(counter(counted(usage.reads, "read")))),
    cell("refused", "", counter(number(sum(Object.values(usage.refusals))))),
  ];
}

function contextRow({context, partition, usage, positions, expired, last_append, max_age_seconds: age, max_events: events}) {
  const [size, unit] = TIME_UNITS.find(([size]) => age % size === 0) ?? [1, "s"]; // a limit is never rounded
  const limits = [age && `${number(age / size)} ${unit}`, events && `${counted(events, "event")} per partition`];
  return element("tr", "",
    cell("", "wide", link(addressOf({context}), "underlined", named(context))),
    cell("kind", "left", partition ? `ordered, in partition ${partition}` : "partitioned"),
    ...usageCells(usage),
    cell("positions", "", number(positions)),
    cell("expired", "", number(expired)),
    cell("last append", "", last_append && localTime(last_append)),
    cell("retention", "left", limits.filter(Boolean).join(", ") || "forever"));
}
