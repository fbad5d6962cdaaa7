import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { getEventListeners } from "node:events";
import { test } from "node:test";
import * as rewind from "rewind-eventstore";
import {
  all,
  connect,
  deadUrl,
  event,
  gateways,
  onFetch,
  proxy,
  rejects,
  seeded,
  serve,
  store,
  stored,
  sum,
  unique,
  withFirstWrite,
} from "./support.js";

const { InvalidArgument, OutcomeUnknown, Unavailable } = rewind;
const problem = (response, status, code, fields = {}) =>
  response
    .writeHead(status, { "content-type": "application/problem+json" })
    .end(JSON.stringify({ status, code, detail: "as the test wants", retriable: status === 503, ...fields }));

test("each code of the gateway has its class", async () => {
  const description = await (await fetch(`${gateways[0]}/openapi.json`)).json();
  const classes = Object.entries(rewind).filter(([, kind]) => kind.prototype instanceof rewind.RewindError);

  assert.deepEqual(
    classes.map(([name]) => name).sort(),
    description.components.schemas.Problem.properties.code.enum.sort(),
  );
  for (const [name, Kind] of classes) assert.equal(new Kind().code, name);
});

test("a context's limit is named, is not tried again, and may hold an append only while the call waits", async (t) => {
  const waits = [];
  const urls = await serve(t, (request, response) => {
    waits.push(Number(request.headers.prefer.replace("wait=", "")));
    problem(response, 503, "Overloaded", { context: "team", limit: "rate" });
  });

  const appended = connect({ urls: [urls, `${urls}/b`], timeout: 60_000 }).append("s", [event()], { expected: 0 });

  await assert.rejects(appended, { code: "Overloaded", context: "team", limit: "rate" });
  assert.equal(waits.length, 1);
  assert.ok(waits[0] < 30); // With two gateways, a try has half of the time.
});

test("an unknown code has the base class", async (t) => {
  const urls = await serve(t, (_, response) => problem(response, 400, "New"));

  await assert.rejects(connect({ urls }).marks(), { constructor: rewind.RewindError, code: "New", status: 400 });
});

test("a conflict has the problem's fields", async () => {
  const stream = unique();
  await store.append(stream, [event()], { expected: 0 });

  const conflict = { constructor: rewind.WrongExpectedVersion, stream, expected: 0, actual: 1 };
  await assert.rejects(store.append(stream, [event()], { expected: 0 }), conflict);
});

test("marks are exact beyond 53 bits", async () => {
  const [mark, value] = [unique(), 2n ** 53n + 1n];

  await store.appendMany([], { marks: { [mark]: value } });

  assert.equal((await store.marks())[mark], value);
  const stale = { name: "StaleMark", mark, value: 5n, actual: value };
  await assert.rejects(store.appendMany([], { marks: { [mark]: 5 } }), stale);
  await rejects(store.appendMany([], { marks: { [mark]: 2 ** 53 } }), InvalidArgument, /bigint/);
});

test("bytes, text, metadata and tags come back as they were given", async () => {
  const stream = `${unique()} a+b&c=%2F/ü😀`;
  const bytes = new Uint8Array(300_000).map((_, index) => index);
  const fields = { id: randomUUID(), metadata: { by: "Zoë" }, tags: ["a b"] };

  await store.append(stream, [event(bytes), event("\u2028😀", fields), event(null)], { expected: 0 });

  const [binary, { id, metadata, tags, data }, nothing] = await all(store.read(stream));
  assert.deepEqual({ id, metadata, tags, data }, { ...fields, data: "\u2028😀" });
  assert.deepEqual([binary.data_base64, nothing.data], [Buffer.from(bytes).toString("base64"), null]);
  assert.deepEqual((await all(store.read(stream, { bytes: true })))[0].data, bytes);
});

test("data that JSON would change is refused", async () => {
  const stream = unique();
  const circle = {};
  circle.next = circle;
  const values = [Number.NaN, 1 / 0, new Map(), new Set(), new Date("?"), Buffer.from("a"), Promise.resolve(), circle];

  for (const value of [...values, "\ud83d"]) {
    await rejects(store.append(stream, [event({ list: [value] })], { expected: 0 }), InvalidArgument);
  }
  await rejects(store.append(stream, [{ type: "Added" }], { expected: 0 }), InvalidArgument, /no data/);
  assert.equal(await store.version(stream), 0);
});

