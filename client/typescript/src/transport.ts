/** A request to a gateway. It is a POST if it has a body. */
export interface HttpRequest {
  headers: Record<string, string>;
  body: string | undefined;
  /** Ends the request, and makes all that waits for its response fail. */
  signal: AbortSignal;
}

/** The part of a `Response` of `fetch` that a store uses. */
export interface HttpResponse {
  status: number;
  headers: { get(name: "content-type"): string | null };
  text(): Promise<string>;
  body: { getReader(): { read(): Promise<{ done?: boolean | undefined; value?: Uint8Array | undefined }> } } | null;
}

/** Sends a request once, and returns when the response's headers have come. It must follow no redirection. */
export type Transport = (url: string, request: HttpRequest) => Promise<HttpResponse>;

// Next.js 14 otherwise caches answers, also to a POST. `cache: "no-store"` would throw in older Cloudflare Workers.
const UNCACHED = { next: { revalidate: 0 } };

/** The default transport. It looks `fetch` up for each request, because frameworks and tests replace that. */
export const withFetch: Transport = (url, { headers, body, signal }) =>
  fetch(url, {
    ...(body === undefined ? {} : post(body)),
    ...UNCACHED,
    ...(url.startsWith("https:") ? withoutHttp2() : {}),
    headers,
    redirect: "manual", // A redirection could turn a POST into a GET.
    signal,
  });

type Dispatcher = { dispatch(options: object, handler: object): unknown; isMockActive?: boolean | undefined };

/** Returns the program's dispatcher for a version of undici's interface, from where undici's README says it is. */
function globalDispatcher(version: 1 | 2): Dispatcher | undefined {
  return Reflect.get(globalThis, Symbol.for(`undici.globalDispatcher.${version}`));
}

/**
 * Keeps Node's `fetch` to HTTP/1.1, and does nothing elsewhere. Over HTTP/2 it fails the POSTs that a proxy's graceful
 * close has refused, and sends each new try on the same silent connection for up to two minutes.
 */
function withoutHttp2(): object {
  new Headers(); // Node makes its dispatcher at the first use of the Fetch API.
  const own = globalDispatcher(2);
  if (!own) return {};
  const dispatcher: Dispatcher = {
    dispatch(options, handler) {
      if ("onRequestStart" in handler) return own.dispatch({ ...options, allowH2: false }, handler);
      return globalDispatcher(1)?.dispatch(options, handler); // The program has installed undici 6's or 7's `fetch`.
    },
    isMockActive: own.isMockActive, // `fetch` then passes the body as text, which a `MockAgent` can match.
  };
  return { dispatcher };
}

function post(json: string): RequestInit {
  // If a reused connection breaks, Deno silently sends the request again, unless its body is a stream.
  const body = "Deno" in globalThis ? { body: new Blob([json]).stream(), duplex: "half" } : { body: json };
  return { method: "POST", ...body };
}
