import { Remote } from "./remote.js";
import type {
  Cancellation, ContactInfo, Decision, DeviceInfo, Envelope, Item, Milliseconds, Options, Received, SafetyNumber, SafetyNumbers,
  SessionInfo, StoreSecret, TrustEvent, UnconfirmedDelivery, UnsentRecipient,
} from "./types.js";

/**
 * One device of a user, in conversation with all devices of other users and with its user's other devices.
 *
 * `send` fills the `outbox`, whose envelopes the application carries to the mailboxes of other devices. `receive` takes
 * envelopes from this device's mailbox and fills the `inbox`. Everything stays in its queue until the application confirms
 * it, so a crash loses nothing.
 *
 * Each messenger runs in a worker of its own, so no call blocks its caller. Calls may overlap, fail with an `OncekeyError`,
 * and can be repeated.
 */
export class Messenger {
  readonly #worker: Remote;
  readonly #address: string;

  private constructor(worker: Remote, address: string) {
    this.#worker = worker;
    this.#address = address;
  }

  /**
   * Opens the device in `folder`, and creates both if they are not there. It asks no server; call `sync` next. It fails
   * with `Locked`, `InUse` or `DeviceMismatch`.
   *
   * @param folder A path on disk in Node.js, and in the origin private file system in a browser.
   * @param address The user's name and a number that none of its other devices has, such as `ann/1`.
   */
  static open(folder: string, address: string, secret: StoreSecret, options: Options): Promise<Messenger> {
    return Messenger.#start("open", folder, options, [address, secret]);
  }

  /**
   * Creates the device of a `backup` in an empty folder. Call `sync` next. Messages that were sent to the old folder are
   * asked for again. It fails with `Locked` if `backupSecret` is wrong.
   */
  static restore(folder: string, backup: Uint8Array, backupSecret: StoreSecret, secret: StoreSecret, options: Options): Promise<Messenger> {
    return Messenger.#start("restore", folder, options, [backup, backupSecret, secret]);
  }

