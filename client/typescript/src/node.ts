// The entry point `rewind-eventstore/node`. No other file may import it, because other runtimes lack these modules.

import * as http from "node:http";
import * as https from "node:https";
import { text } from "node:stream/consumers";
import type { HttpResponse, Transport } from "./transport.js";

/**
 * A transport on `node:http` and its global agents, which takes much less CPU time than Node's `fetch`.
 *
 * Calls, retries and errors are the same as with `fetch`. A mock of `fetch` or a dispatcher of undici has no effect.
 *
 * @example
 * const store = connect({ urls: "http://127.0.0.1:7073", transport: nodeHttp });
 */
export const nodeHttp: Transport = (url, { headers, body, signal }) =>
  new Promise((resolve, reject) => {
    signal.throwIfAborted();
    const method = body === undefined ? "GET" : "POST";
    const request = (url.startsWith("https:") ? https : http).request(url, { method, headers });
    const abort = () => {
      reject(signal.reason);
      // Node would emit a reason on the socket, which has no listener once the response is whole, and end the process.
      request.destroy();
    };
    signal.addEventListener("abort", abort);
    let hasResponse = false;
    request.on("response", (response) => {
      hasResponse = true;
      resolve(responseOf(response));
    });
    request.on("error", reject);
    request.on("close", () => {
      signal.removeEventListener("abort", abort);
      // After a status such as 101, Node closes the connection without an error.
      if (!hasResponse) reject(new Error("the connection was closed"));
    });
    request.end(body);
  });

function responseOf(response: http.IncomingMessage): HttpResponse {
  return {
    status: response.statusCode ?? 0,
    headers: { get: (name) => response.headers[name] ?? null },
    text: () => text(response),
    body: {
      getReader() {
        const chunks = response[Symbol.asyncIterator]();
        return { read: () => chunks.next() };
      },
    },
  };
}
