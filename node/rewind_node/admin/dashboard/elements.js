// Making and updating elements. Everything from the node enters the page as text, never as markup.

import {UNKNOWN, visible} from "./formats.js";

export const find = id => document.getElementById(id);
export const isVisible = node => node.getClientRects().length > 0;
const isPointedAt = node => node.matches(":hover") && !matchMedia("(pointer: coarse)").matches; // a tap leaves :hover behind

// Returns whether the user points at a list, or has the keyboard's focus or a part of the selection in it.
export function isInUse(list) {
  const selection = getSelection();
  return isPointedAt(list) || Boolean(list.querySelector(":focus-visible"))
    || (!selection.isCollapsed && selection.getRangeAt(0).intersectsNode(list));
}

export function element(name, className, ...children) {
  const made = document.createElement(name);
  if (className) made.className = className;
  made.append(...children.map(child => child ?? UNKNOWN));
  return made;
}

// Gives an element an identity among its siblings, by which `fill` finds it again wherever it has moved.
export function keyed(key, made) {
  made.dataset.key = key;
  return made;
}

export function cell(column, className, ...children) {
  const made = element("td", className, ...children);
  made.dataset.column = column;
  return made;
}

export const link = (href, className, ...children) => Object.assign(element("a", className, ...children), {href});
export const button = (text, className, onclick) => keyed(text, Object.assign(element("button", className, text), {onclick}));
export const named = text => element("bdi", "", visible(text));
// The node's messages have commands between backticks.
export const message = text =>
  element("p", "", ...visible(text).split(/`([^`]+)`/).map((part, index) => index % 2 ? element("code", "", part) : part));
export const fact = (name, value, className) => element("div", "", element("dt", "", name), element("dd", className, value));
export const hint = (text, className = "") => keyed(text, element("p", `hint ${className}`, visible(text)));

// Makes an element's children equal to these by changing only what differs, so that the focus, a selection and scroll
// positions survive. An element that stays keeps its handlers, so a handler may depend only on the element's key.
export function fill(parent, children) {
  const keyOf = node => `${node.nodeName} ${node.dataset?.key}`, unused = Map.groupBy(parent.childNodes, keyOf);
  const wanted = children.map(child => update(unused.get(keyOf(child))?.shift(), child));
  for (const node of [...unused.values()].flat()) node.remove();
  let next = parent.firstChild;
  for (const node of wanted) {
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

function update(old, wanted) {
  if (!old || old.isEqualNode(wanted)) return old ?? wanted;
  if (old instanceof Text) return Object.assign(old, {data: wanted.data});
  for (const name of new Set([...old.getAttributeNames(), ...wanted.getAttributeNames()])) {
    const value = wanted.getAttribute(name);
    if (name === "open" || value === old.getAttribute(name)) continue; // only the user opens and closes
    if (name === "style") old.style.cssText = wanted.style.cssText; // the page's policy forbids the attribute
    else if (value == null) old.removeAttribute(name);
    else old.setAttribute(name, value);
  }
  fill(old, [...wanted.childNodes]);
  return old;
}
