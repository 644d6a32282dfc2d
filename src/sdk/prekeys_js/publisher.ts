// Decides what a device uploads, and when it deletes private keys.
//
// Each key is sent in one call and never again, so not even a restored cluster can get it twice.
//
// Every upload includes a new signed prekey or last-resort key with a random id, and the cluster
// reports its current ids with the key counts. From these ids, the device can tell whether an
// upload whose reply was lost has arrived, and whether the cluster still has what the local storage
// says. If the two disagree, the device replaces all its keys.

import { addRotation, lostHash, type AccessKeys } from "./access.js";
import { devicePath, type CallOptions, type Client, type Reply } from "./client.js";
import { encode, type Bytes } from "./encoding.js";
import { DeviceGoneError, RefusedError, UnavailableError, isOutOfSpace, isRefusal } from "./errors.js";
import { endorsement, newAuthenticationKey, signer, type AuthenticationKey } from "./signing.js";
import { DAY_MS } from "./time.js";
import type * as wire from "./wire.js";

/** Names a private key. `kind` is that of its pool, or `signed`. */
export type Key = { kind: string; id: number; lastResort: boolean; isConfirmed?: boolean };

/** What differs between libsignal and MLS. */
export interface Library {
  identity: Pick<wire.Counts, "identity_key" | "registration_id">;
  kinds: string[];
  /** The signed prekey and the last-resort keys. */
  reusable: Omit<Key, "id">[];
  oneTimeKeysExpire: boolean;
  make(key: Key): Promise<wire.PreKey>;
  delete(key: Key): unknown;
}

export const FORMAT = 4;

/** What a device keeps in its storage, as JSON. */
export class State {
  format = FORMAT;
  isRegistered = false;
  /** The time of a registration whose outcome is unknown. */
  registeringSince?: number;
  authenticationKey?: AuthenticationKey;
  /** The time of the last write. The next one has a later time, whatever the clock shows. */
  time = 0;
  epoch = 0;
  /**
   * What the next upload must do. A rotation renews the signed prekey and the last-resort keys; a
   * replacement also discards all one-time keys.
   */
  due: "rotation" | "replacement" | null = "replacement";
  rotatedAt = 0;
  failedUploads = 0;
  /** The last upload, until it is known to have arrived. */
  pending: { keys: Key[]; replace: boolean; madeAt: number } | null = null;
  /** The keys that the cluster is known to have, oldest first as in its pools. */
  published: Key[] = [];
  /** The keys that the cluster no longer hands out. `at` is a value of `elapsedMs`. */
  retired: (Key & { at: number })[] = [];
  /** A clock that only moves forward, by which retired keys are deleted. */
  elapsedMs = 0;
  loadedAt = Date.now();
  accessKeys: AccessKeys = { rotations: [] };
}

export type Sign = (message: Bytes) => Uint8Array | Promise<Uint8Array>;
type Settings = { user: string; device: number; poolSize: number; rotateAfterMs: number; deleteAfterMs: number };
type Context = { client: Client; library: Library; settings: Settings; signal?: AbortSignal; save(): unknown };

/**
 * The size after which an upload takes no more keys. It leaves room for the last key within a
 * request's limit of 512 KiB.
 */
const UPLOAD_BYTES = 384 * 1024;
const UPLOADS_MAX = 32;
/** The cluster refuses a write whose time is more than seven days old. */
const WRITE_AGE_MAX_MS = 6 * DAY_MS;

/** Updates a device's keys and its `state`. Use it only while holding the device's lock. */
export class Publisher {
  /** The epoch of the last count, unless it is the first. Each upload has new keys, and says so with it. */
  #epoch?: number;

  constructor(
    readonly state: State,
    readonly context: Context,
  ) {
    // Advance `elapsedMs` by at most a week at a time. Otherwise a jump of the wall clock, or a
    // long time offline, would delete private keys that unread messages still need.
    state.elapsedMs += Math.min(Math.max(Date.now() - state.loadedAt, 0), 7 * DAY_MS);
    state.loadedAt = Date.now();
  }

  get callOptions(): CallOptions {
    const { settings, signal } = this.context;
    const key = this.state.authenticationKey;
    return { signal, signer: key && signer(settings.user, settings.device, key) };
  }

