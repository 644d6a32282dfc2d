// Decides what a device uploads. Each upload takes four steps, and a crash after any of them loses nothing:
//
// 1. Its ids are reserved and saved, so that no id ever names two private keys.
// 2. The application makes the keys, and stores the private ones.
// 3. The requests are saved.
// 4. They are sent until the cluster has responded (outbox.ts).

import { keepAccessKey, rotateAccessKey } from "./access.js";
import { readOne } from "./directory.js";
import { encode, unixSeconds, type Bytes } from "./encoding.js";
import { DeviceGoneError, StateError, UnavailableError, isStateError, isRefusal } from "./errors.js";
import type { Outbox } from "./outbox.js";
import { endorsement, newAuthenticationKey } from "./signing.js";
import { SIGNED, abandonWrites, catchUp, confirm, isRolledBack, keepNewest, reserve, tick } from "./state.js";
import type { KeyGroup, Keys, State, Write } from "./state.js";
import type * as wire from "./wire.js";

export const KYBER = "ml-kem-1024";

/** Names one private key of the application. */
export interface KeyName extends KeyGroup {
  id: number;
}

/** Makes and deletes the keys of a device, in the same way for libsignal and MLS. */
export interface KeySource {
  identityKey: wire.IdentityKey;
  registrationId?: number;
  /** The kinds of its one-time prekeys. */
  kinds: string[];
  /** Without a signed prekey, each kind has its own last-resort key, and all keys expire. */
  hasSignedPreKey: boolean;
  make(key: KeyName, lifetime: { notBefore: number; notAfter: number }): Promise<Omit<wire.PreKey, "id">>;
  delete(key: KeyName): unknown;
}

export interface UploadPolicy {
  poolSize: number;
  rotateAfterMs: number;
  deleteAfterMs: number;
  /** Set if the device signs its requests. */
  sign?: (message: Bytes) => Uint8Array | Promise<Uint8Array>;
}

/** Senders can reach a device that is offline for twelve weeks, the default lifetime in OpenMLS. */
export const LIFETIME_S = 84 * 86_400;
/** Clocks of senders and nodes may be this far behind that of the device. */
const SKEW_S = 3600;
const UPLOAD_MAX = 200;
/** A request body can have 64 KiB, and its other fields need less than 1 KiB. */
const UPLOAD_MAX_BYTES = 63 * 1024;
/** Each kind may clash with its old ids a few times. A cluster that refuses more often has another reason. */
const ROUNDS_MAX = 12;

/** Whether a registration may take the place of an earlier one with the same device id. */
type RegistrationMode = "first" | "replace";

/** Use it only while holding the lock of the device. */
export class Publisher {
  readonly state: State;

  constructor(
    readonly outbox: Outbox,
    readonly keySource: KeySource,
    readonly policy: UploadPolicy,
  ) {
    this.state = outbox.state;
  }

