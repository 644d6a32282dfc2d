// Everything that a device persists, and the changes to it that need no I/O.
//
// Each key that the package asks for is first `reserved`, then `published` when the cluster has acknowledged it, and
// `retired` when the cluster no longer hands it out. Some time later, its private key is deleted.

import { StateError } from "./errors.js";
import type { AuthenticationKey } from "./signing.js";
import type * as wire from "./wire.js";

/** The kind of signed prekeys, which have a counter like the kinds of one-time prekeys. */
export const SIGNED = "signed";

/** Signal's apps keep ids in 24 bits. */
const WRAP = 2 ** 24;
const ID_MAX = 2 ** 31 - 1;
const FORMAT = 1;
const TICK_MAX_MS = 7 * 86_400_000;

/** The keys of one kind, either the last-resort ones or the others. */
export interface KeyGroup {
  kind: string;
  lastResort: boolean;
}

export interface Keys extends KeyGroup {
  ids: number[];
}

/** A request that is saved before it is sent, and repeated unchanged until its outcome is known. */
export interface Write {
  method: "PUT" | "POST" | "DELETE";
  /** What follows the path of the device. It is empty for a registration. */
  path: string;
  body?: string;
  keys: Keys[];
  /** The kind whose earlier keys this write replaces. */
  renews?: string;
}

export interface State {
  format: typeof FORMAT;
  identityKey: string;
  authenticationKey?: AuthenticationKey;
  /** Absent until the cluster has acknowledged the registration. */
  registration?: number;
  epoch: number;
  /** The number of the last write that was saved. */
  seq: number;
  /** The last write that the cluster has confirmed, and the size of each pool that it has shown since. */
  confirmed?: { seq: number; counts: Record<string, number> };
  nextIds: Record<string, number>;
  /** When the keys of each kind were last replaced, in Unix milliseconds. A kind that is missing is due. */
  renewed: Record<string, number>;
  writes: Write[];
  /** The newest access key that the device has seen, and the hashes of its predecessors. */
  accessKey?: { version: number; hash: string; replaced: string[] };
  reserved: Keys[];
  published: Keys[];
  /** `at` is a time of {@link tick}. */
  retired: (Keys & { at: number })[];
  clock: { elapsedMs: number; readAt: number };
}

export function newState(identityKey: string, nextIds: Record<string, number>): State {
  for (const [kind, id] of Object.entries(nextIds)) {
    if (isId(id)) continue;
    throw new TypeError(`the next id of ${kind} must be a whole number from 0 to ${ID_MAX}`);
  }
  const empty = { renewed: {}, writes: [], reserved: [], published: [], retired: [] };
  const clock = { elapsedMs: 0, readAt: Date.now() };
  return { format: FORMAT, identityKey, epoch: 0, seq: 0, nextIds: { ...nextIds }, clock, ...empty };
}

export function parseState(json: string): State {
  try {
    const state: State = JSON.parse(json);
    if (state.format === FORMAT) return state;
  } catch {
    // The error of the parser could quote the authentication key.
  }
  throw new StateError("unknown_format");
}

/**
 * Takes the next `count` ids of a kind. A new counter starts at a random id, so a reinstall rarely reuses old ids. Ids
 * whose private keys still exist are skipped, because a node can set the counter back.
 */
export function reserve(state: State, { kind, lastResort }: KeyGroup, count: number): Keys {
  const held = [...state.reserved, ...state.published, ...state.retired].filter((keys) => keys.kind === kind);
  const taken = new Set(held.flatMap(({ ids }) => ids));
  const ids: number[] = [];
  while (ids.length < count) {
    let id = state.nextIds[kind] ?? 1 + Math.floor(Math.random() * (WRAP - 1));
    while (taken.has(id)) id = after(id);
    state.nextIds[kind] = after(id);
    ids.push(id);
  }
  state.reserved.push({ kind, lastResort, ids });
  return { kind, lastResort, ids };
}

function isId(id: unknown): id is number {
  return typeof id === "number" && Number.isInteger(id) && id >= 0 && id <= ID_MAX;
}

function after(id: number): number {
  return id === WRAP - 1 || id === ID_MAX ? 1 : id + 1;
}

/** Continues where the cluster says that ids are free. That is beyond 2^24 if all lower ids are used. */
export function continueAbove(state: State, kind: string, highest: number): void {
  state.nextIds[kind] = isId(highest) && highest < ID_MAX ? highest + 1 : 1;
}

/** Moves a counter past an id that the cluster has, unless it has passed it within the last half round (RFC 1982). */
export function catchUp(state: State, kind: string, used: number | null | undefined): void {
  const next = state.nextIds[kind];
  if (isId(used) && (next === undefined || ((used - next) & (WRAP - 1)) < WRAP / 2)) {
    state.nextIds[kind] = after(used);
  }
}

/** Records that the cluster has accepted the first of the saved writes. */
export function acknowledge(state: State, write: Write): void {
  state.writes.shift();
  if (write.body) state.confirmed = { seq: JSON.parse(write.body).seq, counts: {} };
  if (write.renews !== undefined) state.renewed[write.renews] = Date.now();
  for (const { kind, lastResort, ids } of write.keys) {
    const isSame = (keys: Keys) => keys.kind === kind && keys.lastResort === lastResort;
    for (const keys of state.reserved.filter(isSame)) keys.ids = keys.ids.filter((id) => !ids.includes(id));
    if (write.renews !== undefined) keepNewest(state, { kind, lastResort }, 0);
    const published = state.published.find(isSame);
    if (published) published.ids.push(...ids);
    else state.published.push({ kind, lastResort, ids: [...ids] });
  }
}

/** Whether the cluster has lost a write, or a pool has grown without one, although no new epoch announces a restore. */
export function isRolledBack({ confirmed, epoch }: State, kind: string, status: wire.Status): boolean {
  if (!confirmed || status.epoch !== epoch || status.seq > confirmed.seq) return false;
  return status.seq < confirmed.seq || status.pool.count > (confirmed.counts[kind] ?? Infinity);
}

/** Remembers a status, with which {@link isRolledBack} compares the next one. */
export function confirm(state: State, kind: string, { seq, pool }: wire.Status): void {
  if (state.confirmed?.seq !== seq) state.confirmed = { seq, counts: {} };
  state.confirmed.counts[kind] = pool.count;
}

/** Retires all published keys of a kind but the newest `count`, because the cluster hands out the oldest first. */
export function keepNewest(state: State, { kind, lastResort }: KeyGroup, count: number): void {
  const ids = state.published.find((keys) => keys.kind === kind && keys.lastResort === lastResort)?.ids ?? [];
  retire(state, [{ kind, lastResort, ids: ids.splice(0, ids.length - count) }]);
}

/** Gives up the saved writes. Their keys are never sent again, but a sender may have fetched some, so they are retired. */
export function abandonWrites(state: State): void {
  state.writes = [];
  retire(state, state.reserved.splice(0));
}

export function retire(state: State, all: Keys[]): void {
  state.retired.push(...all.filter(({ ids }) => ids.length > 0).map((keys) => ({ ...keys, at: tick(state) })));
}

/**
 * The time by which retired keys age. It follows the clock, but by at most a week at once. So no key is deleted early
 * because a wrong clock was corrected, or because the device was off while messages waited for it.
 */
export function tick({ clock }: State): number {
  const now = Date.now();
  clock.elapsedMs += Math.min(Math.max(now - clock.readAt, 0), TICK_MAX_MS);
  clock.readAt = now;
  return clock.elapsedMs;
}
