import { onAbort } from "./signals.js";

/** A semaphore that serves its callers in order. Nobody waits while a slot is free. */
export class Semaphore {
  readonly #waiting = new Set<(hasSlot: boolean) => void>();
  #used = 0;

  constructor(private readonly slots: number) {}

  get isIdle(): boolean {
    return !this.#used;
  }

  /** Takes a slot. Returns false if none is free, and the time ends or the signal aborts before one is. */
  async acquire(milliseconds: number, signal?: AbortSignal): Promise<boolean> {
    if (this.#used < this.slots) {
      this.#used++;
      return true;
    }
    if (signal?.aborted) return false;
    return new Promise((resolve) => {
      const end = (hasSlot = false) => {
        this.#waiting.delete(end);
        clearTimeout(timer);
        stopListening();
        resolve(hasSlot);
      };
      const timer = setTimeout(end, Math.max(0, milliseconds));
      const stopListening = onAbort(signal, end);
      this.#waiting.add(end);
    });
  }

  release(): void {
    const [next] = this.#waiting;
    if (next) next(true);
    else this.#used--;
  }
}

/** A lock for each stream that is in use. */
export class StreamLocks {
  readonly #locks = new Map<string, Semaphore>();

  /** Returns the function that releases the lock, or nothing if the time ends or the signal aborts first. */
  async acquire(stream: string, milliseconds: number, signal?: AbortSignal): Promise<(() => void) | undefined> {
    const lock = this.#locks.get(stream) ?? new Semaphore(1);
    this.#locks.set(stream, lock);
    if (!(await lock.acquire(milliseconds, signal))) return undefined;
    return () => {
      lock.release();
      if (lock.isIdle) this.#locks.delete(stream);
    };
  }
}
