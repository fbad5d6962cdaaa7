import { InvalidArgument } from "./errors.js";

/** What `covers` needs of an event that was read. */
export interface MaybeTombstone {
  type: string;
  version: number;
  metadata: Record<string, unknown>;
  data?: unknown;
  erased?: true | undefined;
  is_tombstone?: true;
}

/**
 * Returns whether a tombstone has erased or deleted anything of this version of its stream, or of that event's `field`:
 * a path of keys, such as `address.street` or `$metadata.ip`. It is false for any other event.
 *
 * A tombstone that was itself erased no longer says what it has removed, so it covers all earlier versions. That of a
 * stream that had expired has version 1 and covers every version, so ask it only about events that came before it.
 */
export function covers(tombstone: MaybeTombstone, version: number, field?: string): boolean {
  if (!Number.isSafeInteger(version) || !(field === undefined || typeof field === "string")) {
    throw new InvalidArgument('give covers a version as a number, and a field such as "address.street" or none');
  }
  if (!tombstone.is_tombstone) return false;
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
