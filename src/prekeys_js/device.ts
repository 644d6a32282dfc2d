import { fetchMany, fetchOne, readMany, readOne, userDevices, type Fetch, type UserDevices } from "./directory.js";
import { encodeUser, type Bytes } from "./encoding.js";
import { DeviceGoneError, RefusedError, StateError, UnavailableError, isStateError } from "./errors.js";
import { eventsOf } from "./events.js";
import { deriveKey, randomKey } from "./idempotency.js";
import { Nodes, backoff, sleep, type AnonymousFetch, type Request, type TokenSource } from "./nodes.js";
import { Outbox, signerOf, type DeviceContext } from "./outbox.js";
import { LIFETIME_S, Publisher, type UploadPolicy, type KeySource } from "./publisher.js";
import { SIGNED, newState, parseState, type State } from "./state.js";
import { withLock, withStorageLock, type Storage } from "./storage.js";
import type * as wire from "./wire.js";

const DAY_MS = 86_400_000;

/** The options that libsignal and MLS devices have in common. */
export type DeviceOptions = {
  /** The URL of the load balancer, or those of several nodes, nearest first. */
  nodes: readonly string[];
  /** The user, exactly as the tokens name them. */
  user: string;
  /** The device id; with libsignal from 1 to 127. */
  device: number;
  token: TokenSource;
  storage: Storage;
  /**
   * How many one-time keys of each kind the cluster should have, from 2 to 500. The default is 100. A pool is
   * always filled above the cluster's low watermark, which is 20 by default.
   */
  poolSize?: number;
  /** The age at which signed prekeys and last-resort keys are rotated, at most six weeks. The default is a week. */
  rotateAfterMs?: number;
  /**
   * How long a private key is kept after the cluster has stopped handing out its public key. Choose more than the time
   * for which your messenger keeps a message that it cannot deliver. The default is 45 days. Of the time
   * between two calls, at most a week counts.
   */
  deleteAfterMs?: number;
  /** How long one request is retried before it fails with an {@link UnavailableError}. The default is 30 seconds. */
  timeoutMs?: number;
  /**
   * Sends the anonymous requests, and is required for them. The global `fetch` would send them over the connections
   * that carry the user's token, so a node could link them to the user.
   */
  anonymousFetch?: AnonymousFetch;
} & (
  | {
      /**
       * A token is enough to change the device's keys, and so is a stolen one. The nodes need the setting
       * `auth.devices`. All devices of a user must choose the same, and imported devices use tokens.
       */
      authentication: "token";
    }
  | {
      /** The device signs its requests with a key that the package generates and keeps in the storage. */
      authentication: "signature";
      /** Signs with the private identity key, which must be that of libsignal or an Ed25519 key. */
      sign(message: Bytes): Uint8Array | Promise<Uint8Array>;
    }
);

export interface FetchOptions {
  /**
   * Fetches of this device with the same key get the same one-time keys for ten minutes. Pass one if you repeat a fetch
   * after an error or a crash. It need only be unique on this device, and is never sent. The default is a random one.
   */
  idempotencyKey?: string;
  signal?: AbortSignal;
}

export interface AnonymousOptions {
  /**
   * The access key of the user whom you ask about. The request is then anonymous: it has no token. If the key is wrong
   * or was rotated, or the user is unknown, the request is refused with `access_key_invalid`, and never retried with the
   * token. For an identified request, leave the option out. `undefined` is a `TypeError`, so that a missing key cannot
   * reveal your user.
   */
  accessKey?: string;
}

export interface WatchOptions {
  /** Aborting it ends the watch. */
  signal?: AbortSignal;
  /** Called with each error after which the watch retries, such as a lost connection or a refused token. Log it. */
  onError(error: unknown): void;
}

/**
 * One device of one user. It keeps the device's keys published, and fetches those of others.
 *
 * Any number of tabs can have an object for the same device, and calls may overlap: those that write are serialized.
 * Every method that uses the network can fail with a {@link RefusedError} or an {@link UnavailableError}, and those
 * that write also with a {@link DeviceGoneError} or a {@link StateError}. After an error or a crash, call it again.
 */
export abstract class Device<Bundle, Ids extends Record<string, number>, Options extends FetchOptions> {
  readonly #context: DeviceContext;
  readonly #keySource: KeySource;
  readonly #policy: UploadPolicy;
  readonly #anonymousFetch?: AnonymousFetch;

