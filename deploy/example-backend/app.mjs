// An app on libsignal, with the habits of Signal's apps. It knows only its backend's API, and stays
// the same throughout the migration. docs/backend/signal.md has the rules and their sources.

import { createHash, randomInt } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import * as signal from "@signalapp/libsignal-client";

const HOUR_MS = 3_600_000;
const BATCH_SIZE = 100; // As in PreKeyUtil.java of Signal-Android.
const ROTATION_MS = 48 * HOUR_MS; // As in PreKeysSyncJob.kt, and in PreKeyTaskManager.swift of Signal-iOS.
const MAX_ID = 0xffffff;

const encode = (bytes) => Buffer.from(bytes).toString("base64");
const decode = (text) => Buffer.from(text, "base64");
const curveKey = (text) => signal.PublicKey.deserialize(decode(text));

export class App {
  #repairedAt = 0;

  // `backends` has the URLs of the backend's instances, and `aci` and `pni` are Identities.
  // Both of Signal's apps refill below 10. Earlier versions for iOS refilled below 35.
  constructor({ backends, aci, pni, device = 1, refillBelow = 10 }) {
    Object.assign(this, { backends, aci, pni, device, refillBelow });
  }

  // A registration has only reusable keys, and the one-time prekeys follow (PreKeyManagerImpl.swift).
  async register() {
    const body = { aci: this.aci.newRegistration(), pni: this.pni.newRegistration() };
    if (this.device === 1) await this.request("POST", "/v1/registration", body);
    else await this.request("PUT", "/v1/devices/link", body);
    await this.sync();
  }

  // Counts each pool, and uploads only the keys that are due (PreKeysSyncJob.kt).
  async sync({ force = false } = {}) {
    for (const type of ["aci", "pni"]) {
      const identity = this[type];
      const { count, pqCount } = await this.request("GET", `/v2/keys?identity=${type}`);
      const upload = {};
      if (force || count < this.refillBelow) upload.preKeys = identity.newPreKeys();
      if (force || pqCount < this.refillBelow) upload.pqPreKeys = identity.newPqPreKeys();
      const rotates = force || Date.now() - identity.rotatedAt >= ROTATION_MS;
      if (rotates) Object.assign(upload, identity.newReusableKeys());
      if (Object.keys(upload).length === 0) continue;

      await this.request("PUT", `/v2/keys?identity=${type}`, upload);
      if (rotates) identity.activate(upload);
    }
  }

  // Resolves to whether the server has the app's identity key, signed prekey and last-resort prekey.
  async checkKeys() {
    try {
      for (const type of ["aci", "pni"]) {
        await this.request("POST", `/v2/keys/check?identity=${type}`, { digest: this[type].digest() });
      }
      return true;
    } catch (error) {
      if (error.status === 409) return false;
      throw error;
    }
  }

  // Runs after a first message could not be decrypted (MessageDecryptor.kt, PreKeysSyncJob.kt). The
  // check does not cover one-time prekeys, so the app also replaces its keys if it passes, but not often.
  async repair() {
    const force = !(await this.checkKeys()) || Date.now() - this.#repairedAt > HOUR_MS;
    await this.sync({ force });
    if (force) this.#repairedAt = Date.now();
  }

  unlink(device) {
    return this.request("DELETE", `/v1/devices/${device}`);
  }

  // The phone makes the keys of all devices (ChangeNumberManager.java of Signal-Server). Handing them
  // to the `linked` apps stands for its sync message.
  async changeNumber(user, linked) {
    const keyPair = signal.IdentityKeyPair.generate();
    const identities = new Map([this, ...linked].map((app) => [app, new Identity(user, keyPair)]));
    const devices = {};
    for (const [app, identity] of identities) devices[app.device] = identity.newRegistration();
    await this.request("PUT", "/v2/accounts/number", { pni: user, devices });
    for (const [app, identity] of identities) app.pni = identity;
  }

  deleteAccount() {
    return this.request("DELETE", "/v1/accounts/me");
  }

  // Starts a new session with one device of `user`, or with each, and returns the first messages.
  async write(user, text, device = "*") {
    const stores = this.aci;
    const from = signal.ProtocolAddress.new(stores.user, this.device);
    const { devices } = await this.request("GET", `/v2/keys/${encodeURIComponent(user)}/${device}`);
    const messages = [];
    for (const bundle of devices) {
      const to = signal.ProtocolAddress.new(user, bundle.deviceId);
      await signal.processPreKeyBundle(toPreKeyBundle(bundle), to, from, stores, stores);
      const ciphertext = await signal.signalEncrypt(Buffer.from(text), to, from, stores, stores);
      messages.push({ from, to, bytes: ciphertext.serialize() });
    }
    return messages;
  }

  async read({ from, to, bytes }) {
    const stores = to.name() === this.pni.user ? this.pni : this.aci;
    const message = signal.PreKeySignalMessage.deserialize(bytes);
    const text = await signal.signalDecryptPreKey(message, from, to, stores, stores, stores, stores, stores);
    return Buffer.from(text).toString();
  }

