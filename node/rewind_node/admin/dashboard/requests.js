// Requests to the node's JSON API.

import {hint} from "./elements.js";

const BASE = location.origin + location.pathname.replace(/\/?$/, "/"); // a proxy may serve the page below a path
const READ_TIMEOUT_MS = 30_000; // longer than the node's own
let token = ""; // in memory only, because behind a proxy other pages share this one's storage

export const hasToken = () => Boolean(token);
export const queryOf = values => new URLSearchParams(Object.entries(values).filter(([, value]) => value));
export const isRefusal = failure => failure?.status === 401 || failure?.status === 403;
export const isOutage = ({status}) => !(status >= 400 && status < 500) || status === 429; // it says nothing about the data

export function setToken(text) {
  token = text;
}

// A failed request. `status` and `answer` are those of the response, if one came.
export class Failure extends Error {
  constructor(status, answer) {
    super(answer?.error ?? `${location.host} ${status ? `answers with status ${status}` : "does not answer"}`);
    Object.assign(this, {status, answer});
  }
}

// Returns the node's answer, or throws a `Failure`. `signal` cancels the request.
//
// `Authorization` is left to the browser, which may need it for a proxy. A 401 would make the browser forget that
// password, so the node refuses the page's own header with a 403 that has a challenge.
export async function get(path, query, signal, {timeoutMs = READ_TIMEOUT_MS, needsReader = true} = {}) {
  const headers = needsReader ? {"Rewind-Authorization": `Bearer ${token}`} : {};
  const options = {headers, redirect: "error", signal: AbortSignal.any([signal, AbortSignal.timeout(timeoutMs)])};
  const response = await fetch(`${BASE}api/${path}?${queryOf(query)}`, options).catch(() => null);
  const answer = await response?.json().catch(() => null);
  if (response?.ok && answer) return answer;
  const status = response?.headers.has("WWW-Authenticate") ? 401 : response?.status;
  throw new Failure(response?.ok ? undefined : status, answer);
}

export function missingHints(what, pages) {
  const missing = [...new Set(pages.flatMap(page => page.missing_partitions ?? []))].sort((a, b) => a - b).join(", ");
  return missing ? [hint(`${what} may be missing. Partitions out of reach: ${missing}.`, "bad")] : [];
}
