// Writes the rows of rows.sql with the package @event-driven-io/emmett-postgresql: node write.mjs URL
import { getPostgreSQLEventStore } from "@event-driven-io/emmett-postgresql";

const store = getPostgreSQLEventStore(process.argv[2]);
await store.appendToStream("cart-1", [
  { type: "Opened", data: { path: "C:\\Zoë\n" } },
  { type: "Added", data: { price: 2.5 }, metadata: { time: "morning" } },
]);
await store.appendToStream("cart-2", [{ type: "Opened", data: {} }]);
await store.appendToStream("cart-1", [{ type: "Confirmed", data: {} }], { expectedStreamVersion: 2n });
await store.close();
