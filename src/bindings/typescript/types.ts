// What a messenger takes and gives. `wasm/records.rs` converts it.

/** A duration. */
export type Milliseconds = number;

/** What encrypts a folder or a backup: a passphrase, or a key of 32 random bytes for an application that starts unattended. */
export type StoreSecret =
  /** A text of 1 to 1,024 bytes, which is not normalized. Opening with it takes about a second. */
  | { passphrase: string; key?: never }
  /** 32 bytes from a secure random generator, which the application keeps elsewhere. */
  | { key: Uint8Array; passphrase?: never };

/** How a messenger reaches the key servers, and what it demands of them. An absent option has the value of the `preset`. */
export interface Options {
  /** All nodes of the cluster, 1 to 64, as `https://host:port` or, without TLS, `host:port`. */
  nodes: readonly string[];
  /**
   * Returns the user's token. It is called for every request, so cache the token. If it throws, a call that needs a token
   * fails with the error `Token`. Only nodes that are open to everyone need none.
   */
  tokens?: () => string | Promise<string>;
  /** The only certificate authorities to trust, in PEM. A browser chooses them itself, and refuses this option. */
  caCertificate?: string;
  /** By default, availability has priority. The client guide compares the two. */
  preset?: "AvailabilityFirst" | "SecurityFirst";
  /** The operator's policy for the transparency log. Ship it with the application; never load it from the servers. */
  tlogPolicy?: string;
  /** The public key that `oncekey backup key` prints. With it, nodes of a cluster that a restore has replaced are refused. */
  operatorKey?: string;
  /** Whether to tell the servers how many handshakes have failed and why, without peers, times or keys. On by default. */
  reports?: boolean;
  /** When the signed prekey is rotated, and how long its secret is kept. */
  lifetimes?: Lifetimes;
  /** How many one-time prekeys the device keeps on the servers. */
  pool?: PoolPlan;
  /**
   * How many one-time KEM prekeys the device keeps on the servers; 40 by default. With 0, it neither publishes nor fetches
   * any, and handshakes use the last-resort KEM prekey.
   */
  oneTimeKemPrekeys?: number;
  /** What to do with devices that a contact adds, and with devices that replace a session. */
  newDevices?: NewDevices;
  /** Whether a first message waits until its recipient has a one-time prekey. */
  requireOpk?: boolean;
  /** Whether to refuse a bundle without a KEM prekey, as both presets do. */
  requirePostQuantum?: boolean;
  /** Whether messages wait until two nodes, and the transparency log if there is a policy, have confirmed a user's keys. */
  requireConfirmation?: boolean;
  /** How long a user's device list is trusted while it cannot be read again. After that, messages wait. */
  maxListAge?: Milliseconds;
  /** The longest silence in one request to one node; 4 seconds by default, and at most a day. */
  attemptTimeout?: Milliseconds;
  /**
   * The longest time for all attempts of a request, without what a slow link adds; 20 seconds by default, and at most a
   * day.
   */
  deadline?: Milliseconds;
  /** The pauses between the attempts of a request. */
  backoff?: Backoff;
  /** Whether to ask the nearest nodes first, as by default. It needs `askOthers`; otherwise the order of `nodes` holds. */
  nearestFirst?: boolean;
  /** Whether to ask other nodes before accepting a refusal or an answer without a quorum, as by default. */
  askOthers?: boolean;
}

/** How long signed prekeys live. Fractions of a second are ignored. */
export interface Lifetimes {
  /** The age at which a device that is online replaces its signed prekey; at least a second. */
  rotateAfter: Milliseconds;
  /** How long senders accept a signed prekey; longer than `rotateAfter`. */
  validFor: Milliseconds;
  /** How long the secret of a replaced signed prekey is kept, for first messages that arrive late. */
  retainFor: Milliseconds;
}

/** The size of a device's pool of one-time prekeys. */
export type PoolPlan =
  /** The pool is sized so that it runs out in less than one of 10,000 absences, but has at most 1,000 prekeys. */
  | {
      type: "Demand";
      /** How many devices a day write to this one for the first time. */
      arrivalsPerDay: number;
      /** The longest absence to prepare for. */
      offline: Milliseconds;
      /** How often the device should have to upload while it is online. */
      uploadEvery: Milliseconds;
    }
  /** The application chooses the size. */
  | {
      type: "Fixed";
      /** At or below this count, the device adds prekeys. */
      watermark: number;
      /** The count up to which it adds them: more than `watermark`, and at most 1,000. */
      target: number;
    };

