// What both transports must do with connections and responses. All other tests run on both too.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { AccessDenied, InvalidArgument, OutcomeUnknown, Unavailable } from "rewind-eventstore";
import { all, connect, deferred, event, gateways, rejects, serve, store, tlsProxy, unique } from "./support.js";

const JSON_TYPE = { "content-type": "application/json" };
const EVENT_STREAM = { "content-type": "text/event-stream" };
const PAGE = 'data: {"events":[],"checkpoint":"c"}\n\n';

test("only the default transport calls fetch", async (t) => {
  const { mock } = t.mock.method(globalThis, "fetch");

  await store.version(unique());

  assert.equal(mock.callCount(), process.env.TRANSPORT === "nodeHttp" ? 0 : 1);
  assert.throws(() => connect({ urls: gateways, transport: "node" }), InvalidArgument);
});

test("calls one after the other reuse their connections", async (t) => {
  const sockets = new Set();
  const urls = await serve(t, (request, response) => {
    sockets.add(request.socket);
    response.writeHead(200, JSON_TYPE).end('{"version":1}');
  });
  const own = connect({ urls });

  for (let calls = 0; calls < 20; calls++) await own.version("s");

  assert.ok(sockets.size <= 2, `${sockets.size} connections`);
});

// The next two tests fail if Node's `fetch` speaks HTTP/2, as it would if undici's global dispatcher got another name.

test("no append fails when a proxy that offers HTTP/2 closes its connections gracefully", async (t) => {
  const [own, stream] = [connect({ urls: (await tlsProxy(t, 10)).url, timeout: 60_000 }), unique()];
  const appendSome = async () => {
    for (let count = 0; count < 10; count++) await own.append(stream, [event()], { expected: "any" });
  };

  await Promise.all(Array.from({ length: 16 }, appendSome));

  assert.equal(await store.version(stream), 160);
});

test("a connection that has fallen silent is not used again", async (t) => {
  const { url, forget } = await tlsProxy(t);
  const own = connect({ urls: url, timeout: 30_000, onError: () => {} });
  await own.version("s");
  await setImmediate(); // The connection is free again.
  forget();

  await own.version("s", { timeout: 500 }).catch((error) => assert.ok(error instanceof Unavailable));

  assert.equal(await own.version(unique()), 0);
});

test("a character that is split between two packets stays whole", async (t) => {
  const bytes = Buffer.from('{"events":[{"data":"😀","version":1}],"more":false}');
  const urls = await serve(t, (_, response) => {
    response.writeHead(200, JSON_TYPE).write(bytes.subarray(0, 22), () => response.end(bytes.subarray(22)));
  });

  for await (const each of connect({ urls }).read("s")) return assert.equal(each.data, "😀");
  assert.fail("no event");
});

test("a redirection is not followed, and a switch of protocols is no answer", async (t) => {
  for (const status of [307, 101]) {
    const headers = { location: `${gateways[0]}/v1/append`, connection: "upgrade", upgrade: "other" };
    const urls = await serve(t, (_, response) => response.writeHead(status, headers).end());

    await rejects(connect({ urls }).append("s", [event()], { expected: "any" }), OutcomeUnknown);
  }
});

test("a timeout closes the connection, before the response and in the middle of it", async (t) => {
  for (const begin of [() => {}, (response) => response.writeHead(200, JSON_TYPE).write("{")]) {
    const closed = deferred();
    const urls = await serve(t, (_, response) => {
      closed.resolve(once(response, "close"));
      begin(response);
    });

    await rejects(connect({ urls, timeout: 2000 }).version("s"), Unavailable, /did not answer within/);
    await closed.promise;
  }
});

test("leaving a subscription closes its connection", async (t) => {
  const closed = deferred();
  const urls = await serve(t, (_, response) => {
    closed.resolve(once(response, "close"));
    response.writeHead(200, EVENT_STREAM).write(PAGE);
  });

  for await (const _ of connect({ urls }).subscribe()) break;

  await closed.promise;
});

test("a subscription whose response ends with a problem throws that, and nothing else", async (t) => {
  const problem = '{"code":"AccessDenied","status":403,"detail":"the user was removed"}';
  const urls = await serve(t, (_, response) => {
    response.writeHead(200, EVENT_STREAM).end(`${PAGE}event: problem\ndata: ${problem}\n\n`);
  });

  await rejects(all(connect({ urls }).subscribe()), AccessDenied);

  await setImmediate(); // An error event without a listener would end the process by now.
});

test("an abort ends a subscription whose response has ended meanwhile", { timeout: 60_000 }, async (t) => {
  const [stop, served] = [new AbortController(), deferred()];
  const urls = await serve(t, (_, response) => {
    response.writeHead(200, EVENT_STREAM).write(PAGE);
    served.resolve(response);
  });

  for await (const _ of connect({ urls }).subscribe({ signal: stop.signal })) {
    await once((await served.promise).end("\n"), "close");
    await store.version(unique()); // The end arrives during this call.
    stop.abort();
  }
});