test("a missing or mistyped option is refused", async () => {
  await rejects(store.append("s", [event()]), InvalidArgument, /expected/);
  await rejects(store.append("s", event(), { expected: 0 }), InvalidArgument, /array/);
  await rejects(store.append("s", [event()], { expected: 0, conditon: {} }), InvalidArgument, /conditon/);
  await rejects(store.handle("s", { ...sum, ID: "a" }), InvalidArgument, /ID/);
  await rejects(all(store.readAll({ typs: ["A"] })), InvalidArgument, /typs/);
  await rejects(all(store.readAll({ types: [] })), InvalidArgument, /empty/);
  await rejects(store.version("\ud83d"), InvalidArgument, /surrogate/);
  await rejects(store.version("s", { timeout: 1 / 0 }), InvalidArgument, /milliseconds/);
  for (const wrong of [{ urls: [] }, { urls: undefined }, { urls: "localhost:7073" }, { key: "secret" }, { url: "" }]) {
    assert.throws(() => connect({ urls: gateways, ...wrong }), InvalidArgument);
  }
});

test("deletions append their tombstones", async () => {
  const stream = unique();
  await store.append(stream, [event(1), event(2), event(3)], { expected: 0 });

  await store.erase(stream, [2], { expected: 3 });
  await store.truncateStream(stream, 2, { expected: 4, force: true });
  const left = await all(store.read(stream, { after: "start" }));
  const deleted = await store.deleteStream(stream, { expected: 5, force: true });

  assert.deepEqual(
    left.map((each) => each.erased ?? each.type),
    [true, "Added", "$erased", "$truncated"],
  );
  assert.equal(deleted.version, 6);
  await assert.rejects(all(store.read(stream)), { name: "EventsDeleted", first_version: 6 });
});

test("erasing fields keeps the rest, and no mistake erases the whole event", async () => {
  const stream = unique();
  await store.append(stream, [{ type: "Placed", data: { name: "Ada", cents: 990 } }], { expected: 0 });

  for (const fields of [undefined, null, [], "name"]) {
    await rejects(store.eraseFields(stream, "all", fields, { expected: 1 }), InvalidArgument, /fields/);
  }
  await rejects(store.erase(stream, "all", { expected: 1, fields: ["name"] }), InvalidArgument, /fields/);
  const erased = await store.eraseFields(stream, "all", ["name", "phone"], { expected: 1 });

  assert.deepEqual([erased.version, erased.matched], [2, { name: 1, phone: 0 }]);
  assert.deepEqual((await all(store.read(stream)))[0].data, { cents: 990 });
});

const tagged = (to, stream, tag, query) =>
  to.append(stream, [event(1, { tags: [tag] })], { expected: "any", condition: { query, prefix: stream } });
const part = (stream, expected) => ({ stream, events: [event()], expected });
const repeatable = {
  "an expected version": (to, stream) => to.append(stream, [event()], { expected: 0 }),
  idempotent: (to, stream) => to.append(stream, [event()], { expected: "any", idempotent: true }),
  "a condition on its own tag": (to, stream) => tagged(to, stream, "a", [{ types: ["Added"], tags: ["a"] }]),
  "versions and a mark": (to, stream) => to.appendMany([part(stream, 0)], { marks: { [stream]: 1 } }),
  "a mark": (to, stream) => rejects(to.appendMany([part(stream, "any")], { marks: { [stream]: 1 } }), rewind.StaleMark),
};
const unrepeatable = {
  "any version": (to, stream) => to.append(stream, [event()], { expected: "any" }),
  "a condition on another tag": (to, stream) => tagged(to, stream, "a", [{ tags: ["a", "b"] }]),
  "a condition on another type": (to, stream) => tagged(to, stream, "a", [{ types: ["Other"], tags: ["a"] }]),
  "a version for one stream only": (to, stream) => to.appendMany([part(stream, "any"), part(`${stream}2`, 0)]),
};

for (const [name, write] of Object.entries(repeatable)) {
  test(`a write with ${name} is sent again, and takes effect once`, async (t) => {
    const stream = unique();
    const { faulty, writes } = await withFirstWrite(t, "lose answer");

    await write(faulty, stream);

    assert.deepEqual([writes, await stored(stream)], [[writes[0], writes[0]], [1]]);
  });
}

for (const [name, write] of Object.entries(unrepeatable)) {
  test(`a write with ${name} is not sent again`, async (t) => {
    const stream = unique();
    const { faulty, writes } = await withFirstWrite(t, "bad gateway");

    await rejects(write(faulty, stream), OutcomeUnknown, /could write twice/);

    assert.deepEqual([writes.length, await stored(stream)], [1, [1]]);
  });
}

