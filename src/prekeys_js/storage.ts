/**
 * Where the package keeps its state: a string for each device, with counters and the pending writes.
 * With `authentication: 'signature'`, the string also contains the secret authentication key. A second string has the
 * secret from which idempotency keys are derived.
 *
 * Keep it in the database that has the private keys, so that both are lost or restored together. In a browser use
 * IndexedDB, because a tab can read an old value from `localStorage`. For development, a `Map` is enough.
 */
export interface Storage {
  get(name: string): string | null | undefined | Promise<string | null | undefined>;
  /** Replaces the value atomically. It must be on disk when the call, or its promise, ends. */
  set(name: string, value: string): unknown;
  /**
   * Runs `work` while no other process does. You need it only if several processes use one device; tabs use Web
   * Locks. `work` waits for the network and calls `set`, which must commit at once. So hold an advisory lock, or a
   * transaction on another connection.
   */
  lock?<T>(name: string, work: () => Promise<T>): Promise<T>;
}

/** Runs `work` under the lock of the storage if that has one, and otherwise like {@link withLock}. */
export function withStorageLock<T>(
  storage: Storage,
  name: string,
  signal: AbortSignal | undefined,
  work: () => Promise<T>,
): Promise<T> {
  return storage.lock ? storage.lock(name, work) : withLock(name, signal, work);
}

/** For each lock, a promise that settles when the last queued work of this process has ended. */
const queues = new Map<string, Promise<unknown>>();

/** Runs `work` while no other tab of this origin, and nothing else in this process, holds the lock `name`. */
export async function withLock<T>(name: string, signal: AbortSignal | undefined, work: () => Promise<T>): Promise<T> {
  if (globalThis.navigator?.locks) return navigator.locks.request(name, { signal }, work);
  if ("document" in globalThis) throw new TypeError("this page has no Web Locks; serve it over HTTPS");
  const before = queues.get(name) ?? Promise.resolve();
  const result = waitForTurn(before, signal).then(work);
  const end = Promise.allSettled([before, result]);
  queues.set(name, end);
  void end.then(() => {
    if (queues.get(name) === end) queues.delete(name);
  });
  return result;
}

function waitForTurn(before: Promise<unknown>, signal?: AbortSignal): Promise<void> {
  return new Promise((resolve, reject) => {
    signal?.throwIfAborted();
    const abort = () => reject(signal?.reason);
    signal?.addEventListener("abort", abort);
    void before.then(() => {
      signal?.removeEventListener("abort", abort);
      resolve();
    });
  });
}
