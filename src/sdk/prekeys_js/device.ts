import { Client, checkRange, type ClientOptions, type Outcomes, type ReadOptions } from "./client.js";
import { encode, encodeUser, sha256, type Bytes } from "./encoding.js";
import { DeviceGoneError, RefusedError, UnavailableError, isOutOfSpace, isRefusal } from "./errors.js";
import { FORMAT, Publisher, State, type Library, type Sign } from "./publisher.js";
import { withLock, type Storage } from "./storage.js";
import { DAY_MS, backoff, wait } from "./time.js";
import type * as wire from "./wire.js";

export interface DeviceOptions extends Omit<ClientOptions, "backendKey"> {
  user: string;
  device: number;
  storage: Storage;
  /**
   * With `signature`, the device signs its requests, so that neither a token nor a backend can
   * change its keys.
   */
  authentication: "token" | "signature";
  /**
   * Signs with the private identity key, which must be a libsignal or an Ed25519 key. Required if
   * `authentication` is `signature`.
   */
  sign?: Sign;
  /** How many one-time keys of each kind the cluster should have. The default is 100. */
  poolSize?: number;
  /**
   * The age at which signed prekeys and last-resort keys, or all KeyPackages, are rotated. The
   * default is a week.
   */
  rotateAfterMs?: number;
  /**
   * How long a private key is kept for late messages once it is no longer handed out. The default
   * is 45 days.
   */
  deleteAfterMs?: number;
}

/**
 * A node sends a keep-alive at least every 20 seconds, so a stream that is silent for this long is
 * broken.
 */
const SILENCE_MS = 50_000;

/**
 * Keeps one device's keys published, and fetches those of others. Calls may overlap, also across
 * tabs.
 */
export abstract class Device<Bundle, Options extends ReadOptions> {
  /** Makes other requests with the device's token, such as `readUsers`. */
  readonly client: Client;
  readonly #settings;
  readonly #library: Library;
  readonly #name: string;

  protected constructor(options: DeviceOptions, library: Library) {
    const { user, device, storage, poolSize = 100, rotateAfterMs = 7 * DAY_MS, deleteAfterMs = 45 * DAY_MS } = options;
    checkRange("poolSize", poolSize, 2, 500);
    checkRange("rotateAfterMs", rotateAfterMs, 1, 42 * DAY_MS);
    const sign = options.authentication === "signature" ? options.sign : undefined;
    if (options.authentication !== "token" && !sign) {
      throw new TypeError("`authentication` must be 'token', or 'signature' with the function `sign`");
    }

    this.client = new Client(options);
    this.#settings = { user, device, storage, sign, poolSize, rotateAfterMs, deleteAfterMs };
    this.#library = library;
    this.#name = `oncekey/${encodeUser(user)}/${device}`;
  }

  /** Converts a bundle for the library. Returns nothing if a sender cannot use it. */
  protected abstract parse(bundle: wire.Bundle): Bundle | undefined;

  protected kindsToFetch(_options?: Options): string[] {
    return this.#library.kinds;
  }

