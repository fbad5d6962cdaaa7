// A command's ID is stored in the IDs of its events. The format is that of rewind/app/frozen_formats/command_ids.py,
// and never changes: 12 bytes of a hash of the stream and the ID, 2 of the event's index, 2 of the number of events.

import { InvalidArgument } from "./errors.js";
import { LONE_SURROGATE } from "./json.js";

const NIL = "00000000-0000-0000-0000-000000000000";

/** Returns the text with which the IDs of a command's events begin. */
export async function keyOf(stream: string, id: string): Promise<string> {
  if (typeof id !== "string" || !id || id === NIL || LONE_SURROGATE.test(id)) {
    throw new InvalidArgument("id must be well-formed text, and neither empty nor the nil UUID");
  }
  const text = [stream, id].map((part) => `${[...part].length}:${part}`).join("");
  const hash = new DataView(await crypto.subtle.digest("SHA-256", new TextEncoder().encode(text)));
  const version = 0x8000 | (hash.getUint16(6) & 0x0fff);
  const variant = 0x8000 | (hash.getUint16(8) & 0x3fff);
  const groups = [hash.getUint16(4), version, variant, hash.getUint16(10)];
  return [hex(hash.getUint32(0), 8), ...groups.map((each) => hex(each, 4))].join("-");
}

export function eventId(key: string, index: number, count: number): string {
  return key + hex(index, 4) + hex(count, 4);
}

/** Returns how many events of the same command follow the one with this ID. */
export function eventsAfter(id: string): number {
  return Number.parseInt(id.slice(-4), 16) - Number.parseInt(id.slice(-8, -4), 16) - 1;
}

function hex(value: number, digits: number): string {
  return value.toString(16).padStart(digits, "0");
}