/** When a new device of a contact gets messages. */
export type NewDevices =
  /** At once, because the contact's account key has signed it. The user is told. */
  | "Trusted"
  /** When the user has accepted its trust event. */
  | "AskUser";

/** Each pause is random, below a bound that doubles from one attempt to the next. */
export interface Backoff {
  /** The bound of the first pause; 10 ms by default. */
  first: Milliseconds;
  /** The highest bound; 400 ms by default, and at most a day. */
  cap: Milliseconds;
}

/** Bytes that the application has to put into the mailbox of a device. They hide their sender. */
export interface Envelope {
  /** The device whose mailbox gets the bytes, such as `bob/2`. */
  to: string;
  /** What that device gives to `receive`. */
  bytes: Uint8Array<ArrayBuffer>;
  /** The id that was given to `send`. Absent for receipts and the like. Do not give it to the mailbox. */
  messageId?: string;
  /** An opaque handle, valid until the messenger is closed. */
  ticket: string;
}

/** What `receive` has done with an envelope. In every case, the mailbox may forget it. */
export type Received =
  /** It was decrypted. If it had a message, that is in the inbox. */
  | { type: "Decrypted" }
  /** It has arrived before. */
  | { type: "Duplicate" }
  /** It is stored, and is read when its sender can be trusted. After 30 days it may be reported as unreadable. */
  | {
      type: "Held";
      /** What it waits for. */
      reason: Reason;
    }
  /** It could not be decrypted, and the outbox asks its sender to send it again. */
  | { type: "ResendRequested" }
  /**
   * It will never be read, and is reported as unreadable unless it had no message, its sender is blocked, or it is an expired
   * message in a running conversation.
   */
  | {
      type: "Refused";
      /** What is wrong with it. */
      reason: Reason;
    };

/** Something in the inbox. */
export interface Item {
  /** A message, a trust event or a report. */
  content: Content;
  /** The content as one English line for the user, such as `ann: hello`. Control characters are escaped. */
  line: string;
  /** An opaque handle, valid until the messenger is closed. */
  ticket: string;
}

/** What an item of the inbox is. */
export type Content =
  /** A trusted device has written. */
  | {
      type: "Message";
      /** The message and its sender. */
      message: Message;
    }
  /** A user's keys have changed. */
  | {
      type: "TrustEvent";
      /** What to ask the user, and to give to `resolve`. */
      event: TrustEvent;
    }
  /** Something has arrived that cannot be read. */
  | {
      type: "Unreadable";
      /** The sender's address, if it is a trusted device. */
      sender?: string;
      /** Why it was not read. If it could not be decrypted, it may still come. */
      reason: Reason;
    }
  /** A message has arrived at the first of a recipient's devices. That does not mean that the user has read it. */
  | {
      type: "Delivered";
      /** The id that was given to `send`. */
      id: string;
      /** The recipient. */
      user: string;
    }
  /** A device has sent no receipts for a week. This is reported once, not for each message. */
  | {
      type: "SilentDevice";
      /** Its address, such as `bob/2`. */
      device: string;
    }
  /** The messenger has given up sending a message to a user or to a device. */
  | {
      type: "Undelivered";
      /** The id that was given to `send`. */
      id: string;
      /** Who has not got it, and why. */
      to: UnsentRecipient;
    };

/** A message from a device on its user's signed list. */
export interface Message {
  /** The id that the sender has given to `send`. */
  id: string;
  /** 16 random bytes. By these and `sender`, recognize a message that you had stored when you crashed before `acknowledge`. */
  uniqueId: Uint8Array<ArrayBuffer>;
  /** The user who wrote it. That is the own user for the copy of what another own device has sent. */
  sender: string;
  /** The number of the device that has sent it. */
  device: number;
  /** For such a copy, the users that it was sent to. Otherwise only the own user. */
  to: string[];
  /** When it was written, by the sender's clock. Messages can arrive in any order, so sort them by this. */
  sentAt: Date;
  /** What the sender has given to `send`. It need not be UTF-8. */
  body: Uint8Array<ArrayBuffer>;
  /** Why the sender's account key is trusted. Mark a message that is `Unverified`: one node could have forged it. */
  verification: Verification;
}

