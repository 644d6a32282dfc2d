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
  | "MessageIdReused"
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
  | "KeysUnavailable"
  /** Only the libraries for other languages report this, after a `fork`. */
  | "Forked"
  /** The device has logged out. Empty its outbox and close it. */
  | "LoggedOut"
  /** No message was sent with this id, or it is so old that it has been forgotten. */
  | "UnknownMessage"
  /** The servers refuse requests because this device's clock is wrong. No message is lost meanwhile. */
  | "ClockSkew"
  /** The servers have not answered, so the call may or may not have taken effect. Repeat it later. */
  | "Unavailable"
  /** The servers have refused the request, or contradict each other. */
  | "Refused";

/** What keeps this device from reaching a node. */
export type NetworkError =
  /** No trusted authority has signed the node's certificate. A firewall or a captive portal may have replaced it. */
  | "UnknownAuthority"
  /** The certificate is for another host. */
  | "WrongHostName"
  /** The certificate has expired or is not valid yet, by this device's clock. */
  | "CertificateExpired"
  /** The TLS handshake has failed for another reason. */
  | "Tls"
  /** Nothing listens on the port. */
  | "ConnectionRefused"
  /** DNS does not know the host, or cannot be reached. */
  | "NameNotResolved"
  /** A web page or a redirect has come in place of a response. The user may have to sign in to the network. */
  | "CaptivePortal"
  /** The proxy cannot be reached, or does not connect to the node. */
  | "Proxy"
  /** The operating system reports another error, such as a missing route. */
  | "Other";

/** An error on its way out of the worker. A message would not keep the fields of a class. */
export interface Failure {
  type: ErrorType;
  detail: string;
  isRetryable?: boolean;
  reason?: Reason;
  networkError?: NetworkError;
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
  /** For the type `KeysUnavailable`, why the user's keys cannot be had. */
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
