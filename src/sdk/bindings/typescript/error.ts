import type { ErrorType, NetworkError, Reason } from "./generated/types.js";

/** An error as it leaves the worker. `postMessage` would drop the fields of an `Error`. */
export interface Failure {
  type: ErrorType;
  detail: string;
  isRetryable?: boolean;
  reason?: Reason;
  networkError?: NetworkError;
}

/** The error of every call. `ErrorType` describes its types. */
export class OncekeyError extends Error {
  override readonly name = "OncekeyError";
  /** The type of the error, for programs. `message` explains it in English. */
  readonly type: ErrorType;
  /** Whether repeating the call later may succeed. */
  readonly isRetryable: boolean;
  /** For the type `KeysUnavailable`, why the user's keys are not available. */
  readonly reason?: Reason;
  /** For the type `Unavailable`, the cause, unless it is a timeout or a browser hides it. */
  readonly networkError?: NetworkError;

  constructor({ type, detail, isRetryable = false, reason, networkError }: Failure) {
    super(detail);
    this.type = type;
    this.isRetryable = isRetryable;
    this.reason = reason;
    this.networkError = networkError;
  }
}
