import type { Request } from "./attempt.js";
import { encodeUser } from "./encoding.js";
import { RefusedError, UnavailableError, isRefusal, isRetryable } from "./errors.js";
import { CALL_MAX_MS, Nodes } from "./nodes.js";
import { wait } from "./time.js";
import type * as wire from "./wire.js";

export interface ClientOptions {
  /** The URL of the load balancer, or those of several nodes, nearest first. */
  nodes: readonly string[];
  /** The key from `oncekey token backend`. Never ship it in an app. */
  backendKey?: string;
  /** Returns the user's access token: a cached one, unless `refresh` is set. */
  token?(request: { refresh: boolean }): string | Promise<string>;
  /**
   * The deadline of a request. The default is 30 seconds, and up to five minutes for a device on a
   * slow link.
   */
  timeoutMs?: number;
  /** Sends requests that have an access key, over connections that never carry the user's token. */
  anonymousFetch?: Request["fetch"];
}

export type CallOptions = Pick<Request, "signal" | "signer">;
/**
 * `time` orders a write among the others of its device, in Unix milliseconds. The default is now.
 * If you may delay or repeat the call, pass the time at which you took the app's request. The call
 * is then refused with `stale_write` if it would undo a later one.
 */
export type WriteOptions = CallOptions & { time?: number };
/**
 * With `allowStale`, a single node may answer while the cluster has no quorum. Such a reply has
 * `as_of`, and may show devices that were removed. Use only those that you know to be current.
 */
export type StaleOptions = CallOptions & { allowStale?: boolean };
/**
 * With the other user's `accessKey`, a request is anonymous. With `onBehalfOf`, a backend names the
 * sender, whose rate limits then apply. With `onBehalfOfDevice` too, each of the sender's devices
 * has its own limit of fetches and its own idempotency keys. Pass an `idempotencyKey` if you may
 * repeat a fetch within ten minutes; the default is a random one.
 */
export type ReadOptions = StaleOptions & {
  accessKey?: string;
  onBehalfOf?: string;
  onBehalfOfDevice?: wire.DeviceId;
  idempotencyKey?: string;
};
/** `list` adds the ids of the one-time prekeys, or the signed prekey and the last-resort keys. */
export type CountOptions = StaleOptions & { list?: readonly ("ids" | "reusable_keys")[] };
export type FetchOptions = ReadOptions & {
  kinds?: string[];
  devices?: readonly wire.DeviceId[];
  skipUnknownDevices?: boolean;
};
/** The epoch rises when the cluster is restored from a backup. */
export type Reply<T> = T & { epoch: number };
export type Outcomes<T> = Map<string, T | RefusedError | UnavailableError>;

const USERS_PER_REQUEST = 64;
const TOKEN_TRIES = 3;
const WRITE_TRIES = 4;

/**
 * The HTTP API with retries and failover. Calls fail with a {@link RefusedError} or an
 * {@link UnavailableError}.
 */
export class Client {
  readonly #options: ClientOptions;
  readonly #nodes: Nodes;