  /**
   * Repeats the writes that an earlier call has left. If they are out of date, later steps make new ones. Uploads for
   * which the cluster has no space stay saved, unless they would hold up a rotation or another urgent write.
   */
  async resume({ isUrgent = false } = {}): Promise<void> {
    // If the status fails, so will the write, with the error that callers expect.
    if (this.state.writes.length > 0) await this.#noteRollback().catch(() => {});
    await this.outbox.flush().catch((error) => {
      const isOutOfSpace = error instanceof UnavailableError && isRefusal(error.cause, "insufficient_storage");
      const mustGoOn = isUrgent || (this.keySource.hasSignedPreKey && this.#isDue(SIGNED));
      if (isOutOfSpace && mustGoOn && this.state.registration !== undefined) return;
      if (!isOutOfDate(error) && !isRefusal(error, "invalid_validity")) throw error;
    });
    // A crash may have left ids that were reserved for no write.
    abandonWrites(this.state);
  }

  /** Marks all keys as due if the cluster was rolled back. Once it has accepted another write, the rollback cannot be detected. */
  async #noteRollback(): Promise<void> {
    const { state } = this;
    if (state.registration === undefined) return;
    for (const kind of this.keySource.kinds) {
      if (!isRolledBack(state, kind, await this.#status(kind))) continue;
      state.renewed = {};
      await this.outbox.save();
      return this.outbox.reportRollback();
    }
  }

  async register(mode: RegistrationMode): Promise<void> {
    const isOvertaken = (error: unknown) =>
      isStateError(error, "already_registered") || (error instanceof DeviceGoneError && error.reason !== "erased");
    await repeat(
      () => this.#register(mode),
      (error) => isOutOfDate(error) || (mode === "replace" && isOvertaken(error)),
    );
  }

  async #register(mode: RegistrationMode): Promise<void> {
    const { state, keySource } = this;
    const { sign } = this.policy;
    const { context } = this.outbox;
    const { current, epoch } = await this.#lookUp();
    if (current && mode === "first") throw new StateError("already_registered");
    if (current?.authentication_key && current.authentication_key !== state.authenticationKey?.public) {
      throw new StateError("authentication_key_lost");
    }
    if (current?.authentication_key && !sign) {
      throw new TypeError("this device signs its requests; pass `authentication: 'signature'`, or remove it first");
    }
    abandonWrites(state);
    const key = sign && (state.authenticationKey ?? (await newAuthenticationKey()));
    const signature = key && (await sign(endorsement(context.user, context.device, keySource.identityKey.key, key)));
    const signed = keySource.hasSignedPreKey ? await this.#makeSignedPreKey() : undefined;
    const identityKey = keySource.identityKey.key;
    Object.assign(state, { identityKey, authenticationKey: key, registration: undefined, epoch, renewed: {} });
    if (state.seq >= 2 ** 52) state.seq = 0;
    this.#queue(
      { method: "PUT", path: "", keys: signed?.keys ?? [], renews: signed && SIGNED },
      {
        follows: current?.registration,
        identity_key: keySource.identityKey,
        registration_id: keySource.registrationId,
        authentication_key: key?.public,
        authentication_signature: signature && encode(signature),
        signed_prekey: signed?.signed_prekey,
      },
    );
    await this.#send();
  }

  /** Continues a registration that the device has not made itself, and keeps its one-time prekeys. */
  async takeOver(nextIds: Record<string, number>): Promise<void> {
    const { state, keySource } = this;
    const { current } = await this.#lookUp();
    if (!current || current.authentication_key) throw new StateError("not_imported");
    if (current.identity_key.key !== keySource.identityKey.key) throw new StateError("identity_mismatch");
    state.registration = current.registration;
    Object.assign(state.nextIds, nextIds);
    for (const kind of keySource.kinds) {
      const status = await this.#status(kind);
      Object.assign(state, { epoch: status.epoch, seq: status.seq });
      this.#catchUp(kind, status);
      // The device does not know when KeyPackages expire that it has not uploaded, so they stay due.
      if (keySource.hasSignedPreKey) state.renewed[kind] = Date.now();
    }
    await this.outbox.save();
  }

