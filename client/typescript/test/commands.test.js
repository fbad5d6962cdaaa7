import assert from "node:assert/strict";
import { test } from "node:test";
import { covers, DeadlineExceeded, InvalidArgument, RewindError, WrongExpectedVersion } from "rewind-eventstore";
import { all, event, rejects, store, sum, unique, withFirstWrite } from "./support.js";

const add = { ...sum, decide: () => [event()] };

test("expected refuses an outdated form, but neither its repetition nor a change of timers", async () => {
  const stream = unique();
  const first = await store.handle(stream, { ...add, expected: 0, id: "a" });
  await store.append(stream, [{ type: "$timers", data: {} }], { expected: 1 });

  for (const expected of [0, 3]) {
    const conflict = { constructor: WrongExpectedVersion, stream, expected, actual: 2 };
    await assert.rejects(store.handle(stream, { ...sum, expected }), conflict);
  }
  for (const expected of ["1", "any", null, -1, Number.NaN])
    await rejects(store.handle(stream, { ...add, expected }), InvalidArgument);
  assert.deepEqual(await store.handle(stream, { ...add, expected: 0, id: "a" }), { ...first, isRepeated: true });
  const rivals = [1, 2].map((expected) =>
    store.handle(stream, { ...add, expected }).then(
      (each) => each.version,
      (error) => error.code,
    ),
  );
  assert.deepEqual((await Promise.all(rivals)).sort(), [3, "WrongExpectedVersion"]);
});

test("of two calls with one id that overlap, only one is no repetition", async () => {
  const [stream, id] = [unique(), "a"];
  let inner;
  const decide = async () => {
    inner = await store.handle(stream, { ...add, id });
    return [event()];
  };

  const outer = await store.handle(stream, { ...add, id, decide });

  assert.deepEqual([inner.isRepeated, outer], [false, { ...inner, isRepeated: true }]);
});

test("a call whose first answer is lost is no repetition", async (t) => {
  const { faulty } = await withFirstWrite(t, "lose answer");

  assert.equal((await faulty.handle(unique(), { ...add, id: "a" })).isRepeated, false);
});

test("a command's metadata is on each event, below the event's own", async () => {
  const [stream, decide] = [unique(), () => [event(), { ...event(), metadata: { user: "own", more: 1 } }]];

  await store.handle(stream, { ...sum, decide, metadata: { correlation_id: "c", user: "u" } });

  assert.deepEqual(
    (await all(store.read(stream))).map((each) => each.metadata),
    [
      { correlation_id: "c", user: "u" },
      { correlation_id: "c", user: "own", more: 1 },
    ],
  );
  await rejects(store.handle(stream, { ...add, metadata: "c" }), InvalidArgument, /must be an object/);
});

test("an outcome's token covers its version, also without events", async () => {
  const stream = unique();

  for (const command of [add, sum]) {
    const { token } = await store.handle(stream, command);

    const [{ position }] = await all(store.read(stream, { consistency: "any", atLeast: token }));
    assert.ok(Number(token.split(":").at(-1)) >= position);
  }
});

test("a command may be an instance of a class", async () => {
  class Add {
    types = ["Added"];
    #step = 2;
    initial() {
      return 0;
    }
    evolve(state) {
      return state + this.#step;
    }
    decide() {
      return [event()];
    }
  }
  const stream = unique();
  await store.handle(stream, new Add());

  assert.equal((await store.handle(stream, new Add())).state, 4);
});

test("a broken JSON object throws only if evolve looks into it", async () => {
  const stream = unique();
  const events = ["", '{"\xff', '{"a": NaN}'].map((text) => event(Buffer.from(text, "latin1")));
  await store.append(stream, events, { expected: 0 });
  const fold = (look) => store.handle(stream, { ...sum, evolve: (state, { data }) => state + look(data) });

  for (const look of [(data) => ({ ...data }), (data) => data?.a, (data) => data && "a" in data]) {
    await rejects(fold(look), RewindError, /event 3 .* not valid JSON/);
  }
  assert.equal((await fold((data) => data === undefined)).state, 2);
});

test("commands on one stream take turns after a conflict, and a refusal passes the turn on", async () => {
  const stream = unique();
  let decisions = 0;
  const decide = (sold) => (++decisions && sold < 15 ? [event()] : assert.fail("sold out"));

  const results = await Promise.allSettled(Array.from({ length: 20 }, () => store.handle(stream, { ...sum, decide })));

  assert.equal(results.filter((each) => each.value).length, 15);
  assert.ok(decisions <= 40, `${decisions} decisions`);
});

