import { InvalidArgument } from "./errors.js";
import { type AnyEvent, type Condition, encodeEvent, type NewEvent } from "./events.js";
import type { Call, CallOptions } from "./gateways.js";
import { kindOf, toJson } from "./json.js";

/** The version that a stream must have: 0 for a new one, or `"any"` to write without that check. */
export type Expected = number | "any";

export interface WriteOptions extends CallOptions {
  expected: Expected;
}

export interface AppendOptions extends WriteOptions {
  /** Looks for the events' IDs in the whole stream, so that a repetition is safe with `"any"`. */
  idempotent?: boolean | undefined;
  condition?: Condition | undefined;
}

/** One stream's part of `appendMany`. */
export interface Append<E extends AnyEvent = AnyEvent> {
  stream: string;
  events: readonly NewEvent<E>[];
  expected: Expected;
}

export interface AppendManyOptions extends CallOptions {
  /** Raises these marks together with the events, or throws `StaleMark`. */
  marks?: Record<string, bigint | number> | undefined;
  condition?: Condition | undefined;
}

export interface DeleteOptions extends WriteOptions {
  /** Does not wait for consumer groups to process the events first. */
  force?: boolean | undefined;
}

/** Where an append's last event is stored. */
export interface AppendResult {
  version: number;
  position: number;
  partition: number;
  timestamp: string;
  /** Give it to a read as `atLeast`, to see this append even on a follower. */
  token: string;
}

/** Where the tombstone is stored, or version 0 if the stream does not exist. */
export type DeleteResult = AppendResult | { version: 0 };

/** `matched` has, for each field, the number of events that had it: 0 if it is misspelt, or was erased before. */
export type ErasedFields = DeleteResult & { matched: Record<string, number> };

export function appendCall(stream: string, events: readonly NewEvent[], options: AppendOptions): Call {
  const { expected, timeout, signal, ...fields } = options ?? {};
  const append = { stream, events, expected };
  const body = toJson({ ...encodeAppend(append), ...fields });
  return { path: "append", body, timeout, signal, isRepeatable: fields.idempotent || isRepeatable([append], fields) };
}

export function appendManyCall(appends: readonly Append[], options: AppendManyOptions): Call {
  const { timeout, signal, ...fields } = options;
  if (kindOf(fields.marks) === "Map") throw new InvalidArgument("marks is a Map; give Object.fromEntries(marks)");
  const marks = Object.fromEntries(Object.entries(fields.marks ?? {}).map(encodeMark));
  const body = toJson({ appends: appends.map(encodeAppend), ...fields, marks });
  return { path: "append-many", body, timeout, signal, isRepeatable: isRepeatable(appends, fields) };
}

export function deletionCall(path: string, target: object, options: WriteOptions): Call {
  const { expected, timeout, signal, ...fields } = options ?? {};
  const body = toJson({ ...target, ...encodeExpected(expected), ...fields });
  return { path, body, timeout, signal, isRepeatable: expected !== "any" };
}

/** Whether the cluster would recognise a repetition of these appends, and not write them again. */
function isRepeatable(appends: readonly Append[], { marks = {}, condition }: AppendManyOptions): boolean {
  const checked = appends.filter((each) => each.expected !== "any").length;
  if (checked) return checked === appends.length;
  const hasMarks = Object.keys(marks).length > 0;
  if (!condition) return hasMarks;
  return !hasMarks && appends.some((each) => failsOwnCondition(each, condition));
}

function failsOwnCondition({ stream, events }: Append, { query, prefix = "" }: Condition): boolean {
  const isMatched = (event: NewEvent) =>
    query.some(
      ({ types = [], tags = [] }) =>
        (!types.length || types.includes(event.type)) && tags.every((tag) => event.tags?.includes(tag)),
    );
  return stream.startsWith(prefix) && events.some(isMatched);
}

function encodeAppend({ events, expected, ...fields }: Append): object {
  if (!Array.isArray(events)) throw new InvalidArgument("events is not an array; give [event]");
  return { ...fields, events: events.map(encodeEvent), ...encodeExpected(expected) };
}

function encodeExpected(expected: Expected): object {
  if (expected === "any") return { any_version: true };
  if (Number.isSafeInteger(expected) && expected >= 0) return { expected };
  throw new InvalidArgument(`expected is ${expected}; give the stream's version, 0 for a new stream, or "any"`);
}

function encodeMark([name, value]: [string, bigint | number]): [string, string] {
  if (typeof value === "bigint" || Number.isSafeInteger(value)) return [name, String(value)];
  throw new InvalidArgument(`the mark ${name} is ${value}, which is no exact integer; give a bigint`);
}
