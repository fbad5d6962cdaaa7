// Helpers for both views. Everything from the node enters the page as text, never as markup.
"use strict";

const UNKNOWN = "–";
const BASE = location.origin + location.pathname.replace(/\/?$/, "/"); // a proxy may serve the page below a path
const CONTROL_CHARACTERS = /[\0-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]/g; // control and bidi characters

const find = id => document.getElementById(id);
const sum = values => values.reduce((all, value) => all + (value ?? 0), 0);
const number = value => value == null ? UNKNOWN : value.toLocaleString("en");
const counted = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
const hex = (value, digits) => value.toString(16).padStart(digits, "0");
const visible = text => text.replace(CONTROL_CHARACTERS, character => `\\u${hex(character.charCodeAt(0), 4)}`);
const named = text => element("bdi", "", visible(text));
const fact = (name, value, className) => element("div", "", element("dt", "", name), element("dd", className, value));

function bytes(count) {
  if (count == null) return UNKNOWN;
  const rounded = +count.toPrecision(3), power = Math.min(4, Math.floor(Math.log10(rounded || 1) / 3));
  return `${number(rounded / 1000 ** power)} ${["B", "kB", "MB", "GB", "TB"][power]}`;
}

function element(name, className, ...children) {
  const made = document.createElement(name);
  if (className) made.className = className;
  made.append(...children.map(child => child ?? UNKNOWN));
  return made;
}

const link = (href, className, ...children) => Object.assign(element("a", className, ...children), {href});
const button = (text, className, onclick) => Object.assign(element("button", className, text), {onclick});

// Replaces an element's children, but keeps unchanged ones, so that a text selection survives.
function fill(id, children) {
  const parent = find(id), old = [...parent.children];
  children.forEach((child, index) => {
    if (!old[index]) parent.append(child);
    else if (!old[index].isEqualNode(child)) old[index].replaceWith(child);
  });
  for (const child of old.slice(children.length)) child.remove();
}

// Returns the node's response with its HTTP `status`, and with an `error` if the request failed.
async function get(path, timeoutMs, headers = {}) {
  try {
    const response = await fetch(`${BASE}api/${path}`, {headers, signal: AbortSignal.timeout(timeoutMs)});
    return {...await response.json(), status: response.status};
  } catch {
    return {error: `${location.host} does not answer`};
  }
}