test("a command goes on without its turn if that is held by the decide that awaits it", async () => {
  const stream = unique();
  const conflict = () => store.append(stream, [event()], { expected: "any" }).then(add.decide);
  const inner = { ...sum, timeout: 8000, decide: (state) => (state === 1 ? conflict() : [event()]) };
  const decide = (state) => (state ? store.handle(stream, inner).then(sum.decide) : conflict());

  await store.handle(stream, { ...sum, decide });

  assert.equal(await store.version(stream), 4); // After its empty decision, decide has got its first state again.
});

test("types refuses an unknown type in the stream and in the decision, but no timers and no tombstone", async () => {
  const stream = unique();
  const known = { ...add, types: [event().type] };
  await store.append(stream, [event({ name: "Ada" }), { type: "$timers", data: {} }], { expected: 0 });
  await store.eraseFields(stream, [1], ["name"], { expected: "any" });
  await store.handle(stream, known);

  await rejects(store.handle(stream, { ...known, decide: () => [{ type: "New", data: {} }] }), InvalidArgument, /New/);
  await store.append(stream, [{ type: "Withdrawn", data: {} }], { expected: 4 });

  await rejects(store.handle(stream, known), RewindError, /event 5 .* unknown type Withdrawn/);
  for (const types of [undefined, "Added", [], [1]])
    await rejects(store.handle(stream, { ...add, types }), InvalidArgument);
  assert.equal(await store.version(stream), 5);
});

test("a command that runs out of time says how often it lost a race", async (t) => {
  const stream = unique();
  let decisions = 0;
  const decide = async () => {
    if (++decisions > 2) t.mock.method(performance, "now", () => Number.MAX_SAFE_INTEGER);
    else await store.append(stream, [event()], { expected: "any" });
    return [event()];
  };

  await rejects(store.handle(stream, { ...sum, decide }), DeadlineExceeded, /lost 2 races/);
});

test("covers answers for the versions and fields of each kind of tombstone, also as bytes", async () => {
  const stream = unique();
  const placed = () => ({ type: "Placed", data: { buyer: "Ada", address: { street: "Elm" } }, metadata: { ip: "x" } });
  await store.append(stream, [placed(), placed(), placed()], { expected: 0 });
  await store.eraseFields(stream, [2], ["address.street"], { expected: "any" });
  await store.eraseFields(stream, "all", ["$metadata.ip"], { expected: "any" });
  await store.erase(stream, [3], { expected: "any" });
  await store.truncateStream(stream, 2, { expected: "any" });
  const fields = ["buyer", "add", "address", "address.street", "address.zip", "$metadata.ip"];

  for (const bytes of [false, true]) {
    const [other, , ...tombstones] = await all(store.read(stream, { after: "start", bytes }));
    const versions = tombstones.map((each) => [1, 2, 3, 9].filter((version) => covers(each, version)));
    const covered = tombstones.slice(0, 2).map((each) => fields.filter((field) => covers(each, 2, field)));

    assert.deepEqual(versions, [[2], [1, 2, 3], [3], [1]]);
    assert.deepEqual(covered, [["address", "address.street"], ["$metadata.ip"]]);
    assert.deepEqual([covers(tombstones[2], 3, "buyer"), covers(other, 1)], [true, false]);
    assert.equal(covers({ ...tombstones[0], data: undefined, erased: true }, 1, "buyer"), true);
    assert.equal(covers({ ...tombstones[3], metadata: { time: "" } }, 1), false);
    const ofExpired = { type: "$deleted", version: 1, metadata: {}, data: {}, is_tombstone: true };
    assert.deepEqual([covers(ofExpired, 9), covers({ ...ofExpired, metadata: { time: "" } }, 9)], [true, false]);
    assert.throws(() => covers(tombstones[0], "2"), InvalidArgument);
  }
});

test("an iterator that a lost race has used up is refused, but a decision may shrink with the state", async () => {
  const racing = async (decide) => {
    const stream = unique();
    const rivals = [event(7)];
    const outcome = await store.handle(stream, {
      ...sum,
      async decide(state) {
        if (rivals.length) await store.append(stream, rivals.splice(0), { expected: 0 });
        return decide(state);
      },
    });
    return outcome.state;
  };
  const adding = (lines) => () => Array.from(lines, (each) => event(each));

  await rejects(racing(adding([1, 2].values())), InvalidArgument, /give it an array/);

  assert.equal(await racing(adding([1, 2])), 10);
  assert.equal(await racing((state) => (state ? [] : [event()])), 7);
});

test("a name whose deletion has found nothing is still new", async () => {
  const stream = unique();
  await store.append(stream, [{ type: "$deleted", data: {} }], { expected: 0 });

  assert.equal((await store.handle(stream, { ...add, expected: 0 })).version, 2);
  await rejects(store.handle(stream, { ...add, expected: 0 }), WrongExpectedVersion);
});
