const waiting = new WeakMap<AbortSignal, { actions: Set<() => void>; listener: () => void }>();

/**
 * Calls `action` when the signal aborts, and returns a function that cancels this. All actions of a signal share one
 * listener, because Node warns of a leak at the eleventh.
 */
export function onAbort(signal: AbortSignal | undefined, action: () => void): () => void {
  if (!signal) return () => {};
  const shared = waiting.get(signal) ?? {
    actions: new Set(),
    listener(): void {
      for (const each of shared.actions) each();
    },
  };
  waiting.set(signal, shared);
  if (!shared.actions.size) signal.addEventListener("abort", shared.listener);
  shared.actions.add(action);
  return () => {
    shared.actions.delete(action);
    if (!shared.actions.size) signal.removeEventListener("abort", shared.listener);
  };
}