  /** Replaces the keys that are due, refills the pools that are low, and deletes old private keys. */
  async maintain(): Promise<void> {
    await repeat(async () => {
      const statuses = await this.#readPools();
      // The access key comes first, or an excluded contact could take the new prekeys.
      await keepAccessKey(this.outbox, [...statuses.values()].at(-1)?.access_key);
      if (this.keySource.hasSignedPreKey && this.#isDue(SIGNED)) await this.#rotateSignedPreKey();
      for (const [kind, { pool }] of statuses) {
        const { poolSize } = this.policy;
        if (this.#isDue(kind)) {
          await this.#upload(kind, poolSize, "replace");
        } else if (pool.count <= pool.low_watermark) {
          // An imported pool may be low although it is larger than `poolSize`. Only an upload lifts its limit.
          await this.#upload(kind, Math.max(poolSize - pool.count, poolSize >> 1), "add");
        }
      }
    }, isOutOfDate).finally(async () => {
      await this.#deleteOldKeys();
      await this.outbox.save();
    });
  }

  /** Marks the keys that senders can use more than once as due for rotation. */
  async expire(): Promise<void> {
    for (const kind of this.#rotatingKinds()) delete this.state.renewed[kind];
    await this.outbox.save();
  }

  async rotateAccessKey(): Promise<string> {
    const rotate = async () => {
      const status = await this.#status(this.keySource.kinds[0]!);
      return rotateAccessKey(this.outbox, status.access_key);
    };
    return repeat(rotate, (error) => isRefusal(error, "stale_access_key"));
  }

  async remove(): Promise<void> {
    const { state } = this;
    try {
      await this.resume({ isUrgent: true });
      await this.#readPools();
      if (state.authenticationKey) state.seq++;
      const query = state.authenticationKey ? `seq=${state.seq}` : `registration=${state.registration}`;
      state.writes.push({ method: "DELETE", path: `?${query}`, keys: [] });
      await this.#send();
    } catch (error) {
      if (!(error instanceof DeviceGoneError && error.reason === "removed")) throw error;
    }
  }

  async #lookUp(): Promise<{ current?: wire.Device; epoch: number }> {
    const { context, signal } = this.outbox;
    const { body, epoch = 0 } = await readOne(context.nodes, context.user, signal);
    if (body.as_of != null) throw new UnavailableError(new Error("no node has a quorum"), 0);
    return { current: body.devices.find(({ device }) => device === context.device), epoch };
  }

  async #status(kind: string): Promise<wire.Status> {
    const status = await this.outbox.call<wire.Status>("GET", `/prekeys?kind=${kind}`);
    // Only an attacker writes with a `seq` that is too large for JavaScript to increment, and only a registration resets it.
    if (status.registration !== this.state.registration || status.seq >= 2 ** 52) {
      throw this.outbox.gone("replaced", status.epoch);
    }
    return status;
  }

  async #readPools(): Promise<Map<string, wire.Status>> {
    const { state } = this;
    const statuses = new Map<string, wire.Status>();
    for (const kind of this.keySource.kinds) statuses.set(kind, await this.#status(kind));
    // Somebody else has written with the device's token, or the storage was restored to an older state.
    const isStorageStale = [...statuses.values()].some(({ seq }) => seq > state.seq);
    const wasRolledBack = [...statuses].some(([kind, status]) => isRolledBack(state, kind, status));
    if (wasRolledBack) await this.outbox.reportRollback();
    for (const [kind, status] of statuses) {
      if (isStorageStale) this.#catchUp(kind, status);
      if (isStorageStale || wasRolledBack || status.epoch !== state.epoch) state.renewed = {};
      Object.assign(state, { epoch: status.epoch, seq: Math.max(state.seq, status.seq) });
      if (!isStorageStale) keepNewest(state, { kind, lastResort: false }, status.pool.count);
      confirm(state, kind, status);
    }
    return statuses;
  }

