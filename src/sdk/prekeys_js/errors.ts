import type { Problem } from "./wire.js";

/**
 * The cluster has refused a request, and would refuse it again. `docs/reference/errors.md` lists
 * the codes.
 */
export class RefusedError extends Error {
  override readonly name = "RefusedError";
  readonly code: string;
  /** Whether the call has made an earlier attempt, which may have taken effect. */
  followsAttempt = false;

  constructor(
    readonly problem: Problem,
    readonly epoch = 0,
  ) {
    super(`${problem.code}: ${problem.detail}`);
    this.code = problem.code;
  }
}

/**
 * The request may or may not have taken effect. Try again, but not before `retryAfterMs` has
 * passed.
 */
export class UnavailableError extends Error {
  override readonly name = "UnavailableError";

  constructor(
    cause: unknown,
    readonly retryAfterMs = 0,
  ) {
    const code = (cause as { cause?: { code?: string } })?.cause?.code;
    super(`no node has served the request; try again later (${code ?? cause})`, { cause });
  }
}

const GONE_MESSAGES = {
  removed: "the device was removed or never registered, or its user was erased",
  replaced: "another installation has taken the place of this device",
  restored: "the cluster was restored from a backup that does not have this installation",
};

/**
 * The cluster does not have this installation. Registering it again automatically could undo a
 * removal.
 */
export class DeviceGoneError extends Error {
  override readonly name = "DeviceGoneError";

  constructor(readonly reason: keyof typeof GONE_MESSAGES) {
    super(`${GONE_MESSAGES[reason]}; call registerAgain() only if the user wants this device back`);
  }
}

export function isRefusal(error: unknown, ...codes: string[]): error is RefusedError {
  return error instanceof RefusedError && codes.includes(error.code);
}

export function isOutOfSpace(error: unknown): boolean {
  return error instanceof UnavailableError && isRefusal(error.cause, "insufficient_storage");
}

export function isRetryable({ status }: Problem): boolean {
  return status >= 500 || status === 408 || status === 429;
}