  static async #start(method: string, folder: string, { tokens, ...options }: Options, values: unknown[]) {
    const worker = new Remote(tokens);
    try {
      return new Messenger(worker, await worker.call(method, { folder, options, hasTokens: !!tokens, values }));
    } catch (error) {
      await worker.close();
      throw error;
    }
  }

  /** Returns when the folder is free for another messenger. Running and later calls fail with `Closed`. It never fails. */
  close(): Promise<void> {
    return this.#worker.close();
  }

  /** This device's user and number, such as `ann/1`, which name its mailbox. */
  get address(): string {
    return this.#address;
  }

  /**
   * Publishes keys and does all else that is due. Call it at every start, and again after the milliseconds that it returns,
   * which are at most an hour. Then empty the outbox and the inbox.
   *
   * It fails with `NotPaired`, `RestoredCopy`, `ClockSkew` or `Token`. After `Unavailable`, call it again in a minute;
   * conversations go on meanwhile.
   */
  sync(): Promise<Milliseconds> {
    return this.#worker.call("sync");
  }

  /**
   * Returns when the next `sync` is due: after the milliseconds that the last one has returned, or earlier if the servers
   * call for one, or when an unsent message or a held envelope is due for another attempt.
   */
  waitForSync(after: Milliseconds): Promise<void> {
    return this.#worker.call("waitForSync", after);
  }

  /**
   * Replaces the signed prekey and the last-resort KEM prekey now, as `sync` does when they are due. Sessions go on. It
   * fails as `sync` does.
   */
  rotateSignedPrekey(): Promise<void> {
    return this.#worker.call("rotateSignedPrekey");
  }

  /**
   * Sends `body`, of up to 64 KiB, to all devices of about 400 users at most, and to the own other devices. A string is sent
   * as UTF-8. Empty the outbox next.
   *
   * `id` names the message, with up to 64 bytes. A call with the same id sends nothing twice, for 90 days; with another body
   * it fails with `MessageIdReused`.
   *
   * Returns the recipients without an envelope; usually none. The messenger sends the message when it can, and reports
   * in the inbox when it has arrived, or if it gives up. After its `lifetime`, if it has one, it is neither sent nor shown.
   * The devices go by their own clocks, so allow a minute or more.
   */
  send(id: string, to: readonly string[], body: string | Uint8Array, lifetime?: Milliseconds): Promise<UnsentRecipient[]> {
    return this.#worker.call("send", id, to, typeof body === "string" ? new TextEncoder().encode(body) : body, lifetime);
  }

  /**
   * Stops sending a message, and erases its body. It cannot recall an envelope that was carried. It fails with
   * `UnknownMessage`.
   */
  cancel(id: string): Promise<Cancellation> {
    return this.#worker.call("cancel", id);
  }

  /**
   * The devices that have not confirmed a message; none when all have. It fails with `UnknownMessage`, also in place of
   * an empty list if a recipient was forgotten before it had confirmed the message.
   */
  unconfirmedDeliveries(id: string): Promise<UnconfirmedDelivery[]> {
    return this.#worker.call("unconfirmedDeliveries", id);
  }

  /**
   * The envelopes to carry, the oldest first. Put each into the mailbox that it names, then call `markSent`.
   *
   * It returns one page, so call it until it is empty.
   * Do that after every other call, since receipts travel in envelopes, too. Do not keep the result for later: each call
   * leaves out the devices that are no longer trusted.
   */
  outbox(): Promise<Envelope[]> {
    return this.#worker.call("outbox");
  }

  /** Takes an envelope out of this messenger's outbox, because the mailbox has stored it. */
  markSent(envelope: Envelope): Promise<void> {
    return this.#worker.call("markSent", envelope);
  }

  /**
   * Takes the bytes of an envelope from this device's mailbox. They may come late, twice and in any order. Unless this
   * fails, the mailbox may forget them. Empty the outbox and the inbox after the last one.
   */
  receive(envelope: Uint8Array): Promise<Received> {
    return this.#worker.call("receive", envelope);
  }

  /**
   * What there is to show: first the trust events, then the rest as it has arrived. Store or show each item, then call `acknowledge`.
   * It returns one page, so call it until it is empty. It asks no server.
   */
  inbox(): Promise<Item[]> {
    return this.#worker.call("inbox");
  }

  /**
   * The page of the inbox that follows the item `last`, for a reader that acknowledges nothing, such as a notification
   * extension.
   */
  inboxAfter(last: Item): Promise<Item[]> {
    return this.#worker.call("inboxAfter", last);
  }

  /**
   * Takes an item out of this messenger's inbox, and erases its body. This accepts no new key or device: such a trust event
   * stays among the `trustEvents`.
   */
  acknowledge(item: Item): Promise<void> {
    return this.#worker.call("acknowledge", item);
  }

  /** All unresolved trust events, also those that the inbox has shown already. */
  trustEvents(): Promise<TrustEvent[]> {
    return this.#worker.call("trustEvents");
  }

  /**
   * Stores the user's decision, and lets the messages go on that have waited for it. It fails with `EventClosed` if the
   * keys have changed again since the event was shown.
   */
  resolve(event: TrustEvent, decision: Decision): Promise<void> {
    return this.#worker.call("resolve", event, decision);
  }

  /**
   * The number that the own user and another compare in person. It covers all their devices, and changes only when one of
   * them resets the account key. It fails with `KeysUnavailable` if the user's keys cannot be had, or if this device has not yet
   * received the proof of its pairing.
   */
  safetyNumber(user: string): Promise<SafetyNumbers> {
    return this.#worker.call("safetyNumber", user);
  }

  /**
   * Whether the other user's QR code matches `number`. It fails with `InvalidArgument` if the code is no safety number,
   * which does not mean that the keys differ.
   */
  matchesCode(number: SafetyNumber, scanned: Uint8Array): Promise<boolean> {
    return this.#worker.call("matchesCode", number, scanned);
  }

  /** How well a user's account key is verified, and whether the user is blocked. It asks no server. */
  contact(user: string): Promise<ContactInfo> {
    return this.#worker.call("contact", user);
  }

  /** The other users that this device knows, also blocked ones, sorted by name. It asks no server. */
  contacts(): Promise<ContactInfo[]> {
    return this.#worker.call("contacts");
  }

  /**
   * Erases a user's name, keys, sessions and waiting messages from this device. The next message is a first contact again.
   * A block stays.
   */
  forget(user: string): Promise<void> {
    return this.#worker.call("forget", user);
  }

  /**
   * Stores that the other user sees these `digits` as the safety number, and uses the account key that they stand for.
   * Spaces are ignored. It fails with `SafetyNumberMismatch` unless they are those of the current or the offered number.
   * Empty the outbox after this and every other decision: it tells the own other devices.
   */
  markVerified(user: string, digits: string): Promise<void> {
    return this.#worker.call("markVerified", user, digits);
  }

  /**
   * Revises the decision about the account key whose safety number has these `digits`. Accepting uses the key without
   * calling it verified; rejecting makes messages wait. It fails with `SafetyNumberMismatch`.
   */
  setAccountTrust(user: string, digits: string, decision: Decision): Promise<void> {
    return this.#worker.call("setAccountTrust", user, digits, decision);
  }

  /** Revises the decision about one of the user's `devices`. It fails with `NoSuchDevice`. */
  setDeviceTrust(user: string, identityKey: Uint8Array, decision: Decision): Promise<void> {
    return this.#worker.call("setDeviceTrust", user, identityKey, decision);
  }

  /** Stops messages and receipts to and from a user, and rotates the access key, which ends the old contact codes. */
  block(user: string): Promise<void> {
    return this.#worker.call("block", user);
  }

  /** Allows messages to and from a blocked user again. */
  unblock(user: string): Promise<void> {
    return this.#worker.call("unblock", user);
  }

  /**
   * What a new device shows, as text or QR code, to its user's first device, which gives it to `addDevice`. It serves one
   * pairing, and must not travel through a server, which could replace it.
   */
  pairingCode(): Promise<string> {
    return this.#worker.call("pairingCode");
  }

  /**
   * Adds the device that shows this pairing code to the user's signed list. The new device calls `sync`, and gets the
   * contacts after this device's next `sync`. It fails with `NoAccountKey` except on the first device.
   */
  addDevice(code: string): Promise<void> {
    return this.#worker.call("addDevice", code);
  }

  /**
   * Takes an own device off the signed list and off the servers. Empty the outbox next: it notifies the contacts. After a
   * theft, call `rotateAccessKey`, too. It fails with `NoAccountKey` or `NoSuchDevice`.
   */
  removeDevice(device: number): Promise<void> {
    return this.#worker.call("removeDevice", device);
  }

  /**
   * Takes this device off the servers, and erases its keys, contacts and messages. Read the inbox and empty the outbox
   * before, because waiting messages are erased without a report. Empty the outbox again next, and close the messenger;
   * other calls fail with `LoggedOut`. While the servers are down, it fails and erases nothing. Opening the folder again
   * creates a new device.
   *
   * The device stays on the signed list until the first device removes it. On the first device, this erases the account
   * key, so adding or removing a device then takes a backup or a reset.
   */
  logOut(): Promise<void> {
    return this.#worker.call("logOut");
  }

  /**
   * Gives the user a new account key with this device as the only one, because the old key is lost or has leaked.
   * The token needs the scope for that. While other devices may object, this returns a time; call it again then.
   * Once it has returned no time, another call is another reset.
   */
  resetAccountKey(): Promise<Date | undefined> {
    return this.#worker.call("resetAccountKey");
  }

  /**
   * The devices of a user, as the servers show them now or else as they were last known. It fails with `KeysUnavailable` if none are
   * known.
   */
  devices(user: string): Promise<DeviceInfo[]> {
    return this.#worker.call("devices", user);
  }

  /** The link with which others begin a conversation with this user without telling the servers who they are. */
  contactCode(): Promise<string> {
    return this.#worker.call("contactCode");
  }

  /**
   * Verifies the keys of the user who has made this contact code, and returns the user's name. From now on, no request about
   * that user has this device's name, but a browser sends it over a connection with requests that have.
   * It fails with `KeysUnavailable` or `AccountMismatch` if the code is out of date;
   * the code holds nevertheless, and messages wait for a new one.
   */
  addContact(code: string): Promise<string> {
    return this.#worker.call("addContact", code);
  }

  /**
   * Ends the old contact codes. Empty the outbox next: it gives the new access key to everybody that this user has written
   * to, except the users in `exclude`. This stops their anonymous requests, not their messages.
   * A later `send` to one of them lets that user back in.
   */
  rotateAccessKey(exclude: readonly string[] = []): Promise<void> {
    return this.#worker.call("rotateAccessKey", exclude);
  }

  /** Forgets a user's access key and asks for the user by name, which shows the servers that the two are in contact. */
  allowIdentifiedLookup(user: string): Promise<void> {
    return this.#worker.call("allowIdentifiedLookup", user);
  }

  /** All sessions that have not ended, by user and device. */
  sessions(): Promise<SessionInfo[]> {
    return this.#worker.call("sessions");
  }

  /** Erases the keys of all sessions with a user, and returns how many there were. The next message starts new ones. */
  endSessions(user: string): Promise<number> {
    return this.#worker.call("endSessions", user);
  }

  /**
   * The device's identity and contacts, without messages, encrypted for `restore`. Whoever can open it can act as the
   * device. Make a new one after `rotateAccessKey`.
   */
  backup(secret: StoreSecret): Promise<Uint8Array<ArrayBuffer>> {
    return this.#worker.call("backup", secret);
  }

  /**
   * Locks the folder under another passphrase or key. Whoever opens an earlier copy still has the keys of the device,
   * so remove a device whose folder was stolen.
   */
  changeSecret(secret: StoreSecret): Promise<void> {
    return this.#worker.call("changeSecret", secret);
  }

  /** Makes a folder usable again after `RestoredCopy`: discards its prekeys and sessions, and publishes new keys. */
  recover(): Promise<void> {
    return this.#worker.call("recover");
  }
}