test("a deletion is sent again only with an expected version", async (t) => {
  const stream = unique();
  await store.append(stream, [event()], { expected: 0 });
  const deleteStream = async (expected) =>
    (await withFirstWrite(t, "bad gateway")).faulty.deleteStream(stream, { expected, force: true });

  assert.equal((await deleteStream(1)).version, 2);
  await rejects(deleteStream("any"), OutcomeUnknown, /could write twice/);
});

test("a deletion outlasts the gateway's wait for groups, and names those that are behind", async (t) => {
  let requests = 0;
  const behind = (_, response) =>
    setTimeout(problem, 200, response, 503, "GroupBehind", { groups: [`g${++requests}`] });
  const hasty = connect({ urls: [await serve(t, behind), await serve(t, behind)], timeout: 100 });

  await assert.rejects(hasty.deleteStream("s", { expected: 1 }), { name: "GroupBehind", groups: ["g1"] });
});

test("a refused connection has written nothing, so any write goes on to the next gateway", async () => {
  const [stream, dead] = [unique(), await deadUrl()];

  await rejects(connect({ urls: dead, timeout: 1000 }).append(stream, [event()], { expected: "any" }), Unavailable);
  await connect({ urls: [dead, gateways[1]] }).append(stream, [event()], { expected: "any" });

  assert.deepEqual(await stored(stream), [1]);
});

test("a host that cannot be reached has written nothing", async (t) => {
  const cause = Object.assign(new Error("connect EHOSTUNREACH"), { code: "EHOSTUNREACH", syscall: "connect" });
  t.mock.method(globalThis, "fetch", () => Promise.reject(new TypeError("fetch failed", { cause })));

  await rejects(onFetch().append("s", [event()], { expected: "any", timeout: 500 }), Unavailable);
});

test("a host name that the gateway does not serve is refused at once", async (t) => {
  const misnamed = connect({ urls: await proxy(t, () => ({ headers: { host: "gateway.test" } })) });
  const signal = AbortSignal.timeout(20_000);

  await rejects(misnamed.append("s", [event()], { expected: "any" }), rewind.BadRequest, /--credentials/);
  await rejects(all(misnamed.subscribe({ signal })), rewind.BadRequest);
  await rejects(misnamed.consume("group", assert.fail, { after: "start", signal }), rewind.BadRequest);
});

test("in Deno a body is a stream, which its fetch cannot send again by itself", async (t) => {
  const [stream, fetched] = [unique(), t.mock.method(globalThis, "fetch")];
  globalThis.Deno = {};
  t.after(() => delete globalThis.Deno);

  await onFetch().append(stream, [event("ü😀")], { expected: "any" });

  assert.ok(fetched.mock.calls[0].arguments[1].body instanceof ReadableStream);
  assert.deepEqual(await stored(stream), ["ü😀"]);
});

test("a call whose time is over sets no negative timer, of which newer versions of Node warn", async (t) => {
  const silent = connect({ urls: await serve(t, () => {}), timeout: 50 });
  const realTimeout = setTimeout;
  const timers = t.mock.method(globalThis, "setTimeout", (action, time, ...rest) =>
    realTimeout(action, time + 5, ...rest),
  );

  await rejects(silent.version("s"), Unavailable);

  assert.equal(Math.min(...timers.mock.calls.map((call) => call.arguments[1])), 0);
});

test("a browser is refused a write that it could repeat", async (t) => {
  const stream = unique();
  const real = ["navigator", "process"].map((name) => [name, Object.getOwnPropertyDescriptor(globalThis, name)]);
  const restore = () => {
    for (const [name, was] of real) Object.defineProperty(globalThis, name, was ?? { value: undefined });
  };
  t.after(restore);
  Object.defineProperty(globalThis, "navigator", { value: { userAgent: "Mozilla/5.0" }, configurable: true });
  delete globalThis.process;

  const appending = store.append(stream, [event()], { expected: "any" });
  restore();

  await rejects(appending, InvalidArgument, /browser/);
  assert.equal(await store.version(stream), 0);
});

test("a silent gateway is left, and later calls stay with the next", async (t) => {
  let requests = 0;
  const twoWays = connect({ urls: [await serve(t, () => requests++), gateways[0]], timeout: 6000 });

  assert.deepEqual([await twoWays.version(unique()), await twoWays.version(unique()), requests], [0, 0, 1]);
});

