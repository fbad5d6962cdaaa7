// Panes, and their one rule: what the page shows is current, or it says how old it is.
//
// - A visible pane is read again and again. A hidden pane or tab asks for nothing, and is read when it appears.
// - After an outage a pane keeps its data. Then, and whenever the data is older than `CURRENT_MS`, it shows its age.
// - After any other error it drops its data. A refusal is not repeated unasked, because nodes log refusals.
// - If the node does not know the token, all panes that need it drop their data.

import {historyEntry, restoreScroll, view} from "./address.js";
import {button, element, fill, find, hint, isVisible, keyed} from "./elements.js";
import {duration} from "./formats.js";
import {Failure, isOutage, isRefusal} from "./requests.js";

export const TICK_MS = 500, CURRENT_MS = 10_000, PAUSE_MS = 5000;
// A node gives lookups a twentieth of its time. So with this much pause for the time that a read took, a pane takes at
// most a two-hundredth of it, however large the store is. The faster of the last two reads counts, because one slow
// answer is usually due to the network or to an election.
const PAUSE_FACTOR = 10;
export const panes = [];

export class Pane {
  query = null; // what to read; null while the address does not show this pane
  state = null; // `pageCount`, how far the user has paged, and the fields of `newState`; Back returns to it
  data = null;
  error = null;
  #reading = null;
  #readAt = 0;
  #dueAt = 0;
  #tookMs = 0; // the time of the last whole read of this query

  // `id` names the pane's element. `load(pane, signal, reused)` returns the data. `reused` is null, or earlier data
  // that it need not read again. `draw(pane)` shows the data and the error, either of which may be null.
  // `newState()` returns the pane's own fields of `state` for a new query. They must hold no event's content.
  constructor(id, {
    load, draw, newState = () => ({}), needsReader = true, pauseMs = tookMs => Math.max(PAUSE_MS, PAUSE_FACTOR * tookMs),
  }) {
    Object.assign(this, {id, load, draw, newState, needsReader, pauseMs});
    panes.push(this);
  }

  get isVisible() {
    return Boolean(this.query) && !document.hidden && isVisible(find(this.id));
  }

  get isLoading() {
    return this.isVisible && !this.data && !this.error;
  }

  // Sets the query, or null for none. Data of another query or state goes at once.
  show(query) {
    const key = JSON.stringify(query), known = historyEntry.paneStates[this.id];
    const state = query && (known?.key === key ? known : {key, pageCount: 1, ...this.newState()});
    if (state) historyEntry.paneStates[this.id] = state;
    if (state === this.state) return;
    this.expire();
    Object.assign(this, {query, state, data: null, error: null});
    this.#tookMs = 0;
    this.draw(this);
  }

  // Cancels a read in progress, and makes the next one due.
  expire() {
    this.#reading?.abort();
    this.#reading = null;
    this.#dueAt = 0;
  }

  tick() {
    if (!this.isVisible && this.#reading) this.expire();
    if (this.isVisible && !this.#reading && Date.now() >= this.#dueAt) this.read();
    this.#showAge();
  }

  // Reads the data, except what is `reused`. That does not put off its refresh, and is ignored once the refresh is due.
  async read(reused = null) {
    const dueAt = this.#dueAt;
    if (Date.now() >= dueAt) reused = null;
    this.expire();
    const {signal} = this.#reading = new AbortController(), beganAt = Date.now();
    try {
      const data = await this.load(this, signal, reused);
      if (signal.aborted) return;
      Object.assign(this, {data, error: null});
      this.#reading = null;
      const tookMs = Date.now() - beganAt;
      this.#dueAt = reused ? dueAt : beganAt + tookMs + this.pauseMs(Math.min(tookMs, this.#tookMs));
      if (!reused) [this.#readAt, this.#tookMs] = [beganAt - (data.age_ms ?? 0), tookMs];
      this.draw(this);
    } catch (error) {
      if (!signal.aborted) this.fail(error);
    }
    tick();
  }

  fail(error) {
    if (!(error instanceof Failure)) reportError(error);
    for (const pane of panes) {
      if (!pane.query || (pane !== this && !(error.status === 401 && pane.needsReader))) continue;
      pane.expire();
      pane.#dueAt = isRefusal(error) ? Infinity : Date.now() + pane.pauseMs(0);
      Object.assign(pane, {error, data: isOutage(error) ? pane.data : null});
      pane.draw(pane);
    }
  }

  // Returns as many pages as the user has asked for, beginning with `pages`. `readAfter` reads the one after a page.
  async readPages(pages, readAfter) {
    const all = [...pages], {state} = this;
    while (all.at(-1).more && all.length < state.pageCount) all.push(await readAfter(all.at(-1)));
    return all;
  }

  // Returns the button for the page after `pages`. It goes when that page comes, so that Tab leads to the new rows.
  moreButton(text, pages) {
    return keyed(`${text} ${pages.length}`, button(text, "more", () => {
      this.state.pageCount = pages.length + 1;
      this.read(this.data);
    }));
  }

  // Returns the error, or a sign that the first answer is awaited.
  notices() {
    if (this.error) return [hint(this.error.message, "bad")];
    return this.query && !this.data ? [hint("Loading…", "late")] : [];
  }

  #showAge() {
    const ageMs = Date.now() - this.#readAt, isOld = this.data && (this.error || ageMs > CURRENT_MS);
    const again = button(this.#reading ? "Reading…" : "Refresh", "", () => this.read());
    const label = element("p", "", element("span", "", `As of ${duration(ageMs / 1000)} ago`), keyed("refresh", again));
    fill(find(`${this.id}-age`), isOld ? [label] : []);
  }
}

export function tick() {
  for (const pane of panes) pane.tick();
  if (view() === "cluster" || !panes.some(pane => pane.needsReader && pane.isLoading)) restoreScroll();
}
