// Views of an event's data, which can be JSON, other text, or bytes.

import {element, link} from "./elements.js";
import {bytes, hex, visible} from "./formats.js";

const INDENTED_MAX = 50_000; // characters of JSON; more would create more elements than a phone lays out quickly
const PREVIEW_MAX = 160, DEPTH_MAX = 20, HEX_BYTES_MAX = 4096, HEX_LINE_BYTES = 16;
const JSON_TOKEN = /"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:]+/g;

const isText = event => event.text != null && !event.text.includes("\0");
const hexOf = data => Array.from(data, byte => hex(byte, 2)).join(" ");
const dataOf = event => event.text != null ? new TextEncoder().encode(event.text)
  : Uint8Array.from(atob(event.base64), character => character.charCodeAt(0));
export const preview = event => isText(event) ? previewParts(event.text) : [hexOf(dataOf(event).subarray(0, PREVIEW_MAX))];
const previewParts = text => text.slice(0, PREVIEW_MAX).split(/("(?:[^"\\]|\\.)*"?)/)
  .map((part, index) => index % 2 ? element("span", "quoted", visible(part)) : visible(part));
export const dataView = event => isText(event) ? textView(event.text) : hexView(dataOf(event));

function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

// JSON is indented token by token, because parsing and serializing it would round large numbers and reorder keys.
export function textView(text) {
  if (text.length > INDENTED_MAX || !isJson(text)) return element("pre", "", visible(text));
  const view = element("pre", ""), tokens = text.match(JSON_TOKEN);
  const line = depth => "\n" + "  ".repeat(Math.min(depth, DEPTH_MAX));
  let depth = 0;
  tokens.forEach((token, index) => {
    if (token === "{" || token === "[") view.append(token + line(++depth));
    else if (token === "}" || token === "]") view.append(line(--depth) + token);
    else if (token === ",") view.append(token + line(depth));
    else if (token[0] === '"') view.append(element("span", tokens[index + 1] === ":" ? "key" : "string", visible(token)));
    else view.append(token === ":" ? ": " : token);
  });
  return view;
}

function hexView(data) {
  const lines = [];
  for (let at = 0; at < Math.min(data.length, HEX_BYTES_MAX); at += HEX_LINE_BYTES) {
    const line = data.subarray(at, at + HEX_LINE_BYTES), letters = String.fromCharCode(...line).replace(/[^ -~]/g, ".");
    lines.push(`${hex(at, 4)}  ${hexOf(line).padEnd(3 * HEX_LINE_BYTES)} ${letters}`);
  }
  if (data.length > HEX_BYTES_MAX) lines.push(`and ${bytes(data.length - HEX_BYTES_MAX)} more`);
  return element("pre", "hex", lines.join("\n"));
}

export function save(event) {
  const address = URL.createObjectURL(new Blob([dataOf(event)], {type: "application/octet-stream"}));
  Object.assign(link(address, ""), {download: `${event.id}.bin`}).click();
  URL.revokeObjectURL(address);
}
