import assert from "node:assert/strict";
import { test } from "node:test";
import { InvalidArgument, RewindError, WrongExpectedVersion } from "rewind-eventstore";
import { all, event, rejects, store, sum, unique } from "./support.js";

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
  assert.deepEqual(await store.handle(stream, { ...add, expected: 0, id: "a" }), first);
  const rivals = [1, 2].map((expected) =>
    store.handle(stream, { ...add, expected }).then(
      (each) => each.version,
      (error) => error.code,
    ),
  );
  assert.deepEqual((await Promise.all(rivals)).sort(), [3, "WrongExpectedVersion"]);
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

  assert.equal(await store.version(stream), 3);
});
