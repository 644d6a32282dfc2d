// A messenger with libsignal moves from the tables of docs/build/migration.md to Oncekey. This script is its devices, its
// senders and its old server. It asks the test for the operator's steps.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { randomInt } from "node:crypto";
import { once } from "node:events";
import * as signal from "@signalapp/libsignal-client";
import { connect, decrypt, encrypt, makeKey, Stores, toPreKeyBundle } from "./guide.mjs";
import { ask, tokenOf, until } from "./support.mjs";

const [WRAP, POOL] = [2 ** 24, 24];
const [X25519, KYBER] = ["x25519", "ml-kem-1024"];
const { users, environment } = JSON.parse(await ask("setting"));

async function logIn(stores) {
  const token = await tokenOf(stores.address.name(), stores.address.deviceId());
  return connect(stores, () => token, { poolSize: POOL });
}

// The old server.
Object.assign(process.env, Object.fromEntries(environment));
const PSQL = ["-XqAt", "-v", "ON_ERROR_STOP=1", "-U", "messenger"];
const sql = (input) => execFileSync("psql", PSQL, { input, encoding: "utf8", stdio: "pipe" }).trim();
const bytea = (bytes) => (bytes ? `'\\x${Buffer.from(bytes).toString("hex")}'` : "NULL");
const owner = ({ address }) => `'${address.name()}', ${address.deviceId()}`;
const take = (stores, kind) => `DELETE FROM prekeys WHERE ctid = (SELECT ctid FROM prekeys
  WHERE (user_id, device_id, kind) = (${owner(stores)}, '${kind}') ORDER BY key_id LIMIT 1) RETURNING key_id;`;

// Each kind has its own counter, which wraps as on Android.
async function nextKey(stores, kind, lastResort = false) {
  const id = stores.next[kind];
  stores.next[kind] = (id + 1) % (WRAP - 1);
  return { id, ...(await makeKey(stores, { kind, id, lastResort })) };
}

async function upload(stores, kind, count) {
  const rows = [];
  while (rows.length < count) {
    const { id, key, signature } = await nextKey(stores, kind);
    rows.push(`(${owner(stores)}, '${kind}', ${id}, ${bytea(key)}, ${bytea(signature)})`);
  }
  sql(`INSERT INTO prekeys VALUES ${rows}`);
}

async function publish(user, number, { next, identity, x25519 = POOL } = {}) {
  const stores = new Stores(user, number);
  const start = () => randomInt(1, WRAP - 1000);
  stores.identity = identity ?? stores.identity;
  stores.next = { signed: start(), [X25519]: start(), [KYBER]: start(), ...next };
  [stores.signed, stores.kem] = [await nextKey(stores, "signed"), await nextKey(stores, KYBER, true)];
  const keys = [stores.signed, stores.kem].map(({ id, key, signature }) => [id, bytea(key), bytea(signature)]);
  const identityKey = bytea(stores.identity.publicKey.serialize());
  sql(`INSERT INTO devices VALUES (${owner(stores)}, ${stores.registrationId}, ${identityKey}, ${keys})`);
  await upload(stores, X25519, x25519);
  await upload(stores, KYBER, POOL);
  return stores;
}

// The bundle of the old server, with the X25519 prekey that it has taken, if any.
function oldBundle(stores, id) {
  return {
    device: stores.address.deviceId(),
    registrationId: stores.registrationId,
    identityKey: stores.identity.publicKey.serialize(),
    signedPreKey: stores.signed,
    preKey: id ? { id: Number(id), key: stores.preKeys.get(Number(id)).publicKey().serialize() } : null,
    kyberPreKey: { ...stores.kem, lastResort: true },
  };
}

// Senders. Every message is a first one, and waits until its device is back.
const [waiting, handedOut] = [[], new Set()];
async function write(sender, user, bundle) {
  const to = devices.find(({ address }) => address.name() === user && address.deviceId() === bundle.device);
  assert.equal(bundle.registrationId, to.registrationId);
  for (const { key } of [bundle.preKey, bundle.kyberPreKey].filter((prekey) => prekey && !prekey.lastResort)) {
    assert(!handedOut.has(bytea(key)), "a one-time prekey was handed out twice");
    handedOut.add(bytea(key));
  }
  await signal.processPreKeyBundle(toPreKeyBundle(bundle), to.address, sender.address, sender, sender);
  const text = `from ${sender.address} to ${to.address}, number ${waiting.length}`;
  waiting.push({ to, from: sender.address, text, message: await encrypt(sender, to.address, text) });
}

// All senders write to all users, each so many times.
function writeToAll(rounds) {
  return Promise.all(
    senders.flatMap(({ stores, client }) =>
      users.map(async (user) => {
        for (let round = 0; round < rounds; round++) {
          for (const bundle of await client.fetchBundles(user)) await write(stores, user, bundle);
        }
      }),
    ),
  );
}

async function readAll() {
  for (const { to, from, text, message } of waiting.splice(0)) assert.equal(await decrypt(to, from, message), text);
}

// The first device has wrapped already, and the second wraps when it refills. The third has counters that overlap, and
// more keys than an upload takes.
const first = await publish(users[0], 1, { next: { [X25519]: WRAP - 10 } });
const devices = [
  first,
  await publish(users[0], 2, { next: { [KYBER]: WRAP - POOL - 5 }, identity: first.identity }),
  await publish(users[1], 1, { next: { signed: 1, [X25519]: 1, [KYBER]: 1 }, x25519: 230 }),
];
for (const user of users.slice(2)) devices.push(await publish(user, 1));
const senders = [];
for (const stores of [new Stores("ann"), new Stores("ben")]) senders.push({ stores, client: await logIn(stores) });
const [{ stores: ann }] = senders;
for (const stores of devices) await write(ann, stores.address.name(), oldBundle(stores, sql(take(stores, X25519))));
await ask("rehearse");

// The old server is in the middle of handing out a key when the operator freezes it.
const slow = spawn("psql", PSQL, { stdio: ["pipe", "pipe", "inherit"] });
slow.stdin.write(`BEGIN; ${take(first, X25519)}\n`);
const [taken] = await once(slow.stdout, "data");
const imported = ask("switch over");
await until("the freeze to wait", () => sql("SELECT count(*) FROM pg_locks WHERE NOT granted") !== "0");
slow.stdin.end("COMMIT;\n");
await write(ann, users[0], oldBundle(first, `${taken}`.trim()));
await imported;
await write(ann, users[0], oldBundle(first, sql(take(first, X25519))));
assert.throws(() => sql("DELETE FROM devices"), /moving to Oncekey/);

// Each pool is emptied, so every key must have come from one of the two servers, once.
const emptied = writeToAll(POOL / 2 + 1);
const before = waiting.length;
await until("the first messages", () => waiting.length > before);
await ask("kill");
await emptied;
assert.equal(handedOut.size, 2 * POOL * devices.length + 3, "only the large pool has given more than a pool has");
await ask("import again");
await writeToAll(1);
assert.equal(handedOut.size, 2 * POOL * devices.length + 5, "only the large pool has keys left");

await readAll();
for (const stores of devices) await (await logIn(stores)).takeOver(stores.next);
await ask("import again");
handedOut.clear();
await writeToAll(4);
assert.equal(handedOut.size, 2 * 8 * devices.length, "every device has refilled both pools");
assert(devices[1].kyberPreKeys.has(10), "a counter has wrapped");
await readAll();

await ask("erase and go back");
assert.equal(sql(take(first, X25519)), "");
await upload(first, X25519, 1);
assert.notEqual(sql(take(first, X25519)), "");