  /** Whether the storage has a registration. It does not use the network. */
  async isRegistered(): Promise<boolean> {
    return (await this.#load()).isRegistered;
  }

  /**
   * Registers the device. Later calls only {@link maintain} it, so they never bring back a removed
   * device.
   */
  register(): Promise<void> {
    return this.#write((publisher) => publisher.register("first", this.#settings.sign));
  }

  /**
   * Registers the device in place of whatever the cluster has under its id, even with another
   * identity key.
   */
  registerAgain(): Promise<void> {
    return this.#write((publisher) => publisher.register("again", this.#settings.sign));
  }

  /**
   * Refills pools, rotates keys, and deletes old private keys, as far as that is due. It never
   * registers.
   */
  maintain(): Promise<void> {
    return this.#write((publisher) => publisher.maintain());
  }

  /**
   * Rotates the signed prekey and the last-resort keys now. If you pass the `id` of one of these
   * keys, the rotation is forced only if that key is still published.
   */
  rotate(id?: number, signal?: AbortSignal): Promise<void> {
    return this.#write(async (publisher) => {
      if (id === undefined || publisher.state.published.some((key) => key.id === id))
        publisher.state.due ??= "rotation";
      await publisher.maintain();
    }, signal);
  }

  /**
   * Maintains the device whenever the cluster reports that keys are due, until `signal` aborts. It
   * rejects with a {@link DeviceGoneError} if the device is gone. Other errors go to `onError`, and
   * are retried.
   */
  async watch({ signal, onError }: { signal?: AbortSignal; onError(error: unknown): void }): Promise<void> {
    const listen = async () => {
      for (let failures = 0; ; failures++) {
        try {
          await this.#listen(signal);
          failures = 0;
          await wait(backoff(0, 1000, 1000), signal);
        } catch (error) {
          if (signal?.aborted || error instanceof DeviceGoneError) throw error;
          onError(error);
          // Each refused upload leaves unused private keys, so the pause after it grows to an hour.
          const isRefused = isOutOfSpace(error) || (error instanceof RefusedError && error.problem.status > 403);
          const retryAfterMs = error instanceof UnavailableError ? error.retryAfterMs : 0;
          await wait(retryAfterMs + backoff(failures, 1000, isRefused ? 3_600_000 : 60_000), signal);
        }
      }
    };

    await withLock(`${this.#name}/events`, listen, signal).catch((error) => {
      if (!signal?.aborted) throw error;
    });
  }

  /**
   * Gives the user a new access key, and returns it. The previous one may stop working even if this
   * fails.
   */
  rotateAccessKey(): Promise<string> {
    return this.#write(async (publisher) => {
      const key = crypto.getRandomValues(new Uint8Array(16));
      const hash = await sha256("Oncekey v1 access key", key, this.#settings.user);
      await publisher.rotateAccessKey(hash);
      return encode(key);
    });
  }

  /**
   * Removes the device, unless another installation has its id. Afterwards, you can delete its
   * private keys.
   */
  async remove(): Promise<void> {
    await this.#write((publisher) => publisher.remove()).catch((error) => {
      if (!(error instanceof DeviceGoneError || isRefusal(error, "unknown_user", "unknown_device"))) throw error;
    });
  }

  /**
   * Fetches a bundle for each usable device of `user`. A bundle has no one-time key if the pool is
   * empty or a rate limit applies, or with `allowStale` if the cluster has no quorum.
   */
  async fetchBundles(user: string, options?: Options & { devices?: readonly number[] }): Promise<Bundle[]> {
    const fetchOptions = await this.#fetchOptions(options, options?.accessKey && user);
    return this.#usable(await this.client.fetchBundles(user, fetchOptions));
  }

  /**
   * Like {@link fetchBundles}, for any number of users in few requests. Each user gets bundles or
   * an error.
   */
  async fetchBundlesOfMany(users: readonly string[], options?: Options): Promise<Outcomes<Bundle[]>> {
    const results = [...(await this.client.fetchBundlesOfMany(users, await this.#fetchOptions(options)))];
    return new Map(results.map(([user, result]) => [user, result instanceof Error ? result : this.#usable(result)]));
  }

  #usable({ bundles }: wire.Fetched): Bundle[] {
    return bundles.flatMap((bundle) => this.parse(bundle) ?? []);
  }

  /**
   * Completes the options of a fetch, and makes the app's idempotency key unique to this device.
   *
   * Two devices of a user, or two holders of an access key, would get the same one-time keys if
   * they sent the same idempotency key. So the app's key, which may be a mere counter, is hashed
   * with a secret of this device. An anonymous fetch also hashes its target, so that the cluster
   * cannot link fetches for different users by their key.
   */
  async #fetchOptions(options?: Options, anonymousTarget?: string) {
    const kinds = this.kindsToFetch(options);
    if (options?.idempotencyKey === undefined) return { ...options, kinds };

    const { storage } = this.#settings;
    const name = `${this.#name}/idempotency`;
    await this.#lock(name, async () => (await storage.get(name)) ?? storage.set(name, crypto.randomUUID()));
    const parts = [await storage.get(name), options.idempotencyKey, anonymousTarget];
    return { ...options, kinds, idempotencyKey: await sha256(JSON.stringify(parts)) };
  }

  /** Maintains the device during one stream of events. A node ends each stream within an hour. */
  async #listen(signal?: AbortSignal): Promise<void> {
    const maintain = () => this.#write((publisher) => publisher.maintain(), signal);
    await maintain();

    const options = await this.#write(async (publisher) => publisher.callOptions, signal);
    const path = `/v1/events?user=${encodeUser(this.#settings.user)}&device=${this.#settings.device}`;
    const request = { method: "GET", path, expects: "stream" } as const;
    const { stream } = await this.client.call<{ stream: ReadableStream<Bytes> }>(request, options);

    // Read server-sent events, which end with a blank line, until the stream ends or falls silent.
    const reader = stream.pipeThrough(new TextDecoderStream()).getReader();
    try {
      for (let rest = ""; ;) {
        const chunk = await wait(SILENCE_MS, signal, reader.read()).catch(() => undefined);
        if (!chunk?.value) return;
        const events = (rest + chunk.value).split("\n\n");
        rest = events.pop()!;
        for (const event of events) {
          const due = /^event: signed_prekey_due\ndata: (.*)/m.exec(event)?.[1];
          if (due) await this.rotate(JSON.parse(due).signed_prekey, signal);
          if (/^event: pool_low$/m.test(event)) await maintain();
        }
      }
    } finally {
      await reader.cancel().catch(() => {});
    }
  }

  /**
   * Runs `work` under the device's lock. It loads the state first, since another tab may have
   * changed it, and saves the state even if `work` fails.
   */
  #write<T>(work: (publisher: Publisher) => Promise<T>, signal?: AbortSignal): Promise<T> {
    return this.#lock(this.#name, async () => {
      const state = await this.#load();
      const save = () => this.#settings.storage.set(this.#name, JSON.stringify(state));
      const context = { client: this.client, library: this.#library, settings: this.#settings, signal, save };
      const publisher = new Publisher(state, context);

      try {
        return await work(publisher);
      } catch (error) {
        if (!isRefusal(error, "stale_write", "clock_skew")) throw error;
        // Our times may be behind a removal or a restore, so continue from one that the cluster
        // accepts. If the device is gone instead, its count shows that before it writes again.
        state.time = error.problem.time ?? 0;
        return await work(publisher);
      } finally {
        await save();
      }
    });
  }

  #lock<T>(name: string, work: () => Promise<T>): Promise<T> {
    return this.#settings.storage.lock?.(name, work) ?? withLock(name, work);
  }

  async #load(): Promise<State> {
    const state: State = JSON.parse((await this.#settings.storage.get(this.#name)) ?? "null") ?? new State();
    if (state.format === FORMAT) return state;
    throw new TypeError(`the storage has the format ${state.format}; use the version of the package that wrote it`);
  }
}
