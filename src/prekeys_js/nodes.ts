// Sends a request until its outcome is known. A request without a reply may have taken effect, so the next node gets
// exactly the same one, and recognizes it by its `seq` or its idempotency key.

import { RefusedError, UnavailableError, type Problem } from "./errors.js";
import type { Signer } from "./signing.js";
import type { MaybeStale, Results } from "./wire.js";

/**
 * Returns the user's access token. It is called before every request, so return a cached one, unless `refresh` says
 * that a node has refused it.
 */
export type TokenSource = (request: { refresh: boolean }) => string | Promise<string>;

/** Sends a request like `fetch`, but over a connection and a TLS session that no other request uses. */
export type AnonymousFetch = (
  url: URL,
  request: { method: string; headers: Headers; body?: string; signal: AbortSignal },
) => Promise<Response>;

export interface Request {
  method: "GET" | "PUT" | "POST" | "DELETE";
  path: string;
  body?: string;
  idempotencyKey?: string;
  signer?: Signer;
  /** If set, the request has no token. */
  anonymous?: { accessKey: string; fetch: AnonymousFetch };
  signal?: AbortSignal;
}

export interface Reply<T> {
  body: T;
  epoch?: number;
}

/** An attempt that is worth repeating. */
interface Failure {
  cause: unknown;
  retryAfterMs: number;
}

/** A node gives up on a quorum earlier, so only a node or a network that hangs takes this long. */
const ATTEMPT_MS = 10_000;
const PAUSE_MAX_MS = 2_000;
const RETRY_AFTER_MAX_MS = 3_600_000;

export class Nodes {
  readonly #origins: string[];
  readonly #token: TokenSource;
  readonly #timeoutMs: number;
  /** The node that is asked first, until it fails. */
  #preferred = 0;

  constructor(urls: readonly string[], token: TokenSource, timeoutMs: number) {
    this.#origins = urls.map(originOf);
    if (urls.length === 0) throw new TypeError("`nodes` is empty; list the URLs of the nodes");
    this.#token = token;
    this.#timeoutMs = timeoutMs;
  }

  /**
   * Returns a reply without a quorum only if no node has a better one.
   *
   * @param field A field that every reply of a node has. A success without it comes from something else, such as a
   * captive portal. Undefined if the reply has no body.
   */
  call<T>(request: Request, field: string | undefined): Promise<Reply<T>> {
    return this.#repeat(request, async (response) => {
      if (field === undefined && response.status === 204) return {};
      const body = await response.json();
      if (field === undefined || body?.[field] == null) throw new Error("the reply does not come from an Oncekey node");
      return body;
    });
  }

  /** Like {@link call}, for a request for many users that names only one. It returns the result for that user. */
  async callForOne<T>(request: Request, user: string, field: "fetched" | "found"): Promise<T> {
    const read = async (response: Response) => {
      const { results } = (await response.json()) as Results;
      const { problem, [field]: value } = results.find((result) => result.user === user) ?? {};
      if (problem) throw new RefusedError(problem);
      if (!value) throw new Error("the reply lacks the user");
      return value as T;
    };
    return (await this.#repeat(request, read)).body;
  }

  /** Opens a stream, which stays open until the node ends it or the request's signal aborts. */
  async open(request: Request): Promise<ReadableStream<Uint8Array>> {
    return (await this.#repeat(request, async (response) => response.body!)).body;
  }

  async #bearer(request: { refresh: boolean }): Promise<Record<string, string>> {
    const token = await this.#token(request);
    // The error of `Headers` would contain the token.
    if (typeof token !== "string" || !/^[!-~]+$/.test(token)) throw new TypeError("`token` has not returned a token");
    return { authorization: `Bearer ${token}` };
  }

  async #repeat<T>(request: Request, read: (response: Response) => Promise<T>): Promise<Reply<T>> {
    const deadline = performance.now() + this.#timeoutMs;
    const count = this.#origins.length;
    let node = this.#preferred;
    let failures = 0;
    let refresh = false;
    let refreshed = false;
    let stale: Reply<T> | undefined;
    for (;;) {
      const { anonymous } = request;
      const credentials: Record<string, string> = anonymous
        ? { "oncekey-access-key": anonymous.accessKey }
        : await this.#bearer({ refresh });
      const limitMs = Math.min(ATTEMPT_MS, deadline - performance.now());
      const outcome = await attempt(this.#origins[node]!, request, credentials, limitMs, read);
      request.signal?.throwIfAborted();
      refresh = outcome instanceof RefusedError && outcome.code.startsWith("token_") && !refreshed;
      refreshed ||= refresh;
      if (refresh) continue;
      if (outcome instanceof RefusedError) throw outcome;
      if ("body" in outcome) {
        if ((outcome.body as MaybeStale).as_of == null) return outcome;
        stale = outcome;
      }
      node = (node + 1) % count;
      this.#preferred = node;
      failures++;
      const failure = "body" in outcome ? { cause: undefined, retryAfterMs: 0 } : outcome;
      // Another node may be healthy, so it is asked at once, unless that would evade a rate limit.
      const isLimited = failure.cause instanceof RefusedError && failure.cause.problem.status === 429;
      const pauses = isLimited || failures % count === 0;
      const pauseMs = pauses ? Math.max(failure.retryAfterMs, backoff(failures / count, 100, PAUSE_MAX_MS)) : 0;
      const isLate = performance.now() + pauseMs >= deadline;
      if (stale && (isLate || failures > count)) return stale;
      if (isLate) throw new UnavailableError(failure.cause, failure.retryAfterMs);
      await sleep(pauseMs, request.signal);
    }
  }
}

