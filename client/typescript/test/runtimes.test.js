// The package inside other programs: frameworks that replace `fetch`, test tools, proxies, and bursts of calls.

import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { runInNewContext } from "node:vm";
import { DeadlineExceeded, InvalidArgument, OutcomeUnknown, TooLarge, Unavailable } from "rewind-eventstore";
import { all, connect, deferred, event, gateways, onFetch, rejects, serve, store, stored, unique } from "./support.js";

test("no request may be cached by Next.js, which gets back what it throws to stop prerendering", async (t) => {
  const thrown = Object.assign(new Error("dynamic"), { digest: "DYNAMIC_SERVER_USAGE" });
  const fetched = t.mock.method(globalThis, "fetch", () => Promise.reject(thrown));
  const store = onFetch();

  await assert.rejects(store.erase("s", "all", { expected: "any" }), thrown);
  await assert.rejects(store.version("s"), thrown);
  await assert.rejects(all(store.subscribe()), thrown);
  await assert.rejects(store.consume("g", assert.fail, { after: "start" }), thrown);

  assert.deepEqual(
    fetched.mock.calls.map((call) => call.arguments[1].next.revalidate),
    [0, 0, 0, 0],
  );
});

test("content that JSON does not see is refused, also from another realm, and is not shown", async () => {
  const form = new FormData();
  form.set("a", "secret");
  const web = [form, new URLSearchParams(form), new Headers(form), new Blob(["secret"]), new Response("secret")];

  for (const value of [...web, ...runInNewContext("[new Map(), new Date(NaN), [1].values()]")]) {
    await rejects(store.append(unique(), [event({ value })], { expected: 0 }), InvalidArgument, /"value" \(\w+ ?\w*\)/);
  }
  await rejects(store.appendMany([], { marks: new Map([["a", 1]]) }), InvalidArgument, /Map/);
  await rejects(all(store.readAll({ types: new Set(["Added"]) })), InvalidArgument, /Set/);
});

test("errors, empty forms and the bytes of another realm are stored", async () => {
  const stream = unique();
  const ofHttp = Object.assign(new Error("b"), { status: 402, headers: new Headers({ a: "secret" }) });
  const values = [
    new Error("a\ud83d"),
    ofHttp,
    new FormData(),
    ...runInNewContext("[TypeError('c'), Uint8Array.of(55)]"),
  ];

  await store.append(
    stream,
    values.map((each) => event(each)),
    { expected: 0 },
  );

  assert.deepEqual(await stored(stream), [
    { name: "Error", message: "a\ufffd" },
    { status: 402, headers: {} },
    {},
    { name: "TypeError", message: "c" },
    7,
  ]);
});

test("calls beyond 256 wait, share a listener, and are not sent if they end in the queue", async (t) => {
  const [answer, { signal }, hasty] = [deferred(), new AbortController(), new AbortController()];
  const { mock } = t.mock.method(globalThis, "fetch", () => answer.promise.then(() => Response.json({ version: 1 })));
  mock.mockImplementationOnce(async () => new Response("", { status: 502 }));
  const store = onFetch();
  const append = (options) => store.append("s", [event()], { expected: 0, signal, ...options });
  t.after(() => answer.resolve());

  const tried = rejects(append({ timeout: 2000 }), OutcomeUnknown);
  const burst = Array.from({ length: 300 }, append);
  const aborted = append({ signal: hasty.signal });
  await setImmediate();

  assert.equal(getEventListeners(signal, "abort").length, 1);
  hasty.abort(new RangeError("enough"));
  await Promise.all([tried, rejects(aborted, RangeError), rejects(append({ timeout: 20 }), DeadlineExceeded)]);
  assert.equal(mock.callCount(), 1 + 256);
  answer.resolve();
  await Promise.all(burst);
  assert.deepEqual([mock.callCount(), getEventListeners(signal, "abort").length], [1 + 300, 0]);
});

test("a proxy's 413 has written nothing", async (t) => {
  const urls = await serve(t, (_, response) => response.writeHead(413).end("<html>"));

  await rejects(connect({ urls }).append("s", [event()], { expected: 0 }), TooLarge, /proxy/);
});

test("after a proxy's 404 all calls go to the next gateway, except a write that could take effect twice", async (t) => {
  const urls = [await serve(t, (_, response) => response.writeHead(404).end()), gateways[0]];
  const fresh = () => connect({ urls, timeout: 60_000, onError: () => {} });
  const [stream, stop] = [unique(), new AbortController()];

  await rejects(fresh().append(stream, [event(1)], { expected: "any" }), OutcomeUnknown);
  await fresh().append(stream, [event(2)], { expected: 0 });
  for await (const page of fresh().subscribe({ stream })) if (page.events.length) break;
  await fresh().consume(stream.slice(1, -1), () => stop.abort(), {
    after: "start",
    prefix: stream,
    signal: stop.signal,
  });

  assert.deepEqual(await stored(stream), [2]);
});

test("a 404 from all URLs is thrown only if none has ever worked", async (t) => {
  const statuses = [404, 404, 404, 404, 200, 404, 404, 404, 200];
  t.mock.method(globalThis, "fetch", async () => Response.json({ version: 7 }, { status: statuses.shift() }));
  const fresh = onFetch();

  await rejects(fresh.consume("g", assert.fail, { after: "start" }), Unavailable, /404/);
  await rejects(all(fresh.subscribe()), Unavailable, /404/);

  assert.deepEqual([await fresh.version("s"), await fresh.version("s"), statuses], [7, 7, []]);
});