  constructor(options: ClientOptions) {
    if (options.nodes.length === 0 || !options.nodes.every((node) => /^https?:\/\/[^/?#@]+\/?$/.test(node))) {
      throw new TypeError("`nodes` must list URLs without a path, such as https://keys.example");
    }
    checkRange("timeoutMs", options.timeoutMs, 1, CALL_MAX_MS);
    this.#options = options;
    this.#nodes = new Nodes(options.nodes.map((node) => new URL(node).origin));
  }

  /**
   * Publishes keys atomically. It registers an unknown device, and skips keys that the cluster
   * knows. Send `identity_key` and `registration_id` every time, and `replace_identity_key` only in
   * a registration.
   */
  async publish(
    user: string,
    device: wire.DeviceId,
    keys: wire.Keys,
    options?: WriteOptions,
  ): Promise<Reply<wire.Published>> {
    const path = `${devicePath(user, device)}/keys`;
    const bodyAt = (time: number) => JSON.stringify({ ...keys, time });
    return this.#write((time) => ({ method: "POST", path, body: bodyAt(time), expects: "added" }), options);
  }

  /**
   * Returns how many keys the cluster has left for a device, and the ids of its signed prekey and
   * last-resort keys.
   */
  async count(user: string, device: wire.DeviceId, options?: CountOptions): Promise<Reply<wire.Counts>> {
    const query = options?.list?.length ? `?list=${options.list.join(",")}` : "";
    return this.call({ method: "GET", path: `${devicePath(user, device)}/keys${query}`, expects: "pools" }, options);
  }

  /**
   * Takes a one-time prekey of each of the `kinds`, by default `x25519`, from each device or those
   * in `devices`.
   */
  async fetchBundles(user: string, options: FetchOptions = {}): Promise<Reply<wire.Fetched>> {
    const { kinds, devices, skipUnknownDevices } = options;
    const body = JSON.stringify({ kinds, devices, skip_unknown_devices: skipUnknownDevices });
    return this.call({ method: "POST", path: `${userPath(user)}/bundles`, body, expects: "bundles" }, options);
  }

  /**
   * Removes a device. It also succeeds if there is none. If you pass a `time`, and the device has
   * registered after it, the device stays.
   */
  async remove(user: string, device: wire.DeviceId, options?: WriteOptions): Promise<void> {
    const path = devicePath(user, device);
    await this.#write((time) => ({ method: "DELETE", path: `${path}?time=${time}`, expects: "no content" }), options);
  }

  /**
   * Makes a write. A new one that is refused for its time has a wrong clock, so it is repeated with
   * the time in the error. But if an attempt may have been applied, or the caller has given the
   * time, the write may really be late.
   */
  async #write<T>(requestAt: (time: number) => Request, options: WriteOptions = {}): Promise<Reply<T>> {
    let time = options.time ?? Date.now();
    for (let tries = 1; ; tries++) {
      try {
        return await this.call<T>(requestAt(time), options);
      } catch (error) {
        const isNew = options.time === undefined && tries < WRITE_TRIES;
        if (!isNew || !isRefusal(error, "stale_write", "clock_skew") || error.followsAttempt) throw error;
        time = error.problem.time ?? time;
      }
    }
  }

  /**
   * Like {@link fetchBundles}, for any number of users in batches. Each user gets bundles or an
   * error.
   */
  fetchBundlesOfMany(
    users: readonly string[],
    given?: Omit<FetchOptions, "devices" | "skipUnknownDevices">,
  ): Promise<Outcomes<wire.Fetched>> {
    const options = { ...given, idempotencyKey: given?.idempotencyKey ?? crypto.randomUUID() };
    const bodyOf = (batch: string[]) => ({ kinds: options.kinds, users: batch.map((user) => ({ user })) });
    return this.#inBatches("/v1/bundles", users, bodyOf, (user) => this.fetchBundles(user, options), options);
  }

  /** Lists a user's devices, and takes no keys. */
  async readUser(user: string, options?: ReadOptions): Promise<Reply<wire.User>> {
    return this.call({ method: "GET", path: userPath(user), expects: "devices" }, options);
  }

  /**
   * Like {@link readUser}, for any number of users in batches. Each user gets a result or an error.
   */
  readUsers(users: readonly string[], options: ReadOptions = {}): Promise<Outcomes<wire.User>> {
    const bodyOf = (batch: string[]) => ({ users: batch });
    return this.#inBatches("/v1/users", users, bodyOf, (user) => this.readUser(user, options), options);
  }

  /**
   * Asks about `users` in batches, and falls back to `askAlone` for a user whom a batch has left
   * unanswered. Once a batch finds the cluster unavailable, the remaining batches are not sent.
   *
   * Errors are returned for each user and not thrown, because one user's failure must not lose the
   * one-time keys that were taken for the others.
   */
  async #inBatches<T>(
    path: string,
    users: readonly string[],
    bodyOf: (batch: string[]) => object,
    askAlone: (user: string) => Promise<T>,
    options: ReadOptions,
  ): Promise<Outcomes<T>> {
    if ("accessKey" in options) throw new TypeError("an access key belongs to one user; ask for each user separately");

    const outcomes: Outcomes<T> = new Map();
    const rest = [...new Set(users)];
    let outage: UnavailableError | undefined;
    while (rest.length > 0) {
      const batch = rest.splice(0, USERS_PER_REQUEST);
      const request: Request = { method: "POST", path, body: JSON.stringify(bodyOf(batch)), expects: "results" };
      const reply = outage ?? (await this.call<{ results: wire.Result[] }>(request, options).catch(asOutcome));
      if (reply instanceof UnavailableError) outage = reply;

      const settle = async (user: string) => {
        // One invalid name is enough for a node to refuse the whole batch.
        if (isRefusal(reply, "malformed_json", "invalid_body", "body_too_large")) return askAlone(user);
        if (reply instanceof Error) return reply;
        const { problem, fetched, found } = reply.results.find((result) => result.user === user) ?? {};
        if (problem && !isRetryable(problem) && problem.code !== "reply_too_large") return new RefusedError(problem);
        return ((fetched ?? found) as T) ?? askAlone(user);
      };
      const settled = await Promise.all(batch.map((user) => settle(user).catch(asOutcome)));
      batch.forEach((user, index) => outcomes.set(user, settled[index]!));
    }
    return outcomes;
  }