/** Whether the same request can succeed later, or at another node. */
export function isTemporary({ status }: Problem): boolean {
  return status >= 500 || status === 408 || status === 429;
}

async function attempt<T>(
  origin: string,
  { method, path, body, idempotencyKey, signer, anonymous, signal }: Request,
  credentials: Record<string, string>,
  limitMs: number,
  read: (response: Response) => Promise<T>,
): Promise<Reply<T> | RefusedError | Failure> {
  const url = new URL(origin + path);
  const headers = new Headers({ ...credentials, ...(await signer?.(method, url, body ?? "")) });
  if (body !== undefined) headers.set("content-type", "application/json");
  if (idempotencyKey !== undefined) headers.set("idempotency-key", idempotencyKey);
  const timeout = new AbortController();
  const timer = setTimeout(() => timeout.abort(new Error("the node has not answered")), limitMs);
  let retryAfterMs = 0;
  try {
    const either = signal ? AbortSignal.any([signal, timeout.signal]) : timeout.signal;
    const init = { method, headers, body, signal: either, redirect: "error", cache: "no-store" } as const;
    const response = await (anonymous?.fetch ?? fetch)(url, init);
    const epoch = numberIn(response, "oncekey-epoch");
    if (response.ok) return { body: await read(response), epoch };
    retryAfterMs = Math.min(1000 * (numberIn(response, "retry-after") ?? 0), RETRY_AFTER_MAX_MS);
    const problem: Problem | null = await response.json().catch(() => null);
    // The error page of a proxy does not say what the cluster has done.
    if (typeof problem?.code !== "string" || problem.status !== response.status) {
      throw new Error(`a proxy has answered with the status ${response.status}`);
    }
    throw new RefusedError(problem, epoch);
  } catch (cause) {
    return cause instanceof RefusedError && !isTemporary(cause.problem) ? cause : { cause, retryAfterMs };
  } finally {
    clearTimeout(timer);
  }
}

function numberIn(response: Response, header: string): number | undefined {
  const value = response.headers.get(header) ?? "";
  return /^\d+$/.test(value) ? Number(value) : undefined;
}

function originOf(node: string): string {
  const url = new URL(node);
  if (/^https?:$/.test(url.protocol) && url.href === `${url.origin}/`) return url.origin;
  throw new TypeError("each of `nodes` must be a URL without a path, such as https://keys.example");
}

/** Exponential backoff with jitter, so that devices do not all retry at once. */
export function backoff(round: number, firstMs: number, maxMs: number): number {
  return Math.min(maxMs, firstMs * 2 ** round) * (0.5 + Math.random() / 2);
}

/** Ends early, and without an error, when `signal` aborts. */
export function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const end = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", end);
      resolve();
    };
    const timer = setTimeout(end, signal?.aborted ? 0 : ms);
    signal?.addEventListener("abort", end);
  });
}
