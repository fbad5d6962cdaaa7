// Calls that the compiler must accept, and mistakes that it must refuse.

import { connect, covers, WrongExpectedVersion } from "rewind-eventstore";
import { nodeHttp } from "rewind-eventstore/node";

type OrderEvent = { type: "Placed"; data: { buyer: string } } | { type: "Paid"; data: { cents: number } };

const store = connect<OrderEvent>({ urls: "http://127.0.0.1:7073", key: undefined, transport: nodeHttp });
const is = <T>(value: T) => value;

try {
  await store.append("order-1", [{ type: "Paid", data: { cents: 1 }, tags: ["a"] }], { expected: 0 });
} catch (error) {
  if (error instanceof WrongExpectedVersion) is<number>(error.actual);
}
// @ts-expect-error the data of another type
await store.append("order-1", [{ type: "Paid", data: { buyer: "Ada" } }], { expected: 0 });
// @ts-expect-error no expected version
await store.append("order-1", [], {});

for await (const event of store.read("order-1")) {
  if (!event.erased && event.type === "Paid") is<number>(event.data.cents);
  // @ts-expect-error it may be erased
  if (event.type === "Paid") is<number>(event.data.cents);
  if (event.type === "$erased") is<number>(event.version);
  is<boolean>(covers(event, 1, "buyer"));
}
for await (const event of store.readAll({ bytes: true })) if (!event.erased) is<Uint8Array>(event.data);
for await (const page of store.subscribe({ stream: "order-1" })) is<string>(page.checkpoint);

for await (const page of await store.subscribe({ after: "now" })) is<string>(page.checkpoint);

const outcome = await store.handle("order-1", {
  types: ["Placed", "Paid"],
  initial: () => 0,
  evolve: (cents, event) => (event.type === "Paid" ? cents + event.data.cents : cents),
  decide: (cents) => (cents ? [] : [{ type: "Paid", data: { cents: 1 } }]),
});
is<[number, string]>([outcome.state, outcome.token]);
await store.handle("order-1", {
  erased: true,
  // @ts-expect-error no type of the union
  types: ["Paid", "Payed"],
  expected: outcome.version,
  initial: () => 0,
  // @ts-expect-error it may be erased
  evolve: (cents, event) => (event.type === "Paid" ? cents + event.data.cents : cents),
  decide: () => [],
});

await connect({ urls: [] }).consume(
  "mailer",
  async (event, { attempt, signal }) => {
    if (!event.erased) is<[string, number, AbortSignal]>([event.data.address, attempt, signal]);
  },
  { after: "now" },
);
// @ts-expect-error - `after` is required.
await connect({ urls: [] }).consume("mailer", () => {}, {});