  /**
   * The time by the cluster's clock, as far as the last reply has shown it.
   * @internal
   */
  now(): number {
    return Date.now() + this.#nodes.clockOffsetMs;
  }

  /** @internal */
  async call<T>(request: Request, options: ReadOptions = {}): Promise<Reply<T>> {
    const { backendKey, token, timeoutMs, anonymousFetch } = this.#options;
    const { signal, signer, onBehalfOf, onBehalfOfDevice, idempotencyKey = crypto.randomUUID() } = options;
    const retryUntil = performance.now() + (timeoutMs ?? 30_000);
    const deadline = { retryUntil, allowsSlowLink: !backendKey && !timeoutMs };

    const separator = request.path.includes("?") ? "&" : "?";
    const path = options.allowStale ? `${request.path}${separator}allow=stale` : request.path;
    const headers: Record<string, string> = { "content-type": "application/json" };
    const isFetch = request.path.endsWith("/bundles");
    if (isFetch) headers["idempotency-key"] = headerValue("idempotencyKey", idempotencyKey);
    if (onBehalfOf !== undefined) headers["oncekey-on-behalf-of"] = encodeUser(onBehalfOf);
    if (onBehalfOfDevice !== undefined) headers["oncekey-on-behalf-of-device"] = segment(`${onBehalfOfDevice}`);

    // Test for the property and not for its value. If an access key is `undefined` by mistake, the
    // call must fail instead of identifying the user with the token.
    const isAnonymous = "accessKey" in options;
    if (isAnonymous && !anonymousFetch) throw new TypeError("an access key needs the option `anonymousFetch`");
    if (isAnonymous) headers["oncekey-access-key"] = headerValue("accessKey", options.accessKey);
    else if (backendKey) headers.authorization = `Bearer ${headerValue("backendKey", backendKey.trim())}`;
    const fetch = isAnonymous ? anonymousFetch : undefined;

    // `Nodes` does the retries and the failover. This loop only repeats the call with a fresh token
    // if the cluster has refused the previous one.
    let followsAttempt = false;
    for (let tries = 1; ; tries++) {
      if (token && !isAnonymous) {
        const getToken = async () => ({ token: await token({ refresh: tries > 1 }) });
        const retried = getToken()
          .catch(getToken)
          .catch((cause) => Promise.reject(new UnavailableError(cause)));
        const result = await wait(retryUntil - performance.now(), signal, retried);
        if (!result) throw new UnavailableError(new Error("the function `token` has not returned in time"));
        headers.authorization = `Bearer ${headerValue("token", result.token)}`;
      }

      const { value, epoch } = await this.#nodes.send({ ...request, path, headers, fetch, signal, signer }, deadline);
      if (!(value instanceof RefusedError)) return { ...(value as T), epoch };
      value.followsAttempt ||= followsAttempt;
      followsAttempt = value.followsAttempt;
      if (!token || !value.code.startsWith("token_") || tries === TOKEN_TRIES) throw value;
    }
  }
}

export function devicePath(user: string, device: wire.DeviceId): string {
  return `${userPath(user)}/devices/${segment(`${device}`)}`;
}

function userPath(user: string): string {
  return `/v1/users/${segment(user)}`;
}

function segment(name: string): string {
  // A URL would resolve "." and ".." to another path, and a lone surrogate cannot be
  // percent-encoded.
  if (!/^\.{0,2}$|\p{Surrogate}/u.test(name)) return encodeUser(name);
  const detail = 'the name of a user or a device must be valid Unicode, and not empty, "." or ".."';
  throw new RefusedError({ status: 400, code: "malformed_path", detail });
}

/**
 * Validates the value of a header. `Headers` would do that too, but its error quotes the value,
 * which may be secret.
 */
function headerValue(option: string, value: unknown): string {
  if (typeof value === "string" && /^[!-~]+$/.test(value)) return value;
  throw new TypeError(`\`${option}\` must be a string of visible ASCII characters`);
}

function asOutcome(error: unknown): RefusedError | UnavailableError {
  if (error instanceof RefusedError || error instanceof UnavailableError) return error;
  throw error;
}

export function checkRange(option: string, value: number | undefined, min: number, max: number): void {
  if (value === undefined || (Number.isInteger(value) && value >= min && value <= max)) return;
  throw new TypeError(`\`${option}\` must be a whole number from ${min} to ${max}`);
}
