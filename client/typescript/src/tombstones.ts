import { InvalidArgument } from "./errors.js";
import { toJson } from "./json.js";

/** What `covers` needs of an event that was read. */
export interface MaybeTombstone {
  type: string;
  version: number;
  metadata: Record<string, unknown>;
  data?: unknown;
  erased?: true | undefined;
  is_tombstone?: true;
}

/** The tombstones of whole streams that cover every version, except those after their own up to the one given. */
const spared = new WeakMap<MaybeTombstone, number>();

/** Returns whether an event is a tombstone for all earlier events of its name, also those from before an expiry. */
export function isForWholeStream(event: MaybeTombstone): boolean {
  if (!event.is_tombstone || "time" in event.metadata) return false;
  if (event.erased) return event.version === 1;
  return ["{}", '{"versions":"all"}'].includes(toJson(recordIn(event.data) ?? null));
}

/** Lets a whole stream's tombstone cover every version but those of later events, up to the version `newest`. */
export function coverAll(tombstone: MaybeTombstone, newest = 0): void {
  spared.set(tombstone, newest);
}

/**
 * Returns whether a tombstone has erased or deleted anything of this version of its stream, or of that event's `field`:
 * a path of keys, such as `address.street` or `$metadata.ip`. It is false for any other event.
 *
 * A tombstone that was itself erased no longer says what it has removed, so it covers all earlier versions.
 *
 * A stream that has expired uses its versions again. So the tombstone of a whole stream covers every version, if you
 * pass the object that `subscribe` or `consume` has given you. `consume` may deliver it a second time, and therefore
 * spares the versions of the stream's later events. The copy of an expired event with such a version then stays, unless
 * the new event's copy replaces it. To remove it too, keep each copy's `position`, and at `$deleted` remove those with
 * a lower one. From a read, only a tombstone with version 1 covers every version: ask it only about earlier events.
 */
export function covers(tombstone: MaybeTombstone, version: number, field?: string): boolean {
  if (!Number.isSafeInteger(version) || !(field === undefined || typeof field === "string")) {
    throw new InvalidArgument('give covers a version as a number, and a field such as "address.street" or none');
  }
  if (!tombstone.is_tombstone) return false;
  const newest = spared.get(tombstone);
  if (newest !== undefined) return version >= 1 && (version <= tombstone.version || version > newest);
  const isImported = "time" in tombstone.metadata;
  const end = tombstone.version === 1 && !isImported ? Infinity : tombstone.version;
  if (version < 1 || version >= end) return false;
  // An import has not copied the events that this one deleted, and others have their versions.
  if (tombstone.type === "$truncated" && isImported) return false;
  if (tombstone.erased) return true;
  const record = recordIn(tombstone.data);
  if (!record) return false;
  const { versions = "all", before = end, fields } = record;
  const hasVersion = Array.isArray(versions) ? versions.includes(version) : versions === "all" && version < before;
  if (!hasVersion || field === undefined || !Array.isArray(fields) || !fields.length) return hasVersion;
  return fields.some((each) => `${field}.`.startsWith(`${each}.`) || `${each}`.startsWith(`${field}.`));
}

/** Returns a tombstone's data, also if it was read as bytes. Anybody can append an event of such a type. */
function recordIn(data: unknown): { versions?: unknown; before?: number; fields?: unknown } | undefined {
  try {
    const parsed = ArrayBuffer.isView(data) ? JSON.parse(new TextDecoder().decode(data as Uint8Array)) : data;
    return typeof parsed === "object" && parsed && !Array.isArray(parsed) ? parsed : undefined;
  } catch {
    return undefined;
  }
}