  protected constructor(options: DeviceOptions, keySource: KeySource) {
    const { user, device, storage, timeoutMs = 30_000 } = options;
    checkRange("device", device, 0, 2 ** 32 - 1);
    checkRange("timeoutMs", timeoutMs, 1, DAY_MS);
    const nodes = new Nodes(options.nodes, options.token, timeoutMs);
    this.#context = { nodes, storage, user, device, name: `oncekey/${encodeUser(user)}/${device}` };
    this.#keySource = keySource;
    this.#policy = policyOf(options);
    this.#anonymousFetch = options.anonymousFetch;
  }

  /** The kinds of one-time keys that a fetch takes. */
  protected abstract kindsToFetch(options?: Options): string[];

  /** Returns nothing if a sender cannot use the bundle. */
  protected abstract parse(bundle: wire.Bundle): Bundle | undefined;

  /** Whether the storage has a registration, so that {@link watch} can begin. It does not use the network. */
  async isRegistered(): Promise<boolean> {
    return (await this.#load())?.registration !== undefined;
  }

  /**
   * Registers a new device and publishes its keys. Call it at every start: once the storage has the registration, it
   * only does what {@link maintain} does, so it never brings back a device that was removed.
   *
   * @param nextIds Where the counters of a new device start. The default is a random id.
   * @throws {@link StateError} `already_registered` if the cluster has a device with this id, but the storage does
   * not. Call {@link registerAgain} or {@link takeOver} then.
   */
  register(nextIds?: Partial<Ids>): Promise<void> {
    return this.#write({ nextIds: nextIds ?? {} }, async (publisher) => {
      await publisher.resume();
      if (publisher.state.registration === undefined) await publisher.register("first");
      await publisher.maintain();
    });
  }

  /**
   * Registers the device with new keys, in place of whatever the cluster has under its id. Call it once after a
   * reinstall, or when the user wants a removed device back. The identity key may be a new one.
   */
  registerAgain(): Promise<void> {
    return this.#write({ nextIds: {}, anyIdentity: true }, async (publisher) => {
      await publisher.register("replace");
      await publisher.maintain();
    });
  }

  /**
   * Takes over a device whose public keys an operator has imported, and whose private keys you have. Like
   * {@link register}, it can be called at every start. It rotates the signed prekey and the last-resort key, or all
   * KeyPackages. One-time prekeys of libsignal stay. `deleteKey` is never called for imported keys.
   *
   * @param nextIds The next unused id of each of your counters. A used one would overwrite a private key.
   * @throws {@link StateError} `not_imported` or `identity_mismatch` if the cluster does not have this device.
   */
  async takeOver(nextIds: Ids): Promise<void> {
    if (this.#policy.sign) throw new TypeError("an imported device needs `authentication: 'token'`");
    const { hasSignedPreKey, kinds } = this.#keySource;
    const missing = hasSignedPreKey && [SIGNED, ...kinds].find((kind) => !(kind in nextIds));
    if (missing) throw new TypeError(`the next id of ${missing} is missing`);
    await this.#write({ nextIds }, async (publisher) => {
      await publisher.resume().catch((error) => {
        if (!isStateError(error, "already_registered")) throw error;
      });
      if (publisher.state.registration === undefined) await publisher.takeOver(nextIds);
      await publisher.maintain();
    });
  }

  /**
   * Does what is due: repeats saved writes, refills pools, rotates keys, and deletes old private keys. It replaces all
   * keys if the cluster was restored from a backup, or if somebody else has written for this device. {@link watch}
   * calls it for you; an app that cannot stay connected calls it whenever it wakes up.
   */
  maintain(): Promise<void> {
    return this.#maintain({});
  }

  /** Rotates the signed prekey and the last-resort Kyber prekey, or all KeyPackages, before they are due. */
  rotate(): Promise<void> {
    return this.#maintain({ rotateIf: () => true });
  }

  /**
   * Listens to the cluster, and maintains the device when it is asked to and at least once an hour. It reconnects
   * after every error. Call it in every tab: one listens, and another takes over when that one closes. Of several
   * processes, only one should call it, because a device has only one stream.
   *
   * @returns A promise that is fulfilled when the signal aborts.
   * @throws {@link DeviceGoneError} as soon as the device is removed or replaced, or a {@link StateError}.
   */
  async watch({ signal, onError }: WatchOptions): Promise<void> {
    const listen = async () => {
      for (let failures = 0; !signal?.aborted;) {
        let retryAfterMs = 0;
        let pauseMaxMs = 60_000;
        try {
          await this.#listen(signal);
          failures = 0;
        } catch (error) {
          if (signal?.aborted || error instanceof DeviceGoneError || error instanceof StateError) throw error;
          if (error instanceof UnavailableError) retryAfterMs = error.retryAfterMs;
          // Each attempt may make a whole pool of keys, so the pause after a refusal grows to hours.
          if (error instanceof RefusedError && ![401, 403].includes(error.problem.status)) pauseMaxMs = DAY_MS / 4;
          failures++;
          onError(error);
        }
        await sleep(Math.max(retryAfterMs, backoff(failures, 1000, pauseMaxMs)), signal);
      }
    };
    await withLock(`${this.#context.name}/events`, signal, listen).catch((error) => {
      if (!signal?.aborted) throw error;
    });
  }

  /**
   * Gives the user a new random access key, and returns it. Store it, and send it to the user's other devices and to the
   * contacts who may make anonymous requests. The previous key stops working, possibly even if this fails with an
   * {@link UnavailableError}; call it again then.
   */
  rotateAccessKey(): Promise<string> {
    return this.#write({}, async (publisher) => {
      await publisher.resume({ isUrgent: true });
      if (publisher.state.registration === undefined) throw new StateError("not_registered");
      return publisher.rotateAccessKey();
    });
  }

  /** Removes the device and its public keys from the cluster. Afterwards, you can delete its private keys and state. */
  remove(): Promise<void> {
    return this.#write({}, (publisher) => publisher.remove());
  }

  /**
   * Fetches a bundle for each device of `user`, or for those in `devices`. Nobody else gets the same one-time keys.
   * Devices whose keys have expired, or are for another library or cipher suite, are left out. A bundle has no
   * one-time key if the pool is empty, you have fetched too often, or no node has a quorum.
   *
   * @throws {@link RefusedError} `unknown_user` if the user has no device.
   */
  async fetchBundles(
    user: string,
    options?: Options & AnonymousOptions & { devices?: readonly number[] },
  ): Promise<Bundle[]> {
    const anonymous = this.#anonymous(options);
    const devices = options?.devices && [...new Set(options.devices)].sort((a, b) => a - b);
    const fetch = await this.#fetchParameters(options, anonymous && user);
    return this.#usable(await fetchOne(this.#context.nodes, user, { ...fetch, devices, anonymous }));
  }

  /** Like {@link fetchBundles}, for any number of users in few requests. Each user gets bundles or an error. */
  async fetchBundlesOfMany(
    users: readonly string[],
    options?: Options,
  ): Promise<Map<string, Bundle[] | RefusedError | UnavailableError>> {
    refuseAccessKey(options);
    const outcomes = [...(await fetchMany(this.#context.nodes, users, await this.#fetchParameters(options)))];
    return new Map(
      outcomes.map(([user, outcome]) => [user, outcome instanceof Error ? outcome : this.#usable(outcome)]),
    );
  }

  /**
   * Reads the devices of any number of users, and takes no keys. Use it to find devices that you have no session with.
   *
   * An unknown user has no devices. Any other failure, such as an invalid name, rejects the whole call.
   */
  async readDevices(users: readonly string[], options?: { signal?: AbortSignal }): Promise<Map<string, UserDevices>> {
    refuseAccessKey(options);
    return readMany(this.#context.nodes, users, options?.signal);
  }

  /** Like {@link readDevices}, for one user, whose access key can stand in for the token. */
  async readDevicesOf(user: string, options?: AnonymousOptions & { signal?: AbortSignal }): Promise<UserDevices> {
    return userDevices((await readOne(this.#context.nodes, user, options?.signal, this.#anonymous(options))).body);
  }

  #anonymous(options: AnonymousOptions = {}): Request["anonymous"] {
    if (!("accessKey" in options)) return undefined;
    const { accessKey } = options;
    if (typeof accessKey !== "string" || !/^[\w-]{22}$/.test(accessKey)) {
      throw new TypeError("`accessKey` must be a string that rotateAccessKey() returned");
    }
    if (!this.#anonymousFetch) throw new TypeError("an access key needs the option `anonymousFetch`");
    return { accessKey, fetch: this.#anonymousFetch };
  }

  async #fetchParameters(options?: Options, accessKeyOwner?: string): Promise<Fetch> {
    const given = options?.idempotencyKey;
    const signal = options?.signal;
    const idempotencyKey = given == null ? randomKey() : await deriveKey(this.#context, given, accessKeyOwner, signal);
    return { kinds: this.kindsToFetch(options), idempotencyKey, signal };
  }

  #usable({ bundles }: wire.Fetched): Bundle[] {
    return bundles.map((bundle) => this.parse(bundle)).filter((bundle) => bundle !== undefined);
  }

  /** Maintains the device during one stream. A node ends each stream within an hour. */
  async #listen(signal?: AbortSignal): Promise<void> {
    await this.#maintain({ signal });
    const { nodes, user, device } = this.#context;
    const state = await this.#load();
    const path = `/v1/events?user=${encodeUser(user)}&device=${device}`;
    const stream = await nodes.open({ method: "GET", path, signer: state && signerOf(this.#context, state), signal });
    for await (const { name, data } of eventsOf(stream)) {
      // The event may be about a signed prekey that has been rotated since.
      const isDue = ({ published }: State) =>
        name === "signed_prekey_due" &&
        published.some(({ kind, ids }) => kind === SIGNED && ids[0] === data.signed_prekey);
      await this.#maintain({ rotateIf: isDue, signal });
    }
  }

  #maintain({ rotateIf, signal }: { rotateIf?: (state: State) => boolean; signal?: AbortSignal }): Promise<void> {
    return this.#write({ signal }, async (publisher) => {
      await publisher.resume({ isUrgent: rotateIf?.(publisher.state) });
      if (publisher.state.registration === undefined) throw new StateError("not_registered");
      if (rotateIf?.(publisher.state)) await publisher.expire();
      await publisher.maintain();
    });
  }

  /**
   * Runs `work` under the lock of the device, with the state as another tab may have left it. If there is no state,
   * a new one starts at `nextIds`; without them, that is an error.
   */
  #write<T>(
    { nextIds, anyIdentity, signal }: { nextIds?: object; anyIdentity?: boolean; signal?: AbortSignal },
    work: (publisher: Publisher) => Promise<T>,
  ): Promise<T> {
    const { name, storage } = this.#context;
    const identityKey = this.#keySource.identityKey.key;
    const run = async () => {
      const state = (await this.#load()) ?? (nextIds && newState(identityKey, { ...nextIds }));
      if (!state) throw new StateError("not_registered");
      if (state.identityKey !== identityKey && !anyIdentity) throw new StateError("identity_mismatch");
      return work(new Publisher(new Outbox(this.#context, state, signal), this.#keySource, this.#policy));
    };
    return withStorageLock(storage, name, signal, run);
  }

  async #load(): Promise<State | undefined> {
    const json = await this.#context.storage.get(this.#context.name);
    return json == null ? undefined : parseState(json);
  }
}

function refuseAccessKey(options: object = {}): void {
  if ("accessKey" in options)
    throw new TypeError("an access key belongs to one user; make a separate request for each user");
}

function policyOf(options: DeviceOptions): UploadPolicy {
  const { poolSize = 100, rotateAfterMs = 7 * DAY_MS, deleteAfterMs = 45 * DAY_MS } = options;
  if (options.authentication !== "token" && !(options.authentication === "signature" && options.sign)) {
    throw new TypeError("`authentication` must be 'token', or 'signature' with the function `sign`");
  }
  return {
    poolSize: checkRange("poolSize", poolSize, 2, 500),
    rotateAfterMs: checkRange("rotateAfterMs", rotateAfterMs, 1, (LIFETIME_S * 1000) / 2),
    deleteAfterMs: checkRange("deleteAfterMs", deleteAfterMs, 0, Number.MAX_SAFE_INTEGER),
    sign: options.authentication === "signature" ? (message) => options.sign(message) : undefined,
  };
}

function checkRange(option: string, value: number, min: number, max: number): number {
  if (Number.isInteger(value) && value >= min && value <= max) return value;
  throw new TypeError(`\`${option}\` must be a whole number from ${min} to ${max}`);
}
