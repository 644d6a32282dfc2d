import { wait } from "./time.js";

/**
 * A key-value store for the device's state. Use the database that has the private keys; in a
 * browser, that is IndexedDB. For development, a `Map` will do.
 */
export interface Storage {
  get(name: string): string | null | undefined | Promise<string | null | undefined>;
  /** Replaces the value atomically. It must be on disk when the call, or its promise, ends. */
  set(name: string, value: string): unknown;
  /**
   * Runs `work` under a lock across processes. It is needed only if several processes use one
   * device. A `set` within `work` must still commit at once.
   */
  lock?<T>(name: string, work: () => Promise<T>): Promise<T>;
}

const held = new Map<string, Promise<unknown>>();

/**
 * Runs `work` while no other tab of this origin, and nothing else in this process, holds the lock
 * `name`.
 */
export async function withLock<T>(name: string, work: () => Promise<T>, signal?: AbortSignal): Promise<T> {
  if (globalThis.navigator?.locks) return navigator.locks.request(name, { signal }, work);
  while (held.has(name)) await wait(Infinity, signal, held.get(name));
  const result = work().finally(() => held.delete(name));
  held.set(name, Promise.allSettled([result]));
  return result;
}
