// What a messenger takes and gives. `wasm/records.rs` converts it.

/** What encrypts a folder or a backup. */
export type StoreSecret =
  /** A text of 1 to 1,024 bytes, which is not normalized. Opening with it takes about a second. */
  | { passphrase: string; key?: never }
  /** 32 bytes from a secure random generator, which the application keeps elsewhere. */
  | { key: Uint8Array; passphrase?: never };

/** How a messenger reaches the key servers, and what it demands of them. */
export interface Options {
  /** All nodes of the cluster, 1 to 64, as `https://host:port` or, without TLS, `host:port`. */
  nodes: readonly string[];
  /**
   * Returns the user's token. It is called for every request, so cache the token. If it throws, a call that needs a token
   * fails with the error `Token`. Only nodes that are open to everyone need none.
   */
  tokens?: () => string | Promise<string>;
  /** By default, availability has priority. The client guide compares the two. */
  preset?: "AvailabilityFirst" | "SecurityFirst";
  /** The operator's policy for the transparency log. Ship it with the application; never load it from the servers. */
  tlogPolicy?: string;
  /** The public key that `oncekey backup key` prints. With it, nodes of a cluster that a restore has replaced are refused. */
  operatorKey?: string;
  /** Whether to tell the servers how many handshakes have failed and why, without peers, times or keys. On by default. */
  reports?: boolean;
}

/** Bytes that the application has to put into the mailbox of a device. They hide their sender. */
export interface Envelope {
  /** The device whose mailbox gets the bytes, such as `bob/2`. */
  to: string;
  /** What that device gives to `receive`. */
  bytes: Uint8Array<ArrayBuffer>;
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
  /** It will never be read, and is reported as unreadable unless it had no message or its sender is blocked. */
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
  began: Date;
  /** Whether messages are sent in it. The other sessions with the peer only receive and repeat messages. */
  isCurrent: boolean;
  /** Whether the peer is known to have it. */
  isAnswered: boolean;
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
     * The device is on its user's list but has no usable prekeys: it was just paired, has been silent for months, or has none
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
    /** The message was sent five times in 30 days, and no receipt has come. It may have arrived nevertheless. */
    | "NoReceipt"
    /** The message could not be decrypted, and asking for it again has not helped so far. */
    | "Undecryptable"
    /** The bytes are cut off or changed, or are no message at all. */
    | "Damaged"
    /** The message claims a format of a later version of this library. Anybody can make that claim. */
    | "NewerVersion"
    /** The mailbox has delivered the message to the wrong address. */
    | "OtherDevice"
    /** The message was sealed for an earlier installation under this address. */
    | "OtherInstallation"
    /** The message is so old that this device no longer knows whether it has shown it. */
    | "TooLate";
}
