import type { Reason } from "./types.js";

/** The kinds of `OncekeyError`. */
export type ErrorType =
  /** An argument is malformed or over its limit, or comes from another messenger. Nothing was changed. */
  | "InvalidArgument"
  /** The messenger is closed. A call that was running may or may not have taken effect. */
  | "Closed"
  /** The passphrase or key is not the one that the folder or the backup was locked with. */
  | "Locked"
  /** Another messenger has the folder open. */
  | "InUse"
  /** The folder belongs to another device, or is not empty for a restore. */
  | "DeviceMismatch"
  /** The folder cannot be read or written now, as on a full disk. Repeat the call. */
  | "Store"
  /** The folder or the backup is damaged, or a later version of this library has written it. */
  | "Damaged"
  /** `send` was called with this id before, for another body or other users. */
  | "IdUsed"
  /** The user has other devices, and this one is not on their list. Show its `pairingCode`. */
  | "NotPaired"
  /** The folder is an old copy. Make sure that no other copy is in use, and call `recover`. */
  | "RestoredCopy"
  /** Another installation has registered under this device's number. */
  | "DeviceIdTaken"
  /** Only the user's first device, or the one that has reset the account key, can add and remove devices. */
  | "NoAccountKey"
  /** The user has no device with that number or identity key. */
  | "NoSuchDevice"
  /** The application gives no token, or the servers refuse it. Log the user in again. */
  | "Token"
  /** The user has reset the account key since the contact code was made, or the servers lie. */
  | "AccountMismatch"
  /** The digits are those of neither the current nor the offered safety number. Nothing was changed. */
  | "SafetyNumberMismatch"
  /** The trust event was resolved already, or the keys have changed again. */
  | "EventClosed"
  /** The call needs a user's keys, and cannot have them for this `reason`. */
  | "Keys"
  /** The servers have not answered, so the call may or may not have taken effect. Repeat it later. */
  | "Unavailable"
  /** The servers have refused the request, or contradict each other. */
  | "Refused";

/** An error on its way out of the worker. A message would not keep the fields of a class. */
export interface Failure {
  type: ErrorType;
  detail: string;
  isRetryable?: boolean;
  reason?: Reason;
}

/**
 * Why a call has failed. Nothing is lost, and every call can be repeated.
 *
 * What goes wrong with one message or one device is no error, but a `Reason` in a result or in the inbox.
 */
export class OncekeyError extends Error {
  override readonly name = "OncekeyError";
  /** What has failed, for programs. `message` says it in English. */
  readonly type: ErrorType;
  /** Whether the same call may succeed later, without a change by the application or its user. */
  readonly isRetryable: boolean;
  /** For the type `Keys`, why the user's keys cannot be had. */
  readonly reason?: Reason;

  constructor({ type, detail, isRetryable = false, reason }: Failure) {
    super(detail);
    this.type = type;
    this.isRetryable = isRetryable;
    this.reason = reason;
  }
}