/** A user, or one of its devices, for whom a message is not in the outbox. */
export interface UnsentRecipient {
  /** A recipient, or the own user. */
  user: string;
  /** Absent if it concerns all devices of the user. */
  device?: number;
  /** Unless the reason is final, the message waits and is sent as soon as it can be. */
  reason: Reason;
}

/** A user, or one of its devices, from which no receipt for a message has come. */
export interface UnconfirmedDelivery {
  /** A recipient, or the own user. */
  user: string;
  /** Absent if it concerns all devices of the user. */
  device?: number;
  /** Whether the outbox has returned an envelope for it. */
  isSent: boolean;
  /** Why the message waits or was given up, if so. */
  reason?: Reason;
}

/** What `cancel` has achieved. */
export type Cancellation =
  /** The outbox has never returned an envelope of the message, so nobody will see it. */
  | "NeverSent"
  /** An envelope may have been carried already. It is not sent again. */
  | "MayArrive";

/** A change of a user's keys. */
export interface TrustEvent {
  /** The user whose keys have changed; it may be the own one. */
  user: string;
  /** What has changed. */
  kind: TrustEventKind;
  /** Whether messages wait for `resolve`. */
  needsDecision: boolean;
  /** The event in English, for the user. */
  line: string;
  /** An opaque handle, valid until the messenger is closed. */
  ticket: string;
}

/** What a trust event is about, and what a decision does. */
export type TrustEventKind =
  /** The user has signed another list of devices. Rejecting refuses the added ones. */
  | {
      type: "DevicesChanged";
      /** Devices that are new or reinstalled. */
      added: number[];
      /** Devices that get nothing more, and are no longer trusted. */
      removed: number[];
    }
  /** The user has reset the account key, or somebody is intercepting. Accepting replaces all devices of the user. */
  | {
      type: "AccountChanged";
      /** The safety number after accepting. Accept only if the other user sees the same. */
      safetyNumber?: SafetyNumber;
    }
  /** Another device is about to take over the own account. To object, call `removeDevice`; a decision changes nothing. */
  | {
      type: "AccountKeyReset";
      /** The number of that device. */
      device: number;
      /** The time from which it may do so. */
      at: Date;
    }
  /** The servers have shown keys that contradict what this device knows. A decision changes nothing. */
  | { type: "Contradiction" }
  /** The transparency log has not confirmed the user's keys for a day. A decision changes nothing. */
  | { type: "Unconfirmed" }
  /** A device has replaced its session: it was restored, or somebody has its keys. Rejecting refuses the device. */
  | {
      type: "SessionReplaced";
      /** The number of that device. */
      device: number;
    }
  /** The servers refuse the access key of an unverified contact, whose messages may be forged. Compare safety numbers. */
  | { type: "AccessKeyRefused" }
  /** A contact code, a pairing or a decision on another of your devices has replaced the user's account key. */
  | { type: "AccountReplaced" }
  /** The user's account was erased, all its devices have logged out, or its access key has been refused for a day. */
  | { type: "Unreachable" }
  /** One of your devices was removed, so its decisions about the user no longer hold. */
  | {
      type: "DecisionsRevoked";
      /** Whether that device had verified the user. */
      wasVerified: boolean;
      /** Whether that device had blocked the user. */
      wasBlocked: boolean;
    };

/** The user's decision about a trust event. */
export type Decision =
  /** The new keys take the place of the pinned ones. */
  | "Accept"
  /** The pinned keys stay, and the new ones stay refused. */
  | "Reject";

/** Why a user's account key is trusted, from the weakest reason to the strongest. */
export type Verification =
  /** Trust on first use: only one of several nodes has answered, or the transparency log has given no proof. */
  | "Unverified"
  /** Two nodes have shown the key, each from its own replica; or the only node that is configured has. */
  | "Confirmed"
  /** A cosigned proof of the transparency log has the key. */
  | "Logged"
  /** A contact code, a compared safety number or a pairing has proved the key, whatever the servers say. */
  | "Verified";

/** What this device has stored about a user. */
export interface ContactInfo {
  /** The user's name. */
  user: string;
  /** Absent if no account key of the user is known. */
  verification?: Verification;
  /** Whether the user's messages are refused, until `unblock`. */
  isBlocked: boolean;
}

