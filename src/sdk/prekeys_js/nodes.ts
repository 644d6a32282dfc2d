// Retries and failover. All attempts of a call have the same time or the same idempotency key, so
// they can be hedged: if a node is silent, the next one is asked too, and the first answer wins.
//
// Attempts have no timeouts of their own. With a slow DNS lookup or a slow link, every attempt
// would run into such a timeout, and the call could never succeed.

import { attempt, type Answer, type Failure, type Request } from "./attempt.js";
import { RefusedError, UnavailableError, isRefusal } from "./errors.js";
import { backoff, wait } from "./time.js";

/** No call lasts longer, so that all its attempts fall within the cluster's retry window. */
export const CALL_MAX_MS = 300_000;
/** How long an attempt may be silent before the next node is asked too. */
const HEDGE_MS = 1500;
/**
 * How long to wait before asking a silent node again. A node that has just lost its quorum is
 * silent for almost this long.
 */
const SAME_NODE_MS = 4000;
/**
 * How long a call that has a stale answer waits for a better one. That is enough to reach another
 * continent.
 */
const QUORUM_SEARCH_MS = 800;
/** How long calls stay with a node after a failover, before they return to the nearest node. */
const PREFERENCE_MS = 60_000;
const BYTES_PER_MS = { usual: 32, slowest: 0.75 };

/**
 * No attempt begins after `retryUntil`. If the link may be slow, running attempts get extra time in
 * proportion to the bytes that they transfer.
 */
type Deadline = { retryUntil: number; allowsSlowLink: boolean };
type Target = { node: string; tries: number; readyAt: number };

export class Nodes {
  #preferred = { node: "", until: 0 };
  /** The last epoch that each node has reported. */
  readonly #epochs = new Map<string, number>();
  /**
   * The pauses that nodes have asked for with `Retry-After`. They are kept for each caller, because
   * each has its own rate limits.
   */
  #pauses: { node: string; caller?: string; until: number }[] = [];

  /** How far the cluster's clock was ahead of ours at the last answer. */
  clockOffsetMs = 0;

  constructor(readonly origins: string[]) {}

