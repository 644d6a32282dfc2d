// What checks.mjs runs both in Node.js and in a page. `place` has a folder, the nodes, and a prefix
// for users.

import { Messenger, OncekeyError } from "@oncekey/messenger";

const SECRET = { key: new Uint8Array(32).fill(7) };

export function open({ folder, prefix, nodes }, address, options = {}, secret = SECRET) {
  return Messenger.open(`${folder}/${prefix}${address}`, prefix + address, secret, { nodes, ...options });
}

/** Ann, who has Ben's contact code; Ben; and his name. */
export async function pair(place) {
  const [ann, ben] = await Promise.all([open(place, "ann/1"), open(place, "ben/1")]);
  await Promise.all([ann.sync(), ben.sync()]);
  const name = `${place.prefix}ben`;
  await ann.addContact(name, await ben.contactCode());
  return [ann, ben, name];
}

export async function carry(from, ...recipients) {
  for (const envelope of await from.outbox()) {
    await recipients.find((chat) => chat.address === envelope.to)?.receive(envelope.bytes);
    await from.markSent(envelope);
  }
}

function same(found, expected) {
  if (JSON.stringify(found) !== JSON.stringify(expected)) throw new Error(`found ${JSON.stringify(found)}`);
}

async function fails(call, type) {
  const error = await call.then(
    () => "no error",
    (error) => error,
  );
  same(error instanceof OncekeyError ? error.type : `${error}`, type);
  return error;
}

export async function everyMethod(place) {
  const [ann, ben, name] = await pair(place);
  same(await ann.send("1", [name], Uint8Array.of(0, 255)), []);
  await carry(ann, ben);
  const [received] = await ben.inbox();
  const { message } = received.content;
  same(
    [message.id, message.device, [...message.body], Math.abs(Date.now() - message.sentAt) < 600_000],
    ["1", 1, [0, 255], true],
  );
  const { type, reason } = await ben.receive(new Uint8Array());
  same([type, reason.type, reason.isFinal], ["Refused", "Damaged", true]);
  for (const item of await ben.inbox()) await ben.acknowledge(item);
  const hers = (await ann.safetyNumber(name)).current;
  const his = (await ben.safetyNumber(message.sender)).current;
  same(await ann.matchesCode(hers, his.code), true);
  same(message.verification, "TrustedOnFirstUse");
  await fails(ben.markVerified(message.sender, "0".repeat(60)), "SafetyNumberMismatch");
  await ben.markVerified(message.sender, hers.digits);
  same(await ben.contact(message.sender), {
    user: message.sender,
    verification: "Verified",
    isUnconfirmed: false,
    isBlocked: false,
    isRejected: false,
    lookups: "Anonymous",
  });
  await ben.waitForSync(100);
  await fails(ben.waitForSync(-1), "InvalidArgument");
  same((await fails(ann.devices("nobody"), "KeysUnavailable")).reason.type, "UnknownUser");

  const second = await open(place, "ben/2");
  await ben.addDevice(await second.pairingCode());
  same(
    (await ann.devices(name)).map((info) => info.device),
    [1, 2],
  );
  const [event] = await ann.trustEvents();
  same(event.kind, { type: "DevicesChanged", added: [2], removed: [] });
  await ann.resolve(event, "Accept");
  await fails(ann.addContact("cat", await ben.contactCode()), "ContactCodeMismatch");
  await fails(ben.backup({ ...SECRET, passphrase: "both" }), "InvalidArgument");
  await fails(ben.removeDevice(2.5), "InvalidArgument");
  await fails(
    ben.removeDevice(() => 2),
    "InvalidArgument",
  );
  await ben.removeDevice(2);
  await ben.rotateAccessKey();
  await ann.allowIdentifiedLookup(name);
  same([(await ann.sessions())[0].peer, await ann.endSessions(name)], [ben.address, 1]);
  await ann.recover();
  await ann.block(name);
  same((await ann.send("2", [name], "refused"))[0].reason.type, "Blocked");
  await ann.unblock(name);
  await ann.setAccountTrust(name, hers.digits, "Reject");
  same((await ann.send("3", [name], "waits"))[0].reason.type, "Undecided");

  const other = { key: new Uint8Array(32) };
  const backup = await ann.backup(SECRET);
  await ann.changeSecret(other);
  await fails(open(place, "ann/1", {}, other), "InUse");
  await Promise.all([ann.close(), ann.close(), fails(ann.inbox(), "Closed")]);
  await fails(open(place, "ann/1"), "Locked");
  const restored = await Messenger.restore(`${place.folder}/restored`, backup, SECRET, other, { nodes: place.nodes });
  same(restored.address, ann.address);
  await Promise.all([ben, second, restored].map((chat) => chat.close()));
}

