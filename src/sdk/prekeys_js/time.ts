export const DAY_MS = 86_400_000;

/** Exponential backoff with jitter, so that devices do not all retry at once. */
export function backoff(round: number, firstMs: number, maxMs: number): number {
  return Math.min(maxMs, firstMs * 2 ** round) * (0.5 + Math.random() / 2);
}

/**
 * Waits for `work`, and returns nothing if that takes more than `ms`. It throws when `signal`
 * aborts.
 */
export function wait<T>(ms: number, signal?: AbortSignal, work?: Promise<T>): Promise<T | undefined> {
  let timer: number | undefined;
  let abort = () => {};
  return new Promise<T | undefined>((resolve, reject) => {
    work?.then(resolve, reject);
    signal?.throwIfAborted();
    abort = () => reject(signal?.reason);
    signal?.addEventListener("abort", abort);
    if (ms < Infinity) timer = setTimeout(resolve, Math.max(ms, 1));
  }).finally(() => {
    clearTimeout(timer);
    signal?.removeEventListener("abort", abort);
  });
}