/** The safety numbers for a user. There are two while the servers show another account key than the one in use. */
export interface SafetyNumbers {
  /** The number of the account key that is in use. */
  current: SafetyNumber;
  /** The number of the other key. */
  offered?: SafetyNumber;
}

/** What two users compare. If both see the same, nobody is between them. */
export interface SafetyNumber {
  /** 60 digits, which are the same for both users. */
  digits: string;
  /** The content of this user's QR code, which differs from the other's. */
  code: Uint8Array<ArrayBuffer>;
}

/** A device on a user's signed list. */
export interface DeviceInfo {
  /** Its number. */
  device: number;
  /** The 32 bytes of its public identity key, by which `setDeviceTrust` names it. */
  identityKey: Uint8Array<ArrayBuffer>;
  /** When it was added, by the clock of the device that added it. */
  addedAt: Date;
  /** For an own device: when it has last uploaded keys, which it does every week. One node reports it, unverified. */
  lastActive?: Date;
  /** Why it gets no messages now, if so. */
  unusable?: Reason;
}

/** A session that has not ended. */
export interface SessionInfo {
  /** The hash of the handshake; the same 32 bytes on both sides. */
  id: Uint8Array<ArrayBuffer>;
  /** The address of the other device. */
  peer: string;
  /** When this device started or accepted it. */
  startedAt: Date;
  /** Whether messages are sent in it. The other sessions with the peer only receive and repeat messages. */
  isCurrent: boolean;
  /** Whether the peer is known to have it. */
  isAcknowledged: boolean;
}

/** Why a message waits, was not delivered, or cannot be read. */
export interface Reason {
  /** Whether trying again cannot help. Otherwise a messenger keeps trying for 30 days. */
  isFinal: boolean;
  /** The reason in English, for the user. */
  description: string;
  type:
    /** The key servers cannot be reached, or refuse requests for now. */
    | "Unavailable"
    /** The servers contradict each other, the pinned keys or the transparency log. */
    | "Unconfirmed"
    /** A `TrustEvent` about the user waits for a decision. */
    | "Undecided"
    /**
     * The device is on its user's list but has no usable prekeys: it has been silent for months, or has none
     * of the one-time prekeys that the preset demands.
     */
    | "NoKeys"
    /**
     * The user has rotated the access key or no longer exists. The new key may be in the mailbox; if it does not come, get a
     * new contact code or call `allowIdentifiedLookup`.
     */
    | "AccessKeyRefused"
    /**
     * This device was just paired, or another device of its user has rotated the access key. It waits for that device's
     * message. If none comes, pair this device again; if the other one is lost, call `rotateAccessKey`.
     */
    | "AwaitingOwnDevice"
    /** The servers know no such user, or the user has no signed device list and so no messenger. */
    | "UnknownUser"
    /** The device is not on its user's device list: it was removed or reinstalled, or never was the user's. */
    | "NotListed"
    /** The user of this device has rejected the other one. */
    | "Rejected"
    /** The user's account key was rejected. Messages wait until a key is accepted or verified. */
    | "AccountRejected"
    /** The user is blocked. */
    | "Blocked"
    /** The envelope has no message, and comes from a user whom this one has never written to. */
    | "UnknownSender"
    /** No receipt has come for 30 days, or for 7 if the session has ended. The message may have arrived nevertheless. */
    | "NoReceipt"
    /** The message could not be decrypted, and asking for it again has not helped so far. */
    | "Undecryptable"
    /** The bytes are cut off or changed, or are no message at all. */
    | "Damaged"
    /** The message claims a format of a later version of this library. Anybody can make that claim. */
    | "NewerVersion"
    /** The mailbox has delivered the message to the wrong address. */
    | "DeviceMismatch"
    /** The message was sealed for an earlier installation under this address. */
    | "InstallationMismatch"
    /** The message is so old that this device no longer knows whether it has shown it. */
    | "TooLate"
    /** The message's lifetime has ended. */
    | "Expired"
    /** The application has cancelled the message. */
    | "Cancelled"
    /** The device has logged out. */
    | "LoggedOut"
    /** The device is on its user's list, but the servers have no keys of it: it was just paired, or has logged out. */
    | "NotRegistered"
    /** The user has logged out of all devices, or the account was erased. */
    | "NoDevices"
    /** The message has expired by this device's clock, and waits until that is confirmed. */
    | "ExpiryUnconfirmed";
}