  #catchUp(kind: string, { pool }: wire.Status): void {
    catchUp(this.state, kind, pool.highest_accepted);
    catchUp(this.state, SIGNED, pool.signed_prekey);
  }

  #rotatingKinds(): string[] {
    return this.keySource.hasSignedPreKey ? [SIGNED] : this.keySource.kinds;
  }

  #isDue(kind: string): boolean {
    const renewed = this.state.renewed[kind];
    if (renewed === undefined) return true;
    // A time far in the future comes from a clock that was wrong.
    return this.#rotatingKinds().includes(kind) && Math.abs(Date.now() - renewed) >= this.policy.rotateAfterMs;
  }

  async #rotateSignedPreKey(): Promise<void> {
    const { keys, signed_prekey } = await this.#makeSignedPreKey();
    this.#queue({ method: "PUT", path: "/signed-prekey", keys, renews: SIGNED }, { signed_prekey });
    await this.#send();
  }

  async #makeSignedPreKey() {
    const signedGroup = { kind: SIGNED, lastResort: false };
    const kemGroup = { kind: KYBER, lastResort: true };
    const signed = await this.#make(signedGroup, 1);
    const kem = await this.#make(kemGroup, 1);
    const created = unixSeconds();
    const signed_prekey = { ...signed[0], created, expires: created + LIFETIME_S, kem: kem[0] };
    return { signed_prekey, keys: [idsOf(signedGroup, signed), idsOf(kemGroup, kem)] };
  }

  /** Uploads `count` new one-time prekeys, in as many requests as they need. */
  async #upload(kind: string, count: number, mode: "add" | "replace"): Promise<void> {
    const oneTimeGroup = { kind, lastResort: false };
    const lastResortGroup = { kind, lastResort: true };
    let replace = mode === "replace";
    let lastResort = replace && !this.keySource.hasSignedPreKey ? await this.#make(lastResortGroup, 1) : [];
    const rest = await this.#make(oneTimeGroup, count);
    while (rest.length > 0) {
      const prekeys = rest.splice(0, countThatFits(rest, lastResort));
      const keys = [idsOf(oneTimeGroup, prekeys), ...lastResort.map((prekey) => idsOf(lastResortGroup, [prekey]))];
      this.#queue(
        { method: "POST", path: "/one-time-prekeys", keys, renews: replace ? kind : undefined },
        { kind, replace, one_time_prekeys: prekeys, last_resort: lastResort[0] },
      );
      // Only the first request replaces the pool and has the last-resort key.
      replace = false;
      lastResort = [];
    }
    await this.#send();
  }

  async #make(group: KeyGroup, count: number): Promise<wire.PreKey[]> {
    const { ids } = reserve(this.state, group, count);
    await this.outbox.save();
    const now = unixSeconds();
    const lifetime = { notBefore: now - SKEW_S, notAfter: now + LIFETIME_S };
    const prekeys = [];
    for (const id of ids) prekeys.push({ id, ...(await this.keySource.make({ ...group, id }, lifetime)) });
    return prekeys;
  }

  #queue(write: Write, fields: object): void {
    const { registration, epoch } = this.state;
    this.state.seq++;
    const body = JSON.stringify({ seq: this.state.seq, registration, epoch, ...fields });
    this.state.writes.push({ ...write, body });
  }

  async #send(): Promise<void> {
    await this.outbox.save();
    await this.outbox.flush();
  }

  async #deleteOldKeys(): Promise<void> {
    const now = tick(this.state);
    const isOld = ({ at }: { at: number }) => now - at >= this.policy.deleteAfterMs;
    const { retired } = this.state;
    const old = retired.filter(isOld);
    for (const { kind, lastResort, ids } of old) {
      for (const id of ids) await this.keySource.delete({ kind, id, lastResort });
    }
    this.state.retired = retired.filter((keys) => !old.includes(keys));
  }
}

/** Whether new keys with new ids and a new `seq` would be accepted. */
function isOutOfDate(error: unknown): boolean {
  return isRefusal(error, "stale_seq", "prekey_id_used", "epoch_changed");
}

async function repeat<T>(work: () => Promise<T>, isWorthRepeating: (error: unknown) => boolean): Promise<T> {
  for (let round = 1; ; round++) {
    try {
      return await work();
    } catch (error) {
      if (round === ROUNDS_MAX || !isWorthRepeating(error)) throw error;
    }
  }
}

function idsOf(group: KeyGroup, prekeys: wire.PreKey[]): Keys {
  return { ...group, ids: prekeys.map(({ id }) => id) };
}

/** How many of `prekeys` fit into one request beside `others`. An oversized key is sent alone, and refused. */
function countThatFits(prekeys: wire.PreKey[], others: wire.PreKey[]): number {
  let bytes = JSON.stringify(others).length;
  let count = 0;
  for (const prekey of prekeys.slice(0, UPLOAD_MAX)) {
    bytes += JSON.stringify(prekey).length + 1;
    if (bytes > UPLOAD_MAX_BYTES) break;
    count++;
  }
  return others.length > 0 ? count : Math.max(count, 1);
}
