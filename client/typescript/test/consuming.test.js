import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { test } from "node:test";
import { covers, InvalidArgument, Park } from "rewind-eventstore";
import { connect, deferred, event, gateways, onFetch, proxy, rejects, seeded, store, unique } from "./support.js";

/** Fills streams, and returns a function that consumes them through a proxy, which records the answers. */
async function groupOf(t, streams, length, choose = () => {}, onError = () => {}, open = connect) {
  const [prefix, group, stop] = [`${randomUUID()}-`, randomUUID(), new AbortController()];
  for (let number = 0; number < streams; number++) {
    await store.append(
      prefix + number,
      Array.from({ length }, () => event(number)),
      { expected: 0 },
    );
  }
  const [answers, errors] = [{ ack: [], nack: [], park: [], release: [], extend: [] }, []];
  const urls = await proxy(t, (url, body) => {
    for (const [kind, list] of Object.entries(JSON.parse(body))) answers[kind].push(...list);
    return choose(url, body, answers);
  });
  const worker = open({ urls, onError: (error) => onError(errors.push(error)) });
  t.after(() => stop.abort());
  const consume = (handler, options) =>
    worker.consume(group, handler, { after: "start", prefix, signal: stop.signal, ...options });
  return { consume, stop, answers, errors };
}

test("handlers run at once up to the limit, each stream's in order, and the last ones end after an abort", async (t) => {
  const { consume, stop, answers } = await groupOf(t, 6, 3);
  const [seen, full] = [Array.from({ length: 6 }, () => []), deferred()];
  let [running, most] = [0, 0];

  await consume(
    async ({ data, version }) => {
      most = Math.max(most, ++running);
      if (running === 3) full.resolve();
      await full.promise;
      seen[data].push(version);
      if (seen.flat().length === 18) stop.abort();
      await store.version("other");
      running--;
    },
    { concurrency: 3 },
  );

  assert.deepEqual([seen, most, running, answers.ack.length], [seen.map(() => [1, 2, 3]), 3, 0, 18]);
});

test("a failure is reported and comes again later, and Park parks whatever its reason is", async (t) => {
  const { consume, stop, answers, errors } = await groupOf(t, 1, 2);
  const calls = [];

  await consume(
    ({ version }, { attempt }) => {
      calls.push([version, attempt]);
      if (version === 1 && attempt < 3) throw "not even an error";
      if (version === 1) throw new Park(`\ud83d\n${"😀".repeat(5000)}`);
      stop.abort();
    },
    { retryAfter: 10 },
  );

  assert.deepEqual(calls, [
    [1, 1],
    [1, 2],
    [1, 3],
    [2, 1],
  ]);
  assert.deepEqual(
    answers.nack.map((each) => each.retry_after),
    [0.01, 0.02],
  );
  assert.deepEqual(
    [answers.park.length, errors.map((each) => each.cause)],
    [1, ["not even an error", "not even an error"]],
  );
});

test("a slow handler keeps its lease", async (t) => {
  const outlasted = deferred();
  const { consume, stop, answers } = await groupOf(t, 1, 1, (_, __, { extend }) => {
    if (extend.length === 4) outlasted.resolve();
  });

  await consume(() => outlasted.promise.then(() => stop.abort()), { lease: 3000, concurrency: 2 });

  assert.deepEqual(answers.ack, [answers.extend[0]]);
});

for (const [cause, options, choose] of [
  ["its timeout", { handlerTimeout: 50 }],
  ["extensions that are lost", {}, (_, body) => ({ fault: body.includes("extend") && "lose request" })],
]) {
  test(`a handler that is aborted by ${cause} is not acknowledged, although it returns`, async (t) => {
    const { consume, stop, answers, errors } = await groupOf(t, 1, 1, choose);
    const attempts = [];

    await consume((_, { attempt, signal }) => (attempts.push(attempt) === 1 ? once(signal, "abort") : stop.abort()), {
      lease: 2000,
      ...options,
    });

    assert.deepEqual([attempts, answers.ack.length], [[1, 2], 1]);
    assert.match(errors[0].message, /was aborted/);
  });
}

