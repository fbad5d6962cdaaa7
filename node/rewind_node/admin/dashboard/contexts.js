// The table of contexts, with their positions and retention.

const wholeRow = (...children) => element("tr", "", Object.assign(element("td", "wide", ...children), {colSpan: 6}));

async function contextRows(query) {
  const answer = await read("positions", query);
  const further = (text, next, ...before) => wholeRow(...before, button(text, "more", async ({target}) => {
    target.disabled = true;
    target.closest("tr").replaceWith(...await contextRows(next));
  }));
  if (answer.error) return [further("Try again", query, hint(answer.error, "bad"))];
  const rows = [...missingHints("Figures", answer).map(each => wholeRow(each)), ...answer.contexts.map(contextRow)];
  return answer.more ? [...rows, further("More contexts", {after: answer.contexts.at(-1).context})] : rows;
}

function contextRow({context, partition, positions, expired, last_append, max_age_seconds: age, max_events: events}) {
  const [size, unit] = TIME_UNITS.find(([size]) => age % size === 0) ?? [1, "s"]; // a limit is never rounded
  const limits = [age && `${number(age / size)} ${unit}`, events && `${counted(events, "event")} per partition`];
  return element("tr", "",
    cell("", "wide", link(addressOf({context}), "underlined", named(context))),
    cell("kind", "left", partition ? `ordered, in partition ${partition}` : "partitioned"),
    cell("positions", "", number(positions)),
    cell("expired", "", number(expired)),
    cell("last append", "", last_append && localTime(last_append)),
    cell("retention", "left", limits.filter(Boolean).join(", ") || "forever"));
}
