import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { ConditionFailed, ContextNotFound, EventsDeleted, InvalidArgument, Unavailable } from "rewind-eventstore";
import { all, connect, deferred, event, gateways, proxy, rejects, serve, store, sum, unique } from "./support.js";

const numbers = (count) => Array.from({ length: count }, (_, index) => index + 1);
const versions = async (events) => (await all(events)).map((each) => each.version);

async function streamOf(count, fields) {
  const stream = unique();
  await store.append(
    stream,
    numbers(count).map((each) => event(each, fields)),
    { expected: 0 },
  );
  return stream;
}

test("reads go over pages in both directions", async () => {
  const stream = await streamOf(2100);

  for (const read of [
    (options) => store.read(stream, options),
    (options) => store.readAll({ prefix: stream, ...options }),
  ]) {
    assert.deepEqual(await versions(read({})), numbers(2100));
    assert.deepEqual(await versions(read({ reverse: true })), numbers(2100).reverse());
    assert.deepEqual(await versions(read({ limit: 1001 })), numbers(1001));
    assert.deepEqual(await versions(read({ limit: 0 })), []);
  }
  assert.deepEqual(await versions(store.read(stream, { after: 2, before: 5, reverse: true })), [4, 3]);
  const { token } = await store.append(stream, [event()], { expected: 2100 });
  assert.deepEqual(await versions(store.read(stream, { consistency: "any", atLeast: token })), numbers(2101));
  assert.deepEqual(await versions(store.read(stream, { consistency: "leader" })), numbers(2101));
  assert.deepEqual(await versions(store.readAll({ prefix: stream, until: new Date(0) })), []);
});

test("streams are listed by prefix, over pages", async () => {
  const prefix = `{${unique()}}ä +&`;
  const names = numbers(1001).map((each) => prefix + each);
  await store.appendMany(names.map((stream) => ({ stream, events: [event()], expected: 0 })));

  assert.deepEqual(await all(store.streams(prefix)), names.sort());
  assert.deepEqual(await all(store.streams(`${prefix}x`)), []);
  await assert.rejects(all(store.streams({ prefix })), InvalidArgument);
});

test("an option that is null counts as absent, and not as the text null", async () => {
  const prefix = await streamOf(2);

  assert.equal((await all(store.readAll({ prefix, after: null, types: null }))).length, 2);
});

test("a read continues at its checkpoint, and has a condition only at its end", async () => {
  const stream = await streamOf(3, { tags: ["seat:1"] });
  const filter = { prefix: stream, query: [{ tags: ["seat:1"] }] };
  const first = store.readAll({ ...filter, limit: 2 });

  assert.deepEqual(await versions(first), [1, 2]);
  assert.throws(() => first.condition, InvalidArgument);
  await rejects(all(first), InvalidArgument, /begun/);
  const rest = store.readAll({ ...filter, after: first.checkpoint });
  for await (const each of rest) assert.throws(() => [each, rest.condition], InvalidArgument);

  const book = () =>
    store.append(stream, [event(0, { tags: ["seat:1"] })], { expected: "any", condition: rest.condition });
  assert.equal((await book()).version, 4);
  await rejects(book(), ConditionFailed);
});

for (const by of ["stream", "prefix"]) {
  test(`a subscription by ${by} resumes after broken connections, also from now`, async (t) => {
    const stream = await streamOf(1);
    const responses = [];
    const urls = await serve(t, async (request, response) => {
      const upstream = new AbortController();
      response.on("close", () => upstream.abort());
      const answer = await fetch(gateways[responses.push(response) % 2] + request.url, { signal: upstream.signal });
      response.writeHead(answer.status, { "content-type": answer.headers.get("content-type") });
      await answer.body.pipeTo(new WritableStream({ write: (bytes) => response.write(bytes) })).catch(() => {});
    });
    const [seen, errors] = [[], []];

    for await (const page of connect({ urls, onError: (error) => errors.push(error) }).subscribe({
      [by]: stream,
      after: "now",
    })) {
      seen.push(...page.events.map((each) => each.version));
      if (seen.length >= 4) break;
      if (responses.length > 1 && !page.events.length) continue;
      responses.at(-1).destroy();
      await store.append(stream, [event()], { expected: "any" });
    }

    assert.deepEqual(seen.slice(0, 4), [2, 3, 4, 5]);
    assert.ok(responses.length > 2 && errors[0] instanceof Unavailable);
  });
}

