import { InvalidArgument } from "./errors.js";
import { onAbort } from "./signals.js";

const DURATION_MAX = 2 ** 31 - 1; // `setTimeout` fires at once for more.
const PAUSE_MIN = 20;
const PAUSE_MAX = 1000;

/** No try begins with less of its call's time than this. Without time for an answer, it makes the outcome unknown. */
export const TRY_SHARE_MIN = 0.05;

export function checkDuration(name: string, milliseconds: number): number {
  if (typeof milliseconds === "number" && milliseconds > 0 && milliseconds <= DURATION_MAX) return milliseconds;
  throw new InvalidArgument(`${name} is ${milliseconds}; give milliseconds, more than 0 and at most ${DURATION_MAX}`);
}

/** Waits after `failures` failures in a row, for longer each time. An abort ends the wait. */
export function pause(failures: number, signal?: AbortSignal, limit = PAUSE_MAX): Promise<void> {
  const longest = Math.min(PAUSE_MIN * 2 ** failures, PAUSE_MAX, Math.max(0, limit));
  return new Promise((resolve) => {
    const end = () => {
      clearTimeout(timer);
      stopListening();
      resolve();
    };
    const timer = setTimeout(end, (longest * (1 + Math.random())) / 2);
    const stopListening = onAbort(signal, end);
    if (signal?.aborted) end();
  });
}
