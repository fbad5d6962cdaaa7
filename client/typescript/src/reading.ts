import { InvalidArgument } from "./errors.js";
import { type AnyEvent, type Condition, type Match, type RecordedEvent, withBytes } from "./events.js";
import type { CallOptions, Gateways } from "./gateways.js";
import { toJson } from "./json.js";

const PAGE_EVENTS = 1000;

interface PagingOptions extends CallOptions {
  /** Ends the read after so many events. */
  limit?: number | undefined;
  /** Begins with the newest event. */
  reverse?: boolean | undefined;
  /**
   * With `"leader"`, a read is faster, but can lack the latest appends while leaders change.
   * With `"any"`, a follower may answer, which can always lack them, and `readAll` needs `ordered: false`.
   */
  consistency?: "linearizable" | "leader" | "any" | undefined;
  /** The `token` of an append that the read must include. */
  atLeast?: string | undefined;
  /** Gives each event's exact data as a `Uint8Array`. */
  bytes?: boolean | undefined;
}

export interface ReadOptions extends PagingOptions {
  /** Begins after this version, by default 0. `"start"` accepts that the stream's beginning is deleted. */
  after?: number | "start" | undefined;
  /** Ends before this version. */
  before?: number | undefined;
}

/** Selects events of a context. Without any of these, all are selected. */
export interface Filter {
  /** Events of one of these types. */
  types?: readonly string[] | undefined;
  /** Events with all of these tags. */
  tags?: readonly string[] | undefined;
  /** Events that fit one of these matches. It replaces `types` and `tags`. */
  query?: readonly Match[] | undefined;
  /** Events of streams whose names begin so. */
  prefix?: string | undefined;
  /** Passes over events that have expired, instead of throwing `EventsDeleted`. */
  skipExpired?: boolean | undefined;
}

export interface ReadAllOptions extends PagingOptions, Filter {
  /** Begins after a checkpoint or a time. The default is the start. */
  after?: string | Date | undefined;
  /** Ends at a time, or at an event's `timestamp`. */
  until?: string | Date | undefined;
  /** With false, only each stream's events are in order, which is faster. */
  ordered?: boolean | undefined;
}

interface ReadPage {
  events: RecordedEvent[];
  more: boolean;
  token?: string;
  checkpoint?: string;
  before?: string;
  condition?: Condition;
}

/** Returns options as the gateway's parameters. */
export function filterQuery({
  types,
  tags,
  query,
  bytes,
  ...others
}: Filter & { bytes?: boolean | undefined }): object {
  for (const [name, list] of Object.entries({ types, tags, query })) {
    if (list?.length === 0) throw new InvalidArgument(`${name} is empty, which would select all events; leave it out`);
  }
  return { type: types, tag: tags, query: query && toJson(query), base64: bytes, ...others };
}

/** Yields a read's pages. `next` returns the parameters that change for the page after the given one. */
async function* pages(
  gateways: Gateways,
  path: string,
  { limit = Number.POSITIVE_INFINITY, timeout, signal, ...options }: PagingOptions & Filter & { stream?: string },
  next: (page: ReadPage) => object,
  pageTimeout = () => timeout,
): AsyncGenerator<ReadPage> {
  const query = filterQuery(options);
  for (let left = limit, more = true; more && left !== 0;) {
    Object.assign(query, { limit: Math.min(left, PAGE_EVENTS) });
    const page = await gateways.call<ReadPage>({ path, query, timeout: pageTimeout(), signal });
    Object.assign(query, next(page));
    [left, more] = [left - page.events.length, page.more];
    yield options.bytes ? { ...page, events: withBytes(page.events) } : page;
  }
}

export function streamPages(
  gateways: Gateways,
  stream: string,
  options: ReadOptions,
  pageTimeout?: () => number,
): AsyncGenerator<ReadPage> {
  const next = ({ events, token }: ReadPage) => ({
    atLeast: token, // The next page may come from another replica, which must not be behind.
    ...(events.length && { [options.reverse ? "before" : "after"]: events.at(-1)?.version }),
  });
  return pages(gateways, "read", { ...options, stream }, next, pageTimeout);
}

/** The events of a context. Iterate over it once. */
export class ContextReader<E extends AnyEvent = AnyEvent> implements AsyncIterable<RecordedEvent<E>> {
  /**
   * Where a forward read can continue: give it as `after`. It is exact once the loop has ended by itself. Before that it
   * stands at the end of the last whole page, so some events would come again.
   */
  checkpoint: string | undefined;
  #condition: Condition | undefined;
  #pages: AsyncGenerator<ReadPage> | undefined;

  /** @internal */
  constructor(gateways: Gateways, options: ReadAllOptions) {
    this.checkpoint = typeof options.after === "string" ? options.after : undefined;
    this.#pages = pages(gateways, "read-all", options, ({ before, checkpoint }) =>
      options.reverse ? { before } : { after: checkpoint },
    );
  }

  /** For `append`: lets it fail if this read would now find more. It throws until the read has reached its end. */
  get condition(): Condition {
    if (this.#condition) return this.#condition;
    throw new InvalidArgument("only a forward read by tags or query has a condition, and only after its last event");
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<RecordedEvent<E>> {
    const unread = this.#pages;
    if (!unread) throw new InvalidArgument("this read has begun already; call readAll again");
    this.#pages = undefined;
    for await (const page of unread) {
      yield* page.events as RecordedEvent<E>[];
      [this.checkpoint, this.#condition] = [page.checkpoint, page.condition];
    }
  }
}