test("a stream's checkpoint is its token, because retention lets versions begin again", async () => {
  const stream = await streamOf(2);
  const firstPage = async (after) => {
    for await (const page of store.subscribe({ stream, after })) if (page.events.length) return page;
  };

  const { checkpoint } = await firstPage(1);
  await store.append(stream, [event()], { expected: 2 });

  assert.match(checkpoint, /\//);
  assert.equal((await firstPage(checkpoint)).events[0].version, 3);
});

test("messages may be cut anywhere, and one that is cut off is not yielded", async (t) => {
  const afters = [];
  const message = (number) => `id: ${number}\r\ndata: {"events":[{"data":"ü😀"}],"checkpoint":"${number}"}\r\n\r\n`;
  const urls = await serve(t, async (request, response) => {
    const number = afters.push(new URL(request.url, urls).searchParams.get("after"));
    response.writeHead(200, { "content-type": "text/event-stream" });
    for (const byte of Buffer.from(`: comment\n\n${message(number)}${message(9).trim()}\n`)) {
      response.write(Buffer.of(byte));
      await setImmediate();
    }
    response.end();
  });
  const pages = [];

  for await (const page of connect({ urls, onError: () => {} }).subscribe()) if (pages.push(page) === 2) break;

  assert.deepEqual(
    pages.map((page) => page.checkpoint + page.events[0].data),
    ["1ü😀", "2ü😀"],
  );
  assert.deepEqual(afters, [null, "1"]);
});

test("a subscription leaves a connection that has become silent", async (t) => {
  const requests = [];
  const urls = await serve(t, (request, response) => {
    response.writeHead(200, { "content-type": "text/event-stream" });
    response.write(`data: {"events":[],"checkpoint":"${requests.push(request.url)}"}\n\n`);
  });
  const realTimeout = setTimeout;
  t.mock.method(globalThis, "setTimeout", (action, time) => realTimeout(action, time === 30_000 ? 500 : time));

  for await (const page of connect({ urls, onError: () => {} }).subscribe()) if (page.checkpoint !== "1") break;

  assert.match(requests.at(-1), /after=1/);
});

test("a subscription ends at an abort, and throws what a reconnection cannot cure", async () => {
  const controller = new AbortController();

  for await (const page of store.subscribe({ stream: unique(), signal: controller.signal })) {
    if (page.caught_up) setTimeout(() => controller.abort());
  }

  await rejects(all(connect({ urls: gateways, context: "missing" }).subscribe()), ContextNotFound);
});

test("rival commands each decide on the state before them", async () => {
  const stream = unique();
  const count = { ...sum, evolve: (state) => state + 1, decide: async (state) => [event(state + 1)] };

  await Promise.all(numbers(8).map(() => store.handle(stream, count)));

  assert.deepEqual(
    (await all(store.read(stream))).map((each) => each.data),
    numbers(8),
  );
});

test("a repeated command returns its first outcome, also after later events", async () => {
  const stream = await streamOf(999);
  const command = { ...sum, id: "a", decide: () => [event(1), event(2)] };
  const first = await store.handle(stream, command);
  await store.append(stream, [event(100)], { expected: 1001 });

  assert.deepEqual(await store.handle(stream, { ...command, decide: assert.fail }), { ...first, isRepeated: true });
  const { token, ...outcome } = first;
  assert.deepEqual(outcome, { events: [event(1), event(2)], state: 499_503, version: 1001, isRepeated: false });
  for (const id of ["", null, "\ud83d", "00000000-0000-0000-0000-000000000000"]) {
    await rejects(store.handle(stream, { ...command, id }), InvalidArgument);
  }
});

test("new events are folded as a reader gets them, and not written if that fails", async () => {
  const stream = unique();
  const command = { ...sum, initial: () => "", evolve: (_, each) => each.data, decide: () => [event(new Date(0))] };

  await rejects(store.handle(stream, { ...command, evolve: (_, each) => each.data.getTime() }), TypeError);
  await rejects(store.handle(stream, { ...command, decide: () => {} }), InvalidArgument, /array/);

  const { token, ...outcome } = await store.handle(stream, command);
  assert.deepEqual(outcome, {
    events: [event("1970-01-01T00:00:00.000Z")],
    state: "1970-01-01T00:00:00.000Z",
    version: 1,
    isRepeated: false,
  });
});

test("a command accepts an imported truncation that has deleted nothing", async () => {
  const stream = await streamOf(2);
  const copied = { type: "$truncated", data: { before: 1 }, metadata: { time: "2026-01-01T00:00:00.000000Z" } };
  await store.append(stream, [copied], { expected: 2 });

  assert.equal((await store.handle(stream, sum)).version, 3);
});

test("a command folds no part of a stream unasked", async () => {
  const [truncated, erased, imported] = [await streamOf(3), await streamOf(3), await streamOf(2)];
  await store.truncateStream(truncated, 2, { expected: 3, force: true });
  await store.erase(erased, [1], { expected: 3 });
  const copied = { type: "$truncated", data: { before: 2 }, metadata: { time: "2026-01-01T00:00:00.000000Z" } };
  await store.append(imported, [event(2), copied], { expected: 2 });

  for (const [stream, option] of [
    [truncated, "partial"],
    [erased, "erased"],
    [imported, "partial"],
  ]) {
    await rejects(store.handle(stream, sum), EventsDeleted, new RegExp(`${option}: true`));
    const { token, ...outcome } = await store.handle(stream, { ...sum, [option]: true });
    assert.deepEqual(outcome, { events: [], state: 5, version: 4, isRepeated: false });
  }
});

test("an erasure between two pages starts the command's read again", async (t) => {
  const stream = await streamOf(1001);
  let erasure;
  const urls = await proxy(t, async (url) => {
    if (url.includes("after=1000")) erasure ??= store.erase(stream, [1], { expected: 1001 });
    await erasure;
  });

  const outcome = await connect({ urls, timeout: 60_000 }).handle(stream, { ...sum, erased: true });

  assert.deepEqual([outcome.state, outcome.version], [(1001 * 1002) / 2 - 1, 1002]);
});

test("old tombstones on many pages start the command's read again only once", async (t) => {
  const stream = await streamOf(1000);
  await store.erase(stream, [1], { expected: 1000 });
  await store.append(stream, Array(1000).fill(event(0)), { expected: 1001 });
  await store.erase(stream, [2], { expected: 2001 });
  let starts = 0;
  const urls = await proxy(t, (url) => void (url.includes("after=start") && starts++));

  const outcome = await connect({ urls, timeout: 60_000 }).handle(stream, { ...sum, erased: true });

  assert.deepEqual([outcome.state, outcome.version, starts], [(1000 * 1001) / 2 - 3, 2002, 2]);
});

test("a command whose time is over writes nothing", async () => {
  const stream = unique();
  const late = deferred();
  const decide = () => {
    setTimeout(late.resolve, 2000, [event()]);
    return late.promise;
  };

  await assert.rejects(store.handle(stream, { ...sum, decide, timeout: 2000 }), { name: "DeadlineExceeded" });

  assert.equal(await store.version(stream), 0);
});

for (const by of ["stream", "prefix"]) {
  test(`an awaited subscription from now, by ${by}, gets what is appended before its first page is taken`, async () => {
    const stream = await streamOf(1);
    const pages = await store.subscribe({ [by]: stream, after: "now" });

    await store.append(stream, [event()], { expected: 1 });
    await pages.next();
    await store.append(stream, [event()], { expected: 2 });

    for await (const { events } of pages) if (events.length) return assert.equal(events[0].version, 2);
  });
}