  async register(mode: "first" | "again", sign?: Sign): Promise<void> {
    const { state } = this;
    if (mode === "again") delete state.registeringSince;

    if (mode === "again" || !state.isRegistered) {
      state.due = "replacement";
      const authentication = sign && (await this.#authentication(sign));
      const fields = { ...this.context.library.identity, ...authentication, replace_identity_key: mode === "again" };
      await this.#registerOnce(fields);
    }
    await this.maintain();
  }

  /**
   * Makes a registration. All its attempts have the same time, also across crashes, so none of them
   * undoes a removal that has followed an earlier one.
   */
  async #registerOnce(fields: wire.Keys): Promise<void> {
    const { state } = this;
    const { client, settings } = this.context;

    // The reply also tells us the cluster's time, which the date of this device may be far from.
    const isResumed = state.registeringSince !== undefined;
    const isKnown = await this.#isKnown();
    if (isResumed && isKnown) return void delete state.registeringSince;
    const time = Math.max(state.registeringSince ?? this.#nextTime(), client.now() - WRITE_AGE_MAX_MS);
    state.registeringSince = time;

    try {
      await this.#upload(() => settings.poolSize, fields, time);
    } catch (error) {
      if (!(error instanceof RefusedError)) throw error;
      delete state.registeringSince;

      // If an earlier attempt was applied, the device has been removed since, which `maintain` will
      // report. But a restore makes all earlier writes stale, and is no reason to stay away.
      const hasEnded = error.problem.last_write !== undefined;
      const isRemoved = hasEnded || (isRefusal(error, "stale_write") && error.problem.time !== error.epoch);
      if (isRemoved && (isResumed || error.followsAttempt)) return void (state.isRegistered = true);

      // The app has logged in again, with new storage and the keys of a device that was removed.
      if (!hasEnded || fields.replace_identity_key) throw error;
      await this.#registerOnce({ ...fields, replace_identity_key: true });
    }
  }

  /** Whether the cluster has this installation. */
  async #isKnown(): Promise<boolean> {
    try {
      await this.count();
      return true;
    } catch (error) {
      if (error instanceof DeviceGoneError || error instanceof RefusedError) return false;
      throw error;
    }
  }