for (const [status, code, fields, thrown] of [
  [503, "Unavailable", {}, OutcomeUnknown],
  [403, "AccessDenied", {}, OutcomeUnknown],
  [410, "EventsDeleted", {}, OutcomeUnknown],
  [409, "WrongExpectedVersion", { expected: 1, actual: 0 }, OutcomeUnknown],
  [409, "WrongExpectedVersion", { expected: 1, actual: 2 }, rewind.WrongExpectedVersion],
]) {
  test(`after an unknown try, ${code} ${JSON.stringify(fields)} throws ${thrown.code}`, async (t) => {
    let requests = 0;
    const urls = await serve(t, (_, response) =>
      requests++ ? problem(response, status, code, fields) : problem(response, 504, "OutcomeUnknown"),
    );

    await rejects(connect({ urls, timeout: 1500 }).append("s", [event()], { expected: 1 }), thrown);
  });
}

test("a 200 from another server is no success", async (t) => {
  const other = connect({ urls: await serve(t, (_, response) => response.end("<html>")) });

  await rejects(other.append("s", [event()], { expected: 0 }), OutcomeUnknown, /not as a Rewind gateway/);
  await rejects(other.version("s"), Unavailable, /not as a Rewind gateway/);
});

test("an abort ends a call, and leaves no listener", async (t) => {
  let controller = new AbortController();
  const silent = connect({ urls: await serve(t, () => controller.abort(new RangeError("enough"))) });
  await store.version("s", { signal: controller.signal });
  assert.equal(getEventListeners(controller.signal, "abort").length, 0);

  await rejects(silent.version("s", { signal: controller.signal }), RangeError);
  await rejects(silent.append("s", [event()], { expected: 0, signal: controller.signal }), RangeError);
  controller = new AbortController();
  await rejects(silent.append("s", [event()], { expected: 0, signal: controller.signal }), OutcomeUnknown);
});

test("500 appends and commands each take effect once, or throw OutcomeUnknown", async (t) => {
  const random = seeded(7);
  const faults = ["lose request", "lose answer", "cut answer", "bad gateway"];
  const choose = () => ({ fault: faults[Math.floor(random() * 20)], gateway: gateways[Math.floor(random() * 2)] });
  const lossy = connect({ urls: await proxy(t, choose), timeout: 120_000 });
  const counts = { written: 0, unknown: 0 };

  async function write(worker) {
    const [log, counter, known] = [unique(), unique(), []];
    for (let number = 1; number <= 25; number++) {
      const options = [{ expected: "any" }, { expected: "any", idempotent: true }][number % 2];
      await lossy.append(log, [event(number)], options).then(
        () => counts.written++ + known.push(number),
        (error) => counts.unknown++ + assert.ok(error instanceof OutcomeUnknown && !options.idempotent, error),
      );
      const id = worker % 2 ? `command-${number}` : undefined;
      assert.equal((await lossy.handle(counter, { ...sum, id, decide: () => [event(1)] })).state, number);
    }
    const logged = await stored(log);
    assert.equal(new Set(logged).size, logged.length);
    assert.deepEqual(
      known,
      logged.filter((each) => known.includes(each)),
    );
    assert.equal(await store.version(counter), 25);
  }
  await Promise.all(Array.from({ length: 20 }, (_, worker) => write(worker)));

  assert.ok(counts.unknown > 10 && counts.written + counts.unknown === 500, JSON.stringify(counts));
});

test("a bigint is stored as an integer, and each integer beyond the safe ones is read as a bigint", async () => {
  const stream = unique();
  const large = [2n ** 53n, -(2n ** 63n), 1234567890123456789n];
  const data = { large, safe: 2 ** 53 - 1, fraction: 0.1234567890123456, text: 'a\\":12345678901234567890' };

  await store.append(stream, [event(data, { metadata: { large } }), event(2n ** 64n)], { expected: 0 });

  const [first, second] = await all(store.read(stream));
  assert.deepEqual([first.data, first.metadata, second.data], [data, { large }, 2n ** 64n]);
  const [, { data: bytes }] = await all(store.read(stream, { bytes: true }));
  assert.equal(Buffer.from(bytes).toString(), "18446744073709551616");
  for await (const { events } of store.subscribe({ stream })) {
    if (events.length) return assert.deepEqual(events[0].data, data);
  }
});
