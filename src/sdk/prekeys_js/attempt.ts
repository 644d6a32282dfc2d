// Sends one request to one node, and classifies the reply.

import { RefusedError, isRetryable } from "./errors.js";
import type { Signer } from "./signing.js";
import type { Result } from "./wire.js";

export interface Request {
  method: "GET" | "PUT" | "POST" | "DELETE";
  path: string;
  headers?: Record<string, string>;
  body?: string;
  /**
   * A field that the reply must have, or the form of the reply. A successful response that does not
   * match comes from something other than a node, such as a captive portal.
   */
  expects: "pools" | "added" | "bundles" | "devices" | "results" | "no content" | "stream";
  fetch?: (url: URL, request: RequestInit & { headers: Headers }) => Promise<Response>;
  signer?: Signer;
  signal?: AbortSignal;
}

/** A result or a final refusal. It is stale if the node had no quorum. */
export type Answer = { value: object | RefusedError; epoch: number; clockOffsetMs: number; isStale?: boolean };
/** A failure that a retry may cure. */
export type Failure = { cause: unknown; retryAfterMs: number };

const REPLY_MAX_LENGTH = 8 * 1024 * 1024;
const RETRY_AFTER_MAX_MS = 600_000;

/**
 * Sends `request` to `node`, and returns errors as a `Failure`. `onData` is told of each chunk of
 * the reply.
 */
export async function attempt(
  node: string,
  request: Request,
  onData: (bytes: number) => void,
): Promise<Answer | Failure> {
  const { method, path, body, expects, signal } = request;
  let retryAfterMs = 0;
  try {
    const url = new URL(node + path);
    const headers = new Headers({ ...request.headers, ...(await request.signer?.(method, url, body ?? "")) });
    const init = { method, headers, body, signal, redirect: "error", cache: "no-store" } as const;
    const response = await (request.fetch ?? fetch)(url, init);

    const epoch = Number(response.headers.get("oncekey-epoch")) || 0;
    const clockOffsetMs = clockOffset(response.headers);
    const isStream = response.ok && response.headers.get("content-type")?.startsWith("text/event-stream");
    if (expects === "stream" && isStream) return { value: { stream: response.body }, epoch, clockOffsetMs };
    if (expects === "no content" && response.status === 204) return { value: {}, epoch, clockOffsetMs };

    retryAfterMs = retryAfter(response.headers);
    const value = await readJson(response, onData);
    if (response.ok && value?.[expects] != null) {
      return { value, epoch, clockOffsetMs, isStale: value.as_of != null || value.results?.some(lacksQuorum) };
    }

    // Anything else from a node is a problem document that repeats the HTTP status.
    if (typeof value?.code !== "string" || value.status !== response.status) {
      throw new Error(`a proxy or a captive portal has answered with the status ${response.status}`);
    }
    const refusal = new RefusedError(value, epoch);
    return isRetryable(value) ? { cause: refusal, retryAfterMs } : { value: refusal, epoch, clockOffsetMs };
  } catch (cause) {
    return { cause, retryAfterMs };
  }
}

function lacksQuorum({ fetched, found, problem }: Result): boolean {
  return (fetched ?? found)?.as_of != null || problem?.code === "no_quorum";
}

async function readJson(response: Response, onData: (bytes: number) => void) {
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  let text = "";
  for (let chunk = await reader?.read(); chunk?.value; chunk = await reader?.read()) {
    text += chunk.value;
    if (text.length > REPLY_MAX_LENGTH) throw new Error("the reply is over the limit of 8 MiB");
    onData(chunk.value.length);
  }
  return new Response(text).json().catch(() => undefined);
}

/**
 * Returns how far the cluster's clock is ahead of ours. The header `Date` is rounded down to
 * seconds and takes time to arrive, so a clock that is slightly ahead of it counts as right.
 */
function clockOffset(headers: Headers): number {
  const now = Date.now();
  const date = Date.parse(headers.get("date") ?? "") || now;
  return Math.min(Math.max(now, date), date + 2000) - now;
}

/**
 * Returns `Retry-After` in milliseconds. If the header is a date, it is compared with the reply's
 * own date, since the local clock may be wrong.
 */
function retryAfter(headers: Headers): number {
  const value = headers.get("retry-after") ?? "0";
  const now = Date.parse(headers.get("date") ?? "") || Date.now();
  const ms = /^\d+$/.test(value) ? 1000 * Number(value) : Date.parse(value) - now;
  return Math.min(ms || 0, RETRY_AFTER_MAX_MS);
}
