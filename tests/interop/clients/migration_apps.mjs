// The apps of migration.mjs, and what is checked for every bundle and every message.

import assert from "node:assert/strict";
import { randomInt } from "node:crypto";
import { App, Identity } from "./app.mjs";

export const backends = [];
export const installed = new Set();
export const totals = { decrypted: 0, handedOut: new Set() };
const lastResorts = new Set();

class ObservedApp extends App {
  refills = []; // The uploads of one-time prekeys for the ACI.
  bundles; // The result of the latest fetch.

  async request(method, path, body) {
    const { preKeys, pqPreKeys } = body ?? {};
    if (path === "/v2/keys?identity=aci" && (preKeys || pqPreKeys)) this.refills.push({ preKeys, pqPreKeys });
    for (const keys of [body, body?.aci, body?.pni, ...Object.values(body?.devices ?? {})]) {
      if (keys?.pqLastResortPreKey) lastResorts.add(keys.pqLastResortPreKey.key);
    }

    const reply = await super.request(method, path, body);
    if (reply?.devices) this.bundles = reply.devices;
    for (const { key } of reply?.devices?.flatMap(oneTimePrekeys) ?? []) {
      assert(!totals.handedOut.has(key), `${path} has handed out a one-time prekey twice`);
      totals.handedOut.add(key);
    }
    return reply;
  }
}

export const oneTimePrekeys = ({ preKey, pqPreKey }) =>
  [preKey, pqPreKey].filter((prekey) => prekey && !lastResorts.has(prekey.key));

export const appsOf = (user) => [...installed].filter(({ aci, pni }) => aci.user === user || pni.user === user);

// An app with new identity keys, which has not registered yet.
export function newApp(user, options) {
  return new ObservedApp({ backends, aci: new Identity(user), pni: new Identity(`pni:${user}`), ...options });
}

// An app that has only the identity keys of `phone`, from a backup or from linking.
export function withIdentityOf(phone, options) {
  const [aci, pni] = [phone.aci, phone.pni].map(({ user, keyPair }) => new Identity(user, keyPair));
  return new ObservedApp({ backends, aci, pni, ...options });
}

export async function register(app) {
  await app.register();
  if (app.device === 1) forget(app.aci.user);
  installed.add(app);
  return app;
}

export const signUp = (user, options) => register(newApp(user, options));
export const link = (phone, device = 2) => register(withIdentityOf(phone, { device }));

export function forget(user) {
  for (const app of appsOf(user)) installed.delete(app);
}

export async function unlink(phone, app) {
  await phone.unlink(app.device);
  installed.delete(app);
}

// Lets two days pass for the app.
export function rotate(app) {
  app.aci.rotatedAt = app.pni.rotatedAt = 0;
  return app.sync();
}

let senders = 0;

// Each message has a new sender by default, because one sender gets only six prekeys an hour.
export const newSender = () => newApp(`zoë|100% ${senders++}`);

// Sends a first message, which exactly the installed devices must get and decrypt. Resolves to the
// bundles.
export async function write(user, { sender = newSender(), device } = {}) {
  const greeting = `hello ${randomInt(2 ** 32)}`;
  const messages = await sender.write(user, greeting, device);
  const recipients = appsOf(user).filter((app) => !device || app.device === device);
  const reached = messages.map(({ to }) => to.deviceId());
  assert.deepEqual(reached.toSorted(), recipients.map((app) => app.device).toSorted(), `the devices of ${user}`);
  for (const app of recipients) {
    assert.equal(await app.read(messages[reached.indexOf(app.device)]), greeting);
    totals.decrypted++;
  }
  return sender.bundles;
}

export async function writeWithPrekeys(user, options) {
  const bundles = await write(user, options);
  for (const bundle of bundles) assert.equal(oneTimePrekeys(bundle).length, 2, `one-time prekeys of ${user}`);
  return bundles;
}

export async function writeWithoutPrekeys(user, options) {
  assert.deepEqual((await write(user, options)).flatMap(oneTimePrekeys), []);
}

export async function expectCount(app, count, identity = "aci") {
  const counts = await app.request("GET", `/v2/keys?identity=${identity}`);
  assert.deepEqual(counts, { count, pqCount: count }, `${app[identity].user} has ${JSON.stringify(counts)}`);
}

export const expectUnknown = (user, device) => assert.rejects(newSender().write(user, "", device), { status: 404 });