  // Repeats the request if the connection fails, although the backend may have executed it.
  async request(method, path, body) {
    const headers = {
      "X-Aci": encodeURIComponent(this.aci.user),
      "X-Pni": encodeURIComponent(this.pni.user),
      "X-Device": this.device,
    };
    const first = randomInt(this.backends.length);
    for (let attempt = 1; ; attempt++) {
      const url = this.backends[(first + attempt) % this.backends.length] + path;
      try {
        const response = await fetch(url, { method, headers, body: JSON.stringify(body) });
        const { ok, status } = response;
        if (ok) return status === 204 ? undefined : await response.json();
        throw Object.assign(new Error(`${method} ${path} got ${status}: ${await response.text()}`), { status });
      } catch (error) {
        const isNetworkError = error instanceof TypeError;
        if (!isNetworkError || attempt === 5) throw error;
        await sleep(50 * attempt);
      }
    }
  }
}

function toPreKeyBundle({ registrationId, deviceId, identityKey, preKey, signedPreKey, pqPreKey }) {
  return signal.PreKeyBundle.new(
    registrationId,
    deviceId,
    preKey && preKey.id,
    preKey && curveKey(preKey.key),
    signedPreKey.id,
    curveKey(signedPreKey.key),
    decode(signedPreKey.signature),
    curveKey(identityKey),
    pqPreKey.id,
    signal.KEMPublicKey.deserialize(decode(pqPreKey.key)),
    decode(pqPreKey.signature),
  );
}

// The keys of one identity on one device. This stands in for your app's stores. A real app also pins
// identity keys, detects replays, and deletes replaced private keys after some weeks.
export class Identity {
  registrationId = randomInt(1, 16_380);
  preKeys = new Map();
  signedPreKeys = new Map();
  kyberPreKeys = new Map();
  lastResorts = new Map();
  sessions = new Map();
  // One-time and last-resort Kyber prekeys share a counter (PreKeyUtil.java).
  lastIds = { curve: randomInt(MAX_ID), signed: randomInt(MAX_ID), kyber: randomInt(MAX_ID) };
  active; // The signed and the last-resort prekey that the app expects the server to have.
  rotatedAt;

  // All devices of an account have the same `keyPair`.
  constructor(user, keyPair = signal.IdentityKeyPair.generate()) {
    Object.assign(this, { user, keyPair });
  }

  newRegistration() {
    this.activate(this.newReusableKeys());
    const identityKey = encode(this.keyPair.publicKey.serialize());
    return { identityKey, registrationId: this.registrationId, ...this.active };
  }

  newReusableKeys() {
    return { signedPreKey: this.#newSignedKey(), pqLastResortPreKey: this.#newKyberKey(this.lastResorts) };
  }

  newPreKeys() {
    return Array.from({ length: BATCH_SIZE }, () => this.#newCurveKey());
  }

  newPqPreKeys() {
    return Array.from({ length: BATCH_SIZE }, () => this.#newKyberKey(this.kyberPreKeys));
  }

  activate({ signedPreKey, pqLastResortPreKey }) {
    this.active = { signedPreKey, pqLastResortPreKey };
    this.rotatedAt = Date.now();
  }

  // KeysController.java of Signal-Server defines this digest.
  digest() {
    const hash = createHash("sha256").update(this.keyPair.publicKey.serialize());
    for (const { id, key } of [this.active.signedPreKey, this.active.pqLastResortPreKey]) {
      const idBytes = Buffer.alloc(8);
      idBytes.writeBigUInt64BE(BigInt(id));
      hash.update(idBytes).update(decode(key));
    }
    return hash.digest("base64");
  }

  #nextId(counter) {
    this.lastIds[counter] = (this.lastIds[counter] + 1) % MAX_ID;
    return this.lastIds[counter];
  }

  #newCurveKey() {
    const id = this.#nextId("curve");
    const secret = signal.PrivateKey.generate();
    const key = secret.getPublicKey();
    this.preKeys.set(id, signal.PreKeyRecord.new(id, key, secret));
    return { id, key: encode(key.serialize()) };
  }

  #newSignedKey() {
    const id = this.#nextId("signed");
    const secret = signal.PrivateKey.generate();
    const key = secret.getPublicKey();
    const signature = this.keyPair.privateKey.sign(key.serialize());
    this.signedPreKeys.set(id, signal.SignedPreKeyRecord.new(id, Date.now(), key, secret, signature));
    return { id, key: encode(key.serialize()), signature: encode(signature) };
  }

  #newKyberKey(records) {
    const id = this.#nextId("kyber");
    const pair = signal.KEMKeyPair.generate();
    const key = pair.getPublicKey().serialize();
    const signature = this.keyPair.privateKey.sign(key);
    records.set(id, signal.KyberPreKeyRecord.new(id, Date.now(), pair, signature));
    return { id, key: encode(key), signature: encode(signature) };
  }

  // libsignal calls the remaining methods.

  getIdentityKeyPair = async () => this.keyPair;
  getLocalRegistrationId = async () => this.registrationId;
  isTrustedIdentity = async () => true;
  saveIdentity = async () => signal.IdentityChange.NewOrUnchanged;
  getSession = async (peer) => this.sessions.get(`${peer}`) ?? null;
  saveSession = async (peer, session) => void this.sessions.set(`${peer}`, session);
  getPreKey = async (id) => this.preKeys.get(id);
  removePreKey = async (id) => void this.preKeys.delete(id);
  getSignedPreKey = async (id) => this.signedPreKeys.get(id);
  getKyberPreKey = async (id) => this.kyberPreKeys.get(id) ?? this.lastResorts.get(id);
  markKyberPreKeyUsed = async (id) => void this.kyberPreKeys.delete(id);
}