  /**
   * Compares the state with the cluster's counts and uploads keys, until no rotation is due and no
   * pool is low.
   */
  async maintain(): Promise<void> {
    const { state } = this;
    const { library, settings } = this.context;
    for (let uploads = 0; uploads < UPLOADS_MAX; uploads++) {
      const counts = await this.count();
      await this.#reconcile(counts);

      // A rotation that is dated far in the future was made with a wrong clock, and counts as old.
      const isOld = Math.abs(Date.now() - state.rotatedAt) >= settings.rotateAfterMs;
      if (isOld && uploads === 0) state.due = library.oneTimeKeysExpire ? "replacement" : (state.due ?? "rotation");

      const poolOf = (kind: string) =>
        counts.pools.find((pool) => pool.kind === kind) ?? { count: 0, low_watermark: 0 };
      if (!state.due && library.kinds.map(poolOf).every((pool) => pool.count > pool.low_watermark)) return;

      const wanted = (kind: string) => {
        const { count, low_watermark } = poolOf(kind);
        return state.due === "replacement" ? settings.poolSize : Math.max(settings.poolSize, low_watermark + 2) - count;
      };
      await this.#upload(wanted).catch(async (error) => {
        // If the cluster is full, still try the due rotation, without any one-time keys.
        if (isOutOfSpace(error) && state.due) await this.#upload(() => 0);
        // The device may have been removed or replaced since it was counted.
        const isUnknown = isRefusal(error, "unknown_user", "unknown_device");
        if (isUnknown || isRefusal(error, "invalid_signature", "invalid_key", "invalid_body")) await this.count();
        throw error;
      });
    }
  }

  /**
   * Reads the device's key counts. Throws a `DeviceGoneError` unless the cluster has this
   * installation.
   */
  async count(): Promise<Reply<wire.Counts>> {
    const { client, library, settings } = this.context;
    const gone = (reason: "removed" | "replaced", epoch: number) => {
      if (epoch < this.state.epoch) return new UnavailableError(new Error("the node is from before a restore"));
      return new DeviceGoneError(epoch > this.state.epoch && this.state.isRegistered ? "restored" : reason);
    };

    const counts = await client.count(settings.user, settings.device, this.callOptions).catch(async (error) => {
      if (error instanceof RefusedError) this.#epoch = error.epoch || undefined;
      if (isRefusal(error, "request_signature_invalid") && (await this.#hasOtherKey()))
        throw gone("replaced", error.epoch);
      throw isRefusal(error, "unknown_user", "unknown_device") ? gone("removed", error.epoch) : error;
    });

    this.#epoch = counts.epoch || undefined;

    // The device id exists, but another installation may have taken it.
    const { identity_key, registration_id = counts.registration_id } = library.identity;
    if (counts.identity_key.key !== identity_key.key) throw gone("replaced", counts.epoch);
    if ((counts.registration_id ?? registration_id) !== registration_id) throw gone("replaced", counts.epoch);

    this.state.isRegistered = true;
    const { accessKeys } = this.state;
    if (!lostHash(accessKeys, counts.access_key)) accessKeys.latest = counts.access_key;
    return counts;
  }

  /** Replaces the user's access key by the one with this `hash`. */
  async rotateAccessKey(hash: string): Promise<void> {
    const { accessKeys } = this.state;
    const { access_key: stored } = await this.count();
    const replaced = [stored, accessKeys.latest];

    await this.#putAccessKey(hash, stored);
    addRotation(accessKeys, replaced, hash);
  }

  /** Uploads the hash of an access key, with a later time than that of the `stored` key. */
  async #putAccessKey(hash: string, stored?: wire.AccessKey): Promise<void> {
    const key = { time: Math.max(this.#nextTime(), (stored?.time ?? 0) + 1), hash };
    const { client, settings } = this.context;
    const path = `${devicePath(settings.user, settings.device)}/access-key`;
    await client.call({ method: "PUT", path, body: JSON.stringify(key), expects: "no content" }, this.callOptions);
    this.state.accessKeys.latest = key;
  }

  async remove(): Promise<void> {
    const { client, settings } = this.context;
    await this.count();
    await client.remove(settings.user, settings.device, { ...this.callOptions, time: this.#nextTime() });
  }

  /** Chooses the time of a write. Every write follows a count, so we know the cluster's clock. */
  #nextTime(): number {
    const { state } = this;
    state.time = Math.max(state.time + 1, this.context.client.now());
    return state.time;
  }

  async #authentication(sign: Sign) {
    const { library, settings } = this.context;
    this.state.authenticationKey ??= await newAuthenticationKey();
    const key = this.state.authenticationKey;
    const signature = await sign(endorsement(settings.user, settings.device, library.identity.identity_key.key, key));
    return { authentication_key: key.public, authentication_signature: encode(signature) };
  }

  /**
   * Whether the cluster has another authentication key for this device. A refused signature alone
   * does not prove that, since it also fails if a proxy changes the request.
   */
  async #hasOtherKey(): Promise<boolean> {
    const { client, settings, signal } = this.context;
    const { devices } = await client.readUser(settings.user, { signal });
    const ownKey = this.state.authenticationKey?.public;
    return devices.some((entry) => entry.device === settings.device && entry.authentication_key !== ownKey);
  }

  /**
   * Brings the state in line with what the cluster reports, and schedules a replacement of all keys
   * if they disagree.
   */
  async #reconcile({ pools, signed_prekey_id, access_key, epoch }: Reply<wire.Counts>): Promise<void> {
    const { state } = this;
    const { library } = this.context;
    const poolOf = (kind: string) => pools.find((pool) => pool.kind === kind);

    // The ids of the cluster's reusable keys show which of our uploads is its latest.
    const idOf = (kind: string) => (kind === "signed" ? signed_prekey_id : poolOf(kind)?.last_resort_id);
    const ids = library.reusable.map(({ kind }) => idOf(kind));
    const isCurrent = (keys: Key[]) => ids.every((id) => keys.some((key) => key.id === id));
    if (state.pending && isCurrent(state.pending.keys)) this.#confirm();
    if (epoch === state.epoch && isCurrent(state.retired.filter((key) => key.isConfirmed)))
      await this.#reportRollback();
    if (epoch !== state.epoch || !isCurrent(state.published)) state.due = "replacement";
    state.epoch = epoch;

    // Pools hand out their oldest keys first, so the count says which one-time keys are gone.
    for (const kind of library.kinds) {
      const oneTime = state.published.filter((key) => key.kind === kind && !key.lastResort);
      const handedOut = oneTime.length - (poolOf(kind)?.count ?? 0);
      if (handedOut < 0) state.due = "replacement";
      if (state.due !== "replacement") this.#retire(oneTime.slice(0, handedOut));
    }
    if (state.due !== "replacement") await this.#deleteOldKeys();

    // Repair the access key before any upload. Otherwise a contact who has only the old access key
    // could take the new prekeys.
    const lost = lostHash(state.accessKeys, access_key);
    if (lost) await this.#putAccessKey(lost, access_key);
  }

  /**
   * Reports a rollback: the cluster serves a key that this device has already replaced, although
   * the epoch has not changed. That means that the nodes run on old copies of their disks. Errors
   * are ignored: they must not stop the repair, and other devices report too.
   */
  async #reportRollback(): Promise<void> {
    const body = JSON.stringify({ cluster_rollback: 1 });
    const request = { method: "POST", path: "/v1/reports", body, expects: "no content" } as const;
    await this.context.client.call(request, { ...this.callOptions, signal: AbortSignal.timeout(2000) }).catch(() => {});
  }

  /** Uploads new reusable keys, and up to `wanted` one-time keys of each kind. */
  async #upload(wanted: (kind: string) => number, registration?: wire.Keys, time = this.#nextTime()): Promise<void> {
    const { state } = this;
    const { client, library, settings, save } = this.context;

    // Save the ids before the keys are made, so that a crash leaves no private key that is never
    // deleted. An earlier pending upload may still arrive, so its keys are retired like used ones.
    const replace = state.due === "replacement";
    const keys = this.#newKeys(wanted);
    this.#retire(state.pending?.keys ?? []);
    state.pending = { keys, replace, madeAt: Date.now() };
    // Each failure shrinks the next upload to a quarter. That way it eventually fits a slow link or
    // a strict proxy, and repeated failures leave few unused private keys.
    let bytesLeft = UPLOAD_BYTES / 4 ** state.failedUploads;
    await save();

    // `maintain` refills at the low watermark, so rationing begins only while the device is offline.
    const pools = library.kinds.map((kind): wire.PoolKeys => ({ kind, replace, rationed: true, one_time_prekeys: [] }));
    // The registration id and the signatures of the keys name the installation. With the identity
    // key, a cluster of version 1 would register a removed device again.
    const body = { epoch: this.#epoch, registration_id: library.identity.registration_id, ...registration, pools };

    // Make the keys. When the request is full, cutting `keys` short also ends the loop.
    for (const [index, key] of keys.entries()) {
      const prekey = await library.make(key);
      const pool = pools.find(({ kind }) => kind === key.kind);
      if (!pool) body.signed_prekey = prekey;
      else if (key.lastResort) pool.last_resort = prekey;
      else pool.one_time_prekeys!.push(prekey);
      bytesLeft -= JSON.stringify(prekey).length;
      if (bytesLeft < 0 && index >= library.reusable.length + library.kinds.length) keys.splice(index + 1);
    }

    // Count the upload as failed until `#confirm` says otherwise, so that a crash counts too.
    state.failedUploads++;
    await save();

    const options = { ...this.callOptions, time };
    const { epoch, superseded } = await client.publish(settings.user, settings.device, body, options);
    if (registration) Object.assign(state, { epoch, isRegistered: true, registeringSince: undefined });

    // The storage has lost a later write, or another clock is ahead. Start again after that write.
    // Only cluster version 1 reports that here, and later ones refuse the upload.
    if (superseded.length > 0) {
      state.time = Math.max(...superseded.map((part) => part.time));
      Object.assign(state, { due: "replacement", failedUploads: 0 });
      return;
    }

    this.#confirm();
    // The next upload brings the keys that did not fit.
    if (bytesLeft < 0) state.due = "rotation";
  }

  /**
   * Chooses the kinds and ids of the keys for an upload. The reusable keys come first, and then the
   * kinds alternate, so that an upload that is cut short still has keys of every kind.
   */
  #newKeys(wanted: (kind: string) => number): Key[] {
    const { pending, published, retired } = this.state;
    const { kinds, reusable } = this.context.library;
    const keys = [...reusable];
    for (let turn = 0; kinds.some((kind) => turn < wanted(kind)); turn++) {
      keys.push(...kinds.filter((kind) => turn < wanted(kind)).map((kind) => ({ kind, lastResort: false })));
    }

    const taken = new Set([...(pending?.keys ?? []), ...published, ...retired].map(({ id }) => id));
    return keys.map((key) => ({ ...key, id: takeId(taken) }));
  }

  /** Records that the pending upload has arrived, and retires the keys that it has replaced. */
  #confirm(): void {
    const { state } = this;
    const { keys, replace, madeAt } = state.pending!;
    const isReplaced = ({ kind, lastResort }: Key) => replace || lastResort || kind === "signed";
    this.#retire(state.published.filter(isReplaced));
    state.published.push(...keys.map((key) => ({ ...key, isConfirmed: true })));
    if (replace || !this.context.library.oneTimeKeysExpire) state.rotatedAt = madeAt;
    Object.assign(state, { pending: null, due: null, failedUploads: 0 });
  }

  #retire(keys: Key[]): void {
    const { state } = this;
    state.published = state.published.filter((key) => !keys.includes(key));
    state.retired.push(...keys.map((key) => ({ ...key, at: state.elapsedMs })));
  }

  async #deleteOldKeys(): Promise<void> {
    const { retired, elapsedMs } = this.state;
    const { library, settings } = this.context;
    while (retired[0] && elapsedMs - retired[0].at >= settings.deleteAfterMs) {
      const { kind, id, lastResort } = retired[0];
      await library.delete({ kind, id, lastResort });
      retired.shift();
    }
  }
}

/**
 * Picks a random id that is not `taken`, and adds it there. Signal's apps keep their ids below
 * 2^24. Ours start at 2^24, so they never overwrite a key from before the app used this package.
 */
function takeId(taken: Set<number>): number {
  const id = 2 ** 24 + Math.floor(Math.random() * (2 ** 31 - 2 ** 24));
  if (taken.has(id)) return takeId(taken);
  taken.add(id);
  return id;
}
