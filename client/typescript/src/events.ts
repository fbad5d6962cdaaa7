import { InvalidArgument, RewindError } from "./errors.js";
import { kindOf } from "./json.js";

/** The shape of an event. Give `connect` a union of your own such types, and calls are checked against it. */
export interface AnyEvent {
  type: string;
  // biome-ignore lint/suspicious/noExplicitAny: untyped data is whatever `JSON.parse` returns
  data: any;
}

/** An event that was read with `bytes: true`. */
export interface BinaryEvent {
  type: string;
  data: Uint8Array;
}

/**
 * An event to append. Its `data` is stored as JSON, or exactly if it is a `Uint8Array`.
 *
 * An `Error` is stored with its enumerable fields, among which objects of `fetch` become `{}`. If it has none, it is
 * stored with `name` and `message`.
 */
export type NewEvent<E extends AnyEvent = AnyEvent> = E & {
  /** A UUID; the default is a random one. Give your own if you may repeat the call. */
  id?: string | undefined;
  metadata?: Record<string, unknown> | undefined;
  tags?: readonly string[] | undefined;
};

/** An event whose content was erased. */
export interface ErasedEvent<E extends AnyEvent = AnyEvent> {
  type: E["type"];
  data?: undefined;
  erased: true;
}

/** An event that Rewind wrote: a tombstone, which records a deletion, or the timers of `rewind.app`. */
export interface SystemEvent {
  type: "$deleted" | "$truncated" | "$erased" | "$timers";
  data: unknown;
  erased?: undefined;
}

interface Recorded {
  stream: string;
  version: number;
  id: string;
  metadata: Record<string, unknown>;
  tags?: string[];
  /** The time of the append, in UTC and with microseconds. */
  time: string;
  /** The event's place in the order of its context. It is text, because a number cannot hold 63 bits. */
  timestamp: string;
  position: number;
  partition: number;
  /** In place of `data`, if that is not JSON. */
  data_base64?: string;
  is_tombstone?: true;
}

/** An event that was read. Check `erased` before you use its data. */
export type RecordedEvent<E extends AnyEvent = AnyEvent> = Recorded &
  ((E & { erased?: undefined }) | ErasedEvent<E> | (string extends E["type"] ? never : SystemEvent));

/** Selects the events that have one of the types, if any are given, and all of the tags. */
export interface Match {
  types?: readonly string[];
  tags?: readonly string[];
}

/** Lets an append fail if an event after `after` fits one of the matches. Prefer a reader's `condition`. */
export interface Condition {
  query: readonly Match[];
  after?: string | number | null;
  prefix?: string;
}

/** Returns an event as the gateway takes it. Its ID is drawn here, once for all tries. */
export function encodeEvent({ id = crypto.randomUUID(), data, ...fields }: NewEvent): object {
  if (data === undefined) throw new InvalidArgument(`the event ${fields.type} has no data; give {} or null`);
  return { id, ...fields, ...(kindOf(data) === "Uint8Array" ? { data_base64: toBase64(data) } : { data }) };
}

/** Gives the events of a page that was asked for in base64 their bytes as `data`. */
export function withBytes(events: RecordedEvent[]): RecordedEvent[] {
  return events.map(({ data_base64 = "", ...event }) =>
    event.erased ? event : { ...event, data: fromBase64(data_base64) },
  );
}

/**
 * Returns an event's data for `evolve`. What was meant as a JSON object but is none, such as Python's with `NaN`, throws
 * when it is looked into. As `undefined`, `{ ...state, ...data }` would pass over it.
 */
export function dataToFold({ data, data_base64, stream, version }: RecordedEvent): unknown {
  if (!data_base64 || !looksLikeObject(data_base64)) return data;
  const refuse = () => {
    const way = "read it with bytes: true, and erase it or let evolve ignore its type";
    throw new RewindError(`the data of event ${version} of stream ${stream} is not valid JSON; ${way}`);
  };
  return new Proxy({}, { get: refuse, has: refuse, ownKeys: refuse, getOwnPropertyDescriptor: refuse });
}

function looksLikeObject(base64: string): boolean {
  if (!atob(base64.slice(0, 4)).startsWith('{"')) return false;
  try {
    new TextDecoder("utf-8", { fatal: true }).decode(fromBase64(base64));
    return true;
  } catch {
    return false;
  }
}

function toBase64(bytes: Uint8Array): string {
  const argumentsMax = 8192; // Many more overflow the stack.
  let text = "";
  for (let start = 0; start < bytes.length; start += argumentsMax) {
    text += String.fromCharCode(...bytes.subarray(start, start + argumentsMax));
  }
  return btoa(text);
}

function fromBase64(base64: string): Uint8Array {
  const text = atob(base64);
  return new Uint8Array(text.length).map((_, index) => text.charCodeAt(index));
}