export async function deliveryAndLogout(place) {
  const HOUR = 3_600_000;
  const name = `${place.prefix}ben`;
  await fails(open(place, "ann/1", { caCertificate: "?" }), "InvalidArgument");
  const ann = await open(place, "ann/1", {
    pool: { type: "Demand", arrivalsPerDay: 1, offline: HOUR, uploadEvery: HOUR },
    backoff: { first: 20, cap: 200 },
  });
  const ben = await open(place, "ben/1", {
    lifetimes: { rotateAfter: HOUR / 2, validFor: 48 * HOUR, retainFor: HOUR },
    pool: { type: "Fixed", watermark: 1, target: 2 },
    oneTimeKemPrekeys: 0,
  });
  await ann.sync();
  same((await ben.sync()) <= HOUR / 2, true);
  // One first message takes Ben's pool down to its watermark.
  const woken = ben.waitForSync(HOUR).then(() => "woken");
  same(await Promise.race([woken, ann.rotateSignedPrekey()]), undefined);
  await ann.send("1", [name], "hello", HOUR);
  await woken;

  await ann.send("2", [name], "regret");
  same(await ann.cancel("2"), "NeverSent");
  same(
    (await ann.outbox()).map((envelope) => envelope.messageId),
    ["1"],
  );
  await carry(ann, ben);
  same(await ann.unconfirmedDeliveries("1"), [{ user: name, device: 1, isSent: true }]);
  await carry(ben, ann);
  const [report] = await ann.inbox();
  same(report.content, { type: "Delivered", id: "1", user: name });
  same(await ann.inboxAfter(report), []);
  await ann.send("3", [name], "stale", 0);
  same(await ann.outbox(), []);

  same(
    (await ann.contacts()).map((contact) => contact.user),
    [name],
  );
  await ann.forget(name);
  same(await ann.contacts(), []);
  await ann.logOut();
  await fails(ann.sync(), "LoggedOut");
  await Promise.all([ann.close(), ben.close()]);
}

/**
 * Secrets are sealed, so they cannot be searched for. But a long message shows in how many bytes
 * are not zero.
 */
export async function erasure(place, read = readPrivateFiles) {
  const [ann, ben, name] = await pair(place);
  const files = () => read(`${place.folder}/${ben.address}`);
  const used = async () => (await files()).reduce((sum, bytes) => sum + bytes.filter(Boolean).length, 0);

  // The first message also stores a session and a contact, which stay.
  await ann.send("0", [name], "hello");
  await carry(ann, ben);
  await ben.acknowledgeAll(await ben.inbox());

  const before = await used();
  await ann.send("1", [name], new Uint8Array(60_000));
  await carry(ann, ben);
  const stored = (await used()) - before;
  await ben.acknowledge((await ben.inbox())[0]);
  const left = (await used()) - before;
  await Promise.all([ann.close(), ben.close()]);
  return { stored, left };
}

async function readPrivateFiles(path) {
  let folder = await navigator.storage.getDirectory();
  for (const name of path.split("/").filter(Boolean)) folder = await folder.getDirectoryHandle(name);
  const files = [];
  for await (const [name, entry] of folder) {
    files.push(
      ...(entry.kind === "file" ? [await (await entry.getFile()).bytes()] : await readPrivateFiles(`${path}/${name}`)),
    );
  }
  return files;
}

let syncing;

export async function startSync(place) {
  const chat = await open(place, "ann/1");
  syncing = { chat, ended: syncUntilClosed(chat) };
}

async function syncUntilClosed(chat) {
  for (;;) {
    const outcome = await chat.sync().catch((error) => error);
    if (outcome.type === "Closed") return;
  }
}

export async function stopSync() {
  await syncing.chat.close();
  await syncing.ended;
}
