// The tests import the installed tarball. tests/client/gateway/typescript_package.py starts the nodes and the gateways.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import http from "node:http";
import http2 from "node:http2";
import * as rewind from "rewind-eventstore";
import { nodeHttp } from "rewind-eventstore/node";

const transport = process.env.TRANSPORT === "nodeHttp" ? nodeHttp : undefined;
export const connect = (options) => rewind.connect({ transport, ...options });

export const gateways = process.env.GATEWAYS.split(",");
export const store = connect({ urls: gateways, timeout: 60_000, onError: () => {} });
/** Returns a store with the default transport, for a test that replaces `fetch`. */
export const onFetch = (options) => rewind.connect({ urls: gateways, timeout: 60_000, onError: () => {}, ...options });

/** Returns a name that no other test uses. As a prefix, it keeps its streams in one partition. */
export const unique = () => `{${randomUUID()}}`;
export const event = (data = 1, fields = {}) => ({ type: "Added", data, ...fields });
export const sum = {
  types: ["Added"],
  initial: () => 0,
  evolve: (state, each) => state + (each.data ?? 0),
  decide: () => [],
};

export async function all(events) {
  const list = [];
  for await (const each of events) list.push(each);
  return list;
}

export const stored = async (stream) => (await all(store.read(stream))).map((each) => each.data);

export function rejects(promise, kind, message = /./) {
  return assert.rejects(promise, (error) => {
    assert.ok(error instanceof kind, error);
    assert.match(error.message, message);
    return true;
  });
}

export function deferred() {
  const result = {};
  result.promise = new Promise((resolve) => Object.assign(result, { resolve }));
  return result;
}

export function seeded(seed) {
  let state = seed;
  return () => {
    state = (state * 48271) % 2147483647;
    return state / 2147483647;
  };
}

/** Starts a server that ends with the test, and returns its URL. */
export async function serve(test, listener) {
  const server = http.createServer(listener).listen(0, "127.0.0.1");
  await once(server, "listening");
  test.after(() => server.close().closeAllConnections());
  return `http://127.0.0.1:${server.address().port}`;
}

export async function deadUrl() {
  const server = http.createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const url = `http://127.0.0.1:${server.address().port}`;
  await once(server.close(), "close");
  return url;
}

/**
 * Starts a proxy. `choose(url, body)` returns what happens to a request: its `fault`, which is "lose request",
 * "lose answer", "cut answer" or "bad gateway", the `gateway` that gets it, and `headers` to replace.
 */
export function proxy(test, choose) {
  return serve(test, async (request, response) => {
    const body = Buffer.concat(await all(request).catch(() => []));
    const { fault, gateway = gateways[0], headers } = (await choose(request.url, body.toString())) ?? {};
    if (fault === "lose request") return response.destroy();
    const onward = http.request(
      gateway + request.url,
      { method: request.method, headers: { ...request.headers, ...headers } },
      (answer) => {
        answer.on("error", () => response.destroy());
        if (fault) answer.resume();
        if (fault === "lose answer") return response.destroy();
        if (fault === "bad gateway") return response.writeHead(502).end("<html>");
        response.writeHead(answer.statusCode, answer.headers);
        if (fault === "cut answer") return response.write("{", () => response.destroy());
        answer.pipe(response);
      },
    );
    response.on("close", () => response.writableFinished || onward.destroy());
    onward.on("error", () => response.destroy()).end(body);
  });
}

/**
 * Starts a proxy that ends TLS and offers HTTP/2. Like nginx, it closes a connection gracefully after so many requests.
 * After `forget`, the connections so far get no answers, as if a NAT gateway had forgotten them.
 */
export async function tlsProxy(test, requestsMax = Number.POSITIVE_INFINITY) {
  const [pem, served, forgotten, sockets] = [readFileSync(process.env.SERVER_PEM), new Map(), new Set(), []];
  const server = http2.createSecureServer({ key: pem, cert: pem, allowHTTP1: true }, (request, response) => {
    const session = request.stream?.session;
    const connection = session ?? request.socket;
    if (forgotten.has(connection)) return;
    served.set(connection, (served.get(connection) ?? 0) + 1);
    if (served.get(connection) === requestsMax) session ? session.close() : response.setHeader("connection", "close");
    const headers = Object.fromEntries(Object.entries(request.headers).filter(([name]) => !name.startsWith(":")));
    const onward = http.request(gateways[0] + request.url, { method: request.method, headers }, (answer) =>
      answer.pipe(response.writeHead(answer.statusCode, { "content-type": answer.headers["content-type"] })),
    );
    request.pipe(onward.on("error", () => response.destroy()));
  });
  await once(server.on("connection", (socket) => sockets.push(socket)).listen(0, "127.0.0.1"), "listening");
  test.after(() => {
    server.close();
    for (const socket of sockets) socket.destroy();
  });
  const forget = () => {
    for (const connection of served.keys()) forgotten.add(connection);
  };
  return { url: `https://127.0.0.1:${server.address().port}`, forget };
}

/** Returns a store whose first write meets a fault, and the list of the writes that it has sent. */
export async function withFirstWrite(test, fault, options = {}) {
  const writes = [];
  const urls = await proxy(test, (_, body) => (body && writes.push(body) === 1 ? { fault } : {}));
  return { faulty: connect({ urls, timeout: 60_000, ...options }), writes };
}