test("a handler is aborted when the gateway refuses to extend its lease", async (t) => {
  const { consume, stop, answers, errors } = await groupOf(t, 1, 1, async (url, body) => {
    const { extend: release } = JSON.parse(body);
    const headers = { "content-type": "application/json" };
    if (release) await fetch(gateways[0] + url, { method: "POST", headers, body: JSON.stringify({ release }) });
  });

  const handler = (_, { signal }) => once(signal, "abort").then(() => stop.abort());
  await consume(handler, { lease: 3000, handlerTimeout: 20_000 });

  assert.deepEqual([errors[0].cause.message, answers.ack], ["its lease was not extended", []]);
});

test("a handler that never ends does not stop its worker", async (t) => {
  const { consume, stop } = await groupOf(t, 2, 1);
  let calls = 0;

  await consume(() => (++calls === 1 ? new Promise(() => {}) : stop.abort()), { handlerTimeout: 50 });

  assert.equal(calls, 2);
});

test("an answer that is late, because its handler has blocked the event loop, is reported", async (t) => {
  const { consume, stop, errors } = await groupOf(t, 1, 1);
  const block = () => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 2000);

  await consume((_, { attempt }) => (attempt === 1 ? block() : stop.abort()), { lease: 1000 });

  assert.match(errors[0].message, /1 answered events had no lease/);
});

test("an onError that throws stops neither the worker nor its answers", async (t) => {
  const warn = t.mock.method(console, "warn", () => {});
  const { consume, stop, answers } = await groupOf(t, 1, 1, undefined, assert.fail);

  await consume((_, { attempt }) => (attempt === 1 ? assert.fail() : stop.abort()), { retryAfter: 1 });

  assert.deepEqual([answers.nack.length, answers.ack.length, warn.mock.callCount()], [1, 1, 1]);
});

test("a slow handler keeps no memory for the events that pass it", async (t) => {
  const { consume, stop } = await groupOf(t, 2, 10);
  const [racers, passed, race] = [[], deferred(), Promise.race.bind(Promise)];
  t.mock.method(Promise, "race", (promises) => racers.push(...promises) && race(promises));
  const handler = ({ data, version }) => (data ? version === 10 && passed.resolve(stop.abort()) : passed.promise);

  await consume(handler, { concurrency: 2 });

  const raced = racers.filter((each) => each instanceof Promise);
  assert.equal(new Set(raced).size, raced.length, "each race leaves a reaction on a promise that stays pending");
});

test("a page that is on its way at an abort is released", async (t) => {
  const { consume, stop, answers } = await groupOf(t, 1, 1, undefined, undefined, onFetch);
  const realFetch = fetch;
  t.mock.method(globalThis, "fetch", async (url, options) => {
    const response = await realFetch(url, options);
    const page = await response.clone().json();
    if (page.events?.length) stop.abort();
    options.signal.throwIfAborted();
    return response;
  });

  await consume(assert.fail);

  assert.deepEqual([answers.release.length, answers.nack], [1, []]);
});

test("nothing new is taken during a last attempt", async (t) => {
  const polls = [];
  const { consume, stop } = await groupOf(t, 1, 1, (url) => void (url.includes("limit=0") || polls.push(url)));
  let during;

  await consume(
    async (_, { attempt }) => {
      if (attempt === 1) throw new Error("again");
      const before = polls.length;
      await store.append(unique(), [event()], { expected: 0 });
      during = polls.length - before;
      stop.abort();
    },
    { concurrency: 4, maxAttempts: 2, retryAfter: 1 },
  );

  assert.equal(during, 0);
});

test("a last attempt that hangs holds the other streams back only for a while", async (t) => {
  const { consume, stop, answers } = await groupOf(t, 1, 1);
  const other = deferred();

  await consume(
    async ({ stream }, { attempt }) => {
      if (stream.endsWith("-other")) return other.resolve();
      if (attempt === 1) throw new Error("again");
      await store.append(`${stream}-other`, [event()], { expected: 0 });
      await other.promise;
      stop.abort();
    },
    { concurrency: 4, maxAttempts: 2, retryAfter: 1, handlerTimeout: 60_000 },
  );

  assert.equal(answers.ack.length, 2);
});