  /**
   * Sends `request` until a node gives a final answer. A stale answer is returned only if no better
   * one arrives shortly. Throws an `UnavailableError` if there is no answer by the deadline, or the
   * cluster is out of space.
   */
  async send(request: Request, { retryUntil, allowsSlowLink }: Deadline): Promise<Answer> {
    const startDate = Date.now();
    const latestEnd = allowsSlowLink ? performance.now() + CALL_MAX_MS : retryUntil;
    const uploadBytes = allowsSlowLink ? (request.body?.length ?? 0) : 0;
    const hedgeMs = Math.min(HEDGE_MS, (retryUntil - performance.now()) / this.origins.length);

    const targets = this.#ranked().map((node) => ({ node, tries: 0, readyAt: 0 }));
    const readyAt = (target: Target) => Math.max(target.readyAt, this.#pausedUntil(target.node, request));
    const running = new Map<AbortController, Promise<[AbortController, Target, Answer | Failure]>>();
    let end = retryUntil + uploadBytes / BYTES_PER_MS.slowest;
    let hedgeAt = 0;
    let stale: { node: string; answer: Answer } | undefined;
    let cause: unknown = new Error("the nodes are silent, or have asked for a pause");

    // Arriving bytes are progress, so they postpone both the deadline and the next hedged attempt.
    const onData = (bytes: number) => {
      if (!stale) end += bytes / BYTES_PER_MS.slowest;
      hedgeAt = Math.min(hedgeAt + bytes / BYTES_PER_MS.slowest, performance.now() + SAME_NODE_MS);
    };

    const ask = (target: Target) => {
      // `fetch` does not report the progress of an upload, so we estimate how long it takes. If an
      // earlier attempt of a large upload is still running, we assume a slow link, and wait longer
      // before the next attempt.
      const rate = running.size > 0 && uploadBytes > 4096 ? BYTES_PER_MS.slowest : BYTES_PER_MS.usual;
      hedgeAt = performance.now() + hedgeMs + uploadBytes / rate;
      target.tries++;
      target.readyAt = performance.now() + SAME_NODE_MS * target.tries;
      const controller = new AbortController();
      const sent = attempt(target.node, { ...request, signal: controller.signal }, onData);
      running.set(
        controller,
        sent.then((outcome) => [controller, target, outcome]),
      );
    };

    try {
      // The monotonic clock may stand still while the device sleeps, so check the wall clock too.
      while (performance.now() < Math.min(end, latestEnd) && Date.now() - startDate < CALL_MAX_MS) {
        request.signal?.throwIfAborted();

        // Start another attempt if one is due, at the node that was tried least.
        const now = performance.now();
        const ready = targets.filter((target) => readyAt(target) <= now).sort((a, b) => a.tries - b.tries);
        const nextAt = Math.max(now, hedgeAt, Math.min(...targets.map(readyAt)));
        const mayRetry = !stale && nextAt < retryUntil;
        if (!mayRetry && running.size === 0) break;
        if (mayRetry && nextAt === now) {
          ask(ready[0]!);
          continue;
        }

        // Otherwise wait until an attempt finishes, the next one is due, or the time is up.
        const wakeAt = mayRetry ? nextAt : Math.min(end, latestEnd);
        const finished = await wait(wakeAt - now, request.signal, Promise.race(running.values()));
        if (!finished) continue;
        const [controller, target, outcome] = finished;
        running.delete(controller);

        if ("cause" in outcome) {
          // The attempt has failed. Back off from this node, but let another be asked at once.
          controller.abort();
          cause = outcome.cause;
          if (isRefusal(cause, "insufficient_storage")) throw new UnavailableError(cause, outcome.retryAfterMs);
          this.#notePause(target.node, request, outcome);
          target.readyAt = performance.now() + Math.max(outcome.retryAfterMs, backoff(target.tries, 100, 5000));
          hedgeAt = 0;
        } else if (this.#isFinal(outcome, request)) {
          const attempts = targets.reduce((sum, { tries }) => sum + tries, 0);
          if (outcome.value instanceof RefusedError) outcome.value.followsAttempt = attempts > 1;
          return this.#accept(target.node, outcome);
        } else if (!stale) {
          // Keep the first stale answer as a fallback, and briefly ask the other nodes.
          stale = { node: target.node, answer: outcome };
          end = performance.now() + QUORUM_SEARCH_MS;
          // A single URL may be a load balancer, so it is asked again.
          const others = targets.length === 1 ? targets : ready.filter((other) => other !== target);
          others.forEach(ask);
        }
      }
    } finally {
      for (const controller of running.keys()) controller.abort();
    }

    if (stale) return this.#accept(stale.node, stale.answer);
    const retryAt = running.size > 0 ? 0 : Math.min(...targets.map(readyAt));
    throw new UnavailableError(cause, Math.max(0, retryAt - performance.now()));
  }

  /**
   * Whether an answer ends the call. It must come from a node with a quorum, and from the newest
   * known epoch; an older epoch means the cluster that a restore has replaced. Event streams and
   * uploads are accepted in any epoch. If we sent an upload to the new cluster too, its keys could
   * be handed out twice.
   */
  #isFinal({ isStale, epoch }: Answer, { expects }: Request): boolean {
    return !isStale && (epoch >= Math.max(...this.#epochs.values()) || expects === "added" || expects === "stream");
  }

  #accept(node: string, answer: Answer): Answer {
    if (node !== this.#ranked()[0]) this.#preferred = { node, until: performance.now() + PREFERENCE_MS };
    this.#epochs.set(node, answer.epoch);
    this.clockOffsetMs = answer.clockOffsetMs;
    return answer;
  }

  /**
   * The nodes in the order in which to ask them: the preferred node first, or else those with the
   * newest epoch.
   */
  #ranked(): string[] {
    const { node, until } = this.#preferred;
    if (performance.now() < until) return [...new Set([node, ...this.origins])];
    return [...this.origins].sort((a, b) => (this.#epochs.get(b) ?? 0) - (this.#epochs.get(a) ?? 0));
  }

  #notePause(node: string, request: Request, { cause, retryAfterMs }: Failure): void {
    // An error from a node pauses other calls only if it reports a rate limit or an overload,
    // because other errors may concern a single shard.
    if (cause instanceof RefusedError && !isRefusal(cause, "too_many_requests", "overloaded")) return;
    this.#pauses = this.#pauses.filter(({ until }) => until > performance.now());
    this.#pauses.push({ node, caller: callerOf(request), until: performance.now() + retryAfterMs });
  }

  #pausedUntil(node: string, request: Request): number {
    const pauses = this.#pauses.filter((pause) => pause.node === node && pause.caller === callerOf(request));
    return Math.max(0, ...pauses.map(({ until }) => until));
  }
}

function callerOf({ headers }: Request): string | undefined {
  return headers?.["oncekey-access-key"] ?? headers?.["oncekey-on-behalf-of"];
}
