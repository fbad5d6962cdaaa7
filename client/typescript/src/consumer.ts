import { DeadlineExceeded, InvalidArgument, type RewindError } from "./errors.js";
import { type AnyEvent, type RecordedEvent, withBytes } from "./events.js";
import type { Gateways } from "./gateways.js";
import { isTransient, NoAnswer } from "./problems.js";
import { type Filter, filterQuery } from "./reading.js";
import { onAbort } from "./signals.js";
import { checkDuration, pause } from "./time.js";
import { coverAll, isForWholeStream } from "./tombstones.js";

/** Throw it from a handler to park the event at once. An operator can list it with this reason, and replay it. */
export class Park extends Error {
  override readonly name = "Park";
}

export interface Delivery {
  /** 1 for an event's first attempt. */
  attempt: number;
  /** Aborts when the event may go to another worker. It is then not acknowledged, whatever the handler does. */
  signal: AbortSignal;
}

/** Returning acknowledges the event. After an exception it comes again, and at last is parked. */
export type Handler<E extends AnyEvent = AnyEvent> = (event: RecordedEvent<E>, delivery: Delivery) => unknown;

/** All workers of a group need the same filter: what one leaves out is skipped for the whole group. */
export interface ConsumeOptions extends Pick<Filter, "types" | "prefix" | "skipExpired"> {
  /** Where a new group begins: `"now"`, which is its first poll, `"start"`, or after a checkpoint or a time. */
  after: string | Date;
  /** How many handlers run at once, each on another stream. The default is 1. */
  concurrency?: number | undefined;
  /** After so many failures an event is parked. The default is 5. */
  maxAttempts?: number | undefined;
  /** The milliseconds before a second attempt, by default 1,000. They double with each further one, up to a minute. */
  retryAfter?: number | undefined;
  /** After so many milliseconds a dead worker's events go to another. The default is 30,000. */
  lease?: number | undefined;
  /** After so many milliseconds a handler's `signal` aborts. The default is ten minutes. */
  handlerTimeout?: number | undefined;
  /** Gives each event's exact data as a `Uint8Array`. */
  bytes?: boolean | undefined;
  /** Stops taking events. `consume` returns when the running handlers have ended, and their answers are sent. */
  signal?: AbortSignal | undefined;
}

type Delivered = RecordedEvent & { receipt: string; attempt: number };
type Answers = Partial<Record<"ack" | "nack" | "park" | "release" | "extend", unknown[]>>;

interface Polled {
  events: Delivered[];
  stale: string[];
  seen?: string;
  /** Of the leases that were not extended, those whose answers still count, and for how many seconds. */
  expiring?: Record<string, number>;
}

/** A gateway's reply to answers, and when the try that got it was sent. */
type Reply = Omit<Polled, "events"> & { sent: number };

const WAIT_S = 20;
// After an abort, a poll stays open this long. A page that is on its way would otherwise wait for its leases to end.
const HANG_UP_AFTER = 250;
// Other events wait this long for one that is on its last attempt.
const LAST_ATTEMPT_WAIT = 5000;
const PAGE_EVENTS_MAX = 1000;
const BACKOFF_MAX = 60_000;
const REASON_CHARACTERS_MAX = 200;

/** One call of `consume`. It asks only for as many events as it can start at once. */
export class Consumer {
  readonly #query: object;
  readonly #settings;
  readonly #running = new Set<Promise<void>>();
  readonly #answering = new Set<Promise<void>>();
  readonly #hangUp = new AbortController();
  #onFreeSlot = () => {};
  #seen: string | undefined;
  /** After a failed request or a stale receipt, the gateway may have joined the group again, and forgotten `#seen`. */
  #wasInterrupted = false;

  constructor(
    private readonly gateways: Gateways,
    group: string,
    private readonly handler: Handler,
    options: ConsumeOptions,
  ) {
    if ((options?.after ?? "") === "") {
      throw new InvalidArgument('give after: "now" for a new group to get only new events, or "start" for all of them');
    }
    const { concurrency = 1, retryAfter = 1000, lease = 30_000, handlerTimeout = 600_000, signal, ...others } = options;
    if (!Number.isInteger(concurrency) || concurrency < 1) throw new InvalidArgument("concurrency must be 1 or more");
    if (typeof handler !== "function") throw new InvalidArgument("the handler is not a function");
    if (!(lease >= 1000)) throw new InvalidArgument(`lease is ${lease}; give milliseconds, at least 1000`);
    const { maxAttempts = 5 } = others;
    this.#settings = { concurrency, maxAttempts, lease, signal, retryAfter, handlerTimeout };
    checkDuration("retryAfter", retryAfter);
    checkDuration("handlerTimeout", handlerTimeout);
    this.#query = { ...filterQuery(others), group, maxAttempts, lease: Math.ceil(lease / 1000) };
  }

