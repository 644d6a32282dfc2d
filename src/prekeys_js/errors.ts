/** The reason for a refusal, as a node gives it (RFC 9457). `docs/reference/openapi.json` lists the codes. */
export interface Problem {
  status: number;
  code: string;
  /** What is wrong, for people. */
  detail: string;
  /** The invalid part of the request, as a JSON pointer. */
  pointer?: string;
  /** With `prekey_id_used`: the kind whose ids clash, and the id above which its counter can continue. */
  kind?: string;
  highest?: number;
  /** With `stale_seq`: the number of the device's last write. */
  seq?: number;
}

/**
 * The base class of this package's errors. None of them names a user or contains a secret. What your own functions throw
 * reaches you unchanged, and invalid options cause a `TypeError`.
 */
export abstract class OncekeyError extends Error {}

/** The cluster has refused a request, and would refuse it again. */
export class RefusedError extends OncekeyError {
  override readonly name = "RefusedError";
  /** For example `unknown_user`, `token_expired` or `invalid_key`. */
  readonly code: string;

  constructor(
    readonly problem: Problem,
    /** The epoch of the cluster, if the reply has it. */
    readonly epoch?: number,
  ) {
    super(`${problem.code}: ${problem.detail}`);
    this.code = problem.code;
  }
}

/**
 * No node has answered in time, so the request may or may not have taken effect. A write stays saved, and the next call
 * repeats it. Repeat a fetch with the same `idempotencyKey`.
 */
export class UnavailableError extends OncekeyError {
  override readonly name = "UnavailableError";

  constructor(
    cause: unknown,
    /** How long the cluster has asked you to wait; 0 if it has not. */
    readonly retryAfterMs: number,
  ) {
    super(`no node has served the request in time; try again later (the last attempt: ${cause})`, { cause });
  }
}

const GONE_MESSAGES = {
  removed: "the device was removed, or its user was erased",
  erased: "the user was erased, so this identity key cannot be registered any more; make a new one",
  replaced: "another installation has taken the place of this device",
  restored: "the cluster was restored from a backup that does not have this registration",
};

/**
 * The cluster no longer has this installation of the device. The package never registers it again by itself, because
 * that would undo a removal or an erasure. Log the user out, or ask them, and then call `registerAgain`.
 */
export class DeviceGoneError extends OncekeyError {
  override readonly name = "DeviceGoneError";

  /** With `restored`, the device is newer than the backup, or it was removed while it was offline. */
  constructor(readonly reason: keyof typeof GONE_MESSAGES) {
    super(`${GONE_MESSAGES[reason]}; call registerAgain() only if the user wants this device back`);
  }
}

const STATE_MESSAGES = {
  not_registered: "the storage has no registration of this device; call register() or takeOver() first",
  already_registered:
    "the cluster has this device, but the storage does not; call takeOver() if you have its private prekeys, " +
    "or registerAgain() after a reinstall",
  not_imported:
    "the cluster has no such device that uses tokens: it was not imported, or it was removed since; " +
    "call register() only after the user has logged in again",
  identity_mismatch: "the device was registered with another identity key; pass that key, or call registerAgain()",
  authentication_key_lost:
    "the device was registered with an authentication key that the storage does not have; remove the device first, " +
    "or use another device id",
  unknown_format: "the stored state has a format that this version cannot read; update the package",
};

/** The call does not fit what the storage or the cluster knows of the device. Nothing was changed. */
export class StateError extends OncekeyError {
  override readonly name = "StateError";

  constructor(readonly code: keyof typeof STATE_MESSAGES) {
    super(STATE_MESSAGES[code]);
  }
}

export function isStateError(error: unknown, code: StateError["code"]): boolean {
  return error instanceof StateError && error.code === code;
}

/** Whether `error` is a refusal with one of these codes. */
export function isRefusal(error: unknown, ...codes: string[]): error is RefusedError {
  return error instanceof RefusedError && codes.includes(error.code);
}