test("behind a balancer that loses requests and answers, no event is lost or overtaken", async (t) => {
  const random = seeded(3);
  const faults = ["lose request", "lose answer", "bad gateway"];
  const choose = () => ({ fault: faults[Math.floor(random() * 30)], gateway: gateways[Math.floor(random() * 2)] });
  const { consume, stop } = await groupOf(t, 8, 4, choose);
  const [reached, gaps] = [Array(8).fill(0), []];

  const handler = ({ data, version }) => {
    if (version > reached[data] + 1) gaps.push([data, version]);
    reached[data] = Math.max(reached[data], version);
    if (reached.every((each) => each === 4)) stop.abort();
  };
  await Promise.all([1, 2, 3].map(() => consume(handler, { concurrency: 4, lease: 2000, maxAttempts: 100 })));

  assert.deepEqual(gaps, []);
});

test("an abort ends a waiting poll, and wrong options are thrown", async (t) => {
  const { consume, stop } = await groupOf(t, 0, 0, () => stop.abort());

  for (const wrong of [{ concurrency: 0 }, { lease: 30 }, { types: [] }]) {
    await rejects(consume(assert.fail, wrong), InvalidArgument);
  }
  await consume(assert.fail);
  await rejects(store.consume("group", assert.fail, { after: "now", tags: ["a"] }), InvalidArgument, /tag/);
  for (const options of [undefined, {}, { after: null }])
    await rejects(store.consume("group", assert.fail, options), InvalidArgument, /give after: "now"/);
});

test("an answer that does not get through frees its slot, and is still sent before consume returns", async (t) => {
  const [stop, receipts, acked] = [new AbortController(), ["a", "b"], []];
  t.mock.method(globalThis, "fetch", async (_, { body }) => {
    const { ack } = JSON.parse(body);
    if (ack?.includes("a") && !acked.length) return new Response("", { status: 502 });
    acked.push(...(ack ?? []));
    return Response.json({ events: ack ? [] : [{ receipt: receipts.shift(), attempt: 1 }], stale: [] });
  });

  await onFetch({ timeout: 50 }).consume("g", () => receipts.length || stop.abort(), {
    after: "start",
    signal: stop.signal,
  });

  assert.deepEqual(acked, ["b", "a"]);
});

test("without an extension, a handler goes on only while the gateway accepts its answer", async (t) => {
  const [stop, ended, acked, aborted] = [new AbortController(), deferred(), [], []];
  const events = ["kept", "short", "lost"].map((receipt) => ({ receipt, data: receipt, attempt: 1 }));
  t.mock.method(globalThis, "fetch", async (_, { body }) => {
    const { ack = [], extend = [] } = JSON.parse(body);
    acked.push(...ack);
    return Response.json({ events: events.splice(0), stale: extend, expiring: { kept: 60, short: 0.05 } });
  });
  const handler = ({ data }, { signal }) => {
    stop.abort();
    signal.onabort = () => aborted.push(data) === 2 && ended.resolve();
    return ended.promise;
  };

  await onFetch().consume("g", handler, { after: "start", lease: 3000, concurrency: 3, signal: stop.signal });

  assert.deepEqual([aborted, acked], [["lost", "short"], ["kept"]]);
});

test("a whole stream's tombstone covers expired versions too, and in a group none of a later event", async () => {
  const [stream, stop] = [unique(), new AbortController()];
  await store.append(stream, [event()], { expected: 0 });
  await store.deleteStream(stream, { expected: "any", force: true });
  await store.append(stream, [event()], { expected: 2 });
  const coveredBy = (tombstone) => [1, 3, 4].filter((version) => covers(tombstone, version));
  const found = [];

  for (const bytes of [false, true]) {
    for await (const { events } of store.subscribe({ prefix: stream, bytes })) {
      if (events.length && found.push(coveredBy(events[0]))) break;
    }
  }
  const handler = (each) => (each.is_tombstone ? found.push(coveredBy(each)) : stop.abort());
  await store.consume(randomUUID(), handler, { after: "start", prefix: stream, signal: stop.signal });
  for await (const each of store.read(stream, { after: "start" })) if (each.is_tombstone) found.push(coveredBy(each));

  assert.deepEqual(found, [[1, 3, 4], [1, 3, 4], [1, 4], [1]]);
});