  async run(): Promise<void> {
    const { concurrency, maxAttempts, signal } = this.#settings;
    let timer: ReturnType<typeof setTimeout> | undefined;
    const hangUpSoon = () => {
      timer = setTimeout(() => this.#hangUp.abort(), HANG_UP_AFTER);
    };
    const stopListening = onAbort(signal, hangUpSoon);
    try {
      while (!signal?.aborted) {
        const { url, events } = await this.#poll(Math.min(concurrency - this.#running.size, PAGE_EVENTS_MAX));
        const leases = new Leases((answers) => this.#send(url, answers), this.#settings.lease, this.gateways.onError);
        if (signal?.aborted) {
          if (events.length) await leases.answer({ release: events.map((event) => event.receipt) });
          break;
        }
        const started = events.map((event) => this.#start(event, leases, url));
        // If a new event crashed the process, the one on its last attempt would be parked for it.
        if (events.some((event) => event.attempt >= maxAttempts)) await waitAtMost(started, LAST_ATTEMPT_WAIT);
        // With `Promise.race`, a slow handler's promise would keep memory for each event that passes it.
        if (this.#running.size >= concurrency) await new Promise<void>((resolve) => (this.#onFreeSlot = resolve));
      }
    } finally {
      stopListening();
      clearTimeout(timer);
      await Promise.all(this.#running);
      await Promise.all(this.#answering);
    }
  }

  /** Returns the next page, which may be empty. It outlasts any outage, until an abort. */
  async #poll(limit: number): Promise<{ url: string; events: Delivered[] }> {
    const { gateways } = this;
    const { signal } = this.#settings;
    const unrouted = new Set<string>();
    for (let failures = 0; !signal?.aborted; failures++) {
      const query = { ...this.#query, limit, wait: WAIT_S, seen: this.#wasInterrupted ? this.#seen : undefined };
      this.#wasInterrupted = false;
      const exchange = gateways.exchange({ path: "poll", query, body: "{}" }, this.#hangUp.signal);
      try {
        const { events, seen } = await exchange.json<Polled>(WAIT_S * 1000 + gateways.timeout);
        this.#seen = seen ?? this.#seen;
        const isBase64 = "base64" in query && query.base64;
        return { url: exchange.url, events: isBase64 ? (withBytes(events) as Delivered[]) : events };
      } catch (error) {
        if (signal?.aborted) break;
        this.#wasInterrupted = true;
        if (!gateways.failOver(exchange.url, error, unrouted)) throw error;
        if (!failures) gateways.onError(error);
        await pause(failures, signal);
      }
    }
    return { url: "", events: [] };
  }

  /** Sends answers to the gateway that delivered their events. */
  async #send(url: string, answers: Answers): Promise<Reply> {
    const request = { path: "poll", query: { ...this.#query, limit: 0 }, body: JSON.stringify(answers) };
    const deadline = performance.now() + this.#settings.lease;
    for (let failures = 0; ; failures++) {
      try {
        const exchange = this.gateways.exchange(request, undefined, url);
        const sent = performance.now();
        const reply = await exchange.json<Polled>(Math.min(this.gateways.timeout, this.#settings.lease / 3));
        this.#wasInterrupted ||= reply.stale.length > 0;
        return { ...reply, sent };
      } catch (error) {
        this.#wasInterrupted = true;
        const isGone = error instanceof NoAnswer && !error.wasSent; // Its receipts have ended with it.
        if (isGone || !isTransient(error) || performance.now() > deadline) throw error;
        // Behind a balancer, the next try may well reach the right gateway.
        await pause((error as RewindError).status === 421 ? 0 : failures);
      }
    }
  }

  #start(event: Delivered, leases: Leases, url: string): Promise<void> {
    const task = this.#process(event, leases, url).finally(() => {
      this.#running.delete(task);
      this.#onFreeSlot();
    });
    this.#running.add(task);
    return task;
  }

  async #process({ receipt, attempt, ...event }: Delivered, leases: Leases, url: string): Promise<void> {
    const { handlerTimeout, retryAfter } = this.#settings;
    const controller = new AbortController();
    const { signal } = controller;
    const name = `the handler of ${event.stream} at version ${event.version}`;
    const overdue = () => controller.abort(new DeadlineExceeded(`it ran for over ${handlerTimeout} ms`));
    const timer = setTimeout(overdue, handlerTimeout);
    leases.hold(receipt, controller);
    let answer: Answers = { ack: [receipt] };
    try {
      // A handler that ignores its signal must not keep its slot for ever.
      const aborted = new Promise((resolve) => signal.addEventListener("abort", resolve));
      if (isForWholeStream(event)) {
        // After a replay, a crash or a reset, the stream's later events may have been handled already.
        const call = { path: "version", query: { stream: event.stream }, timeout: handlerTimeout, signal };
        coverAll(event, (await this.gateways.call<{ version: number }>(call)).version);
      }
      await Promise.race([this.handler(event, { attempt, signal }), aborted]);
    } catch (cause) {
      if (cause instanceof Park) {
        answer = { park: [{ receipt, reason: reasonText(cause.message) }] };
      } else if (!signal.aborted) {
        const delay = Math.min(retryAfter * 2 ** (attempt - 1), Math.max(retryAfter, BACKOFF_MAX));
        answer = { nack: [{ receipt, retry_after: delay / 1000 }] };
        this.gateways.onError(new Error(`${name} failed in attempt ${attempt}`, { cause }));
      }
    } finally {
      clearTimeout(timer);
      leases.drop(receipt);
    }
    if (signal.aborted) this.gateways.onError(new Error(`${name} was aborted`, { cause: signal.reason }));
    else await this.#awaitAnswer(leases.answer(answer), url);
  }

  /** Waits for a call's time at most. Then the worker goes on at the next gateway, while the answer is still sent. */
  #awaitAnswer(sending: Promise<void>, url: string): Promise<void> {
    this.#answering.add(sending);
    return new Promise((resolve) => {
      const timer = setTimeout(() => {
        this.gateways.failed(url);
        resolve();
      }, this.gateways.timeout);
      sending.then(() => {
        this.#answering.delete(sending);
        clearTimeout(timer);
        resolve();
      });
    });
  }
}

/** The leases of one page. Its receipts go in requests of their own, because only one gateway knows them. */
class Leases {
  readonly #held = new Map<string, AbortController>();
  readonly #expiring = new Map<string, ReturnType<typeof setTimeout>>();
  #extension: ReturnType<typeof setTimeout> | undefined;
  #expiry: ReturnType<typeof setTimeout> | undefined;
  #unsent: Answers | undefined;
  #sent: Promise<void> = Promise.resolve();

  constructor(
    private readonly send: (answers: Answers) => Promise<Reply>,
    private readonly duration: number,
    private readonly onError: (error: unknown) => void,
  ) {}

  /** Keeps extending a lease, and aborts the controller if it is lost. */
  hold(receipt: string, controller: AbortController): void {
    if (!this.#held.size) this.#renewed(performance.now());
    this.#held.set(receipt, controller);
  }

  drop(receipt: string): void {
    this.#held.delete(receipt);
    clearTimeout(this.#expiring.get(receipt));
    if (!this.#held.size) this.#clearTimers();
  }

  /** Sends an answer, together with the others that come while a request is in flight. */
  answer(answer: Answers): Promise<void> {
    const answers = this.#unsent ?? {};
    for (const kind of Object.keys(answer) as (keyof Answers)[]) {
      answers[kind] = [...(answers[kind] ?? []), ...(answer[kind] ?? [])];
    }
    if (!this.#unsent) {
      this.#unsent = answers;
      this.#sent = this.#sent.then(async () => {
        this.#unsent = undefined;
        await this.send(answers).then(({ stale }) => this.#reportStale(stale), this.onError); // Their events come again.
      });
    }
    return this.#sent;
  }

  #reportStale({ length }: string[]): void {
    const advice = "if a handler blocks the event loop, which stops the extension of leases, give a longer lease";
    if (length)
      this.onError(new Error(`${length} answered events had no lease any more, and may come again; ${advice}`));
  }

  #renewed(since: number): void {
    const timeUntil = (share: number) => Math.max(0, since + share * this.duration - performance.now());
    this.#clearTimers();
    this.#extension = setTimeout(() => this.#extend(), timeUntil(1 / 3));
    this.#expiry = setTimeout(() => this.#lose([...this.#held.keys()]), timeUntil(1));
  }

  async #extend(): Promise<void> {
    const began = performance.now();
    const receipts = [...this.#held.keys()];
    const failed: Reply = { stale: receipts, sent: began };
    const { stale, expiring = {}, sent } = await this.send({ extend: receipts }).catch(() => failed);
    this.#lose(stale.filter((receipt) => !(receipt in expiring)));
    // These stay in later extensions, which tell if the partition is lost before their time is over.
    for (const [receipt, seconds] of Object.entries(expiring)) {
      if (!this.#held.has(receipt)) continue;
      const timer = setTimeout(() => this.#lose([receipt]), Math.max(0, sent + seconds * 1000 - performance.now()));
      clearTimeout(this.#expiring.get(receipt));
      this.#expiring.set(receipt, timer);
    }
    if (this.#held.size) this.#renewed(began);
  }

  #lose(receipts: string[]): void {
    for (const receipt of receipts) this.#held.get(receipt)?.abort(new DeadlineExceeded("its lease was not extended"));
  }

  #clearTimers(): void {
    clearTimeout(this.#extension);
    clearTimeout(this.#expiry);
  }
}

/** Waits until all tasks have ended, or so many milliseconds have passed. */
async function waitAtMost(tasks: Promise<void>[], duration: number): Promise<void> {
  let timer: ReturnType<typeof setTimeout> | undefined;
  const late = new Promise((resolve) => (timer = setTimeout(resolve, duration)));
  await Promise.race([Promise.all(tasks), late]).finally(() => clearTimeout(timer));
}

/** Returns a text that the gateway accepts, because it refuses all answers of a request for one bad reason. */
function reasonText(message: string): string {
  const text = [...message].slice(0, REASON_CHARACTERS_MAX).join("");
  return text.replace(/[\p{Surrogate}\p{Control}]/gu, " ").trim() || "parked by its handler";
}
