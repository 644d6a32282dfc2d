// An app on libsignal. It knows only its backend's API, and stays the same throughout the migration.

import { randomInt } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import * as signal from "@signalapp/libsignal-client";

const encode = (bytes) => Buffer.from(bytes).toString("base64");
const decode = (text) => Buffer.from(text, "base64");
const curveKey = (text) => signal.PublicKey.deserialize(decode(text));

export class App {
  stores = new Stores();
  #nextId = randomInt(1, 2 ** 23);

  // `backends` has the URLs of the backend's instances.
  constructor({ backends, user, device = 1, poolSize = 100 }) {
    Object.assign(this, { backends, user, device, poolSize });
    this.address = signal.ProtocolAddress.new(user, device);
  }

  signUp() {
    return this.#upload({ ...this.#newReusableKeys(), ...this.#newOneTimeKeys() });
  }

  rotate() {
    return this.#upload(this.#newReusableKeys());
  }

  async refill() {
    const { count, pqCount } = await this.request("GET", "/keys");
    if (Math.min(count, pqCount) < this.poolSize / 2) await this.#upload(this.#newOneTimeKeys());
  }

  unlink(device) {
    return this.request("DELETE", `/devices/${device}`);
  }

  // Starts a new session with each device of `user`, and returns the first messages.
  async write(user, text) {
    const { address, stores } = this;
    const { devices } = await this.request("GET", `/keys/${encodeURIComponent(user)}`);
    const messages = [];
    for (const bundle of devices) {
      const to = signal.ProtocolAddress.new(user, bundle.deviceId);
      await signal.processPreKeyBundle(toPreKeyBundle(bundle), to, address, stores, stores);
      const ciphertext = await signal.signalEncrypt(Buffer.from(text), to, address, stores, stores);
      messages.push({ from: address, to, bytes: ciphertext.serialize() });
    }
    return messages;
  }

  async read({ from, bytes }) {
    const { address, stores } = this;
    const message = signal.PreKeySignalMessage.deserialize(bytes);
    const text = await signal.signalDecryptPreKey(message, from, address, stores, stores, stores, stores, stores);
    return Buffer.from(text).toString();
  }

  // Repeats the request if the connection fails, although the backend may have executed it.
  async request(method, path, body) {
    const headers = { "X-User": encodeURIComponent(this.user), "X-Device": this.device };
    const first = randomInt(this.backends.length);
    for (let attempt = 1; ; attempt++) {
      const url = this.backends[(first + attempt) % this.backends.length] + path;
      try {
        const response = await fetch(url, { method, headers, body: JSON.stringify(body) });
        if (!response.ok) throw new Error(`the backend answered ${response.status}: ${await response.text()}`);
        return response.status === 204 ? undefined : await response.json();
      } catch (error) {
        const isNetworkError = error instanceof TypeError;
        if (!isNetworkError || attempt === 5) throw error;
        await sleep(50 * attempt);
      }
    }
  }

  #upload(keys) {
    const { identity, registrationId } = this.stores;
    const identityKey = encode(identity.publicKey.serialize());
    return this.request("PUT", "/keys", { identityKey, registrationId, ...keys });
  }

  #newReusableKeys() {
    return { signedPreKey: this.#newSignedKey(), pqLastResortPreKey: this.#newKyberKey(this.stores.lastResorts) };
  }

  #newOneTimeKeys() {
    return {
      preKeys: Array.from({ length: this.poolSize }, () => this.#newCurveKey()),
      pqPreKeys: Array.from({ length: this.poolSize }, () => this.#newKyberKey(this.stores.kyberPreKeys)),
    };
  }

  #newCurveKey() {
    const id = this.#nextId++;
    const secret = signal.PrivateKey.generate();
    const key = secret.getPublicKey();
    this.stores.preKeys.set(id, signal.PreKeyRecord.new(id, key, secret));
    return { id, key: encode(key.serialize()) };
  }

  #newSignedKey() {
    const id = this.#nextId++;
    const secret = signal.PrivateKey.generate();
    const key = secret.getPublicKey();
    const signature = this.stores.identity.privateKey.sign(key.serialize());
    this.stores.signedPreKeys.set(id, signal.SignedPreKeyRecord.new(id, Date.now(), key, secret, signature));
    return { id, key: encode(key.serialize()), signature: encode(signature) };
  }

  #newKyberKey(records) {
    const id = this.#nextId++;
    const pair = signal.KEMKeyPair.generate();
    const key = pair.getPublicKey().serialize();
    const signature = this.stores.identity.privateKey.sign(key);
    records.set(id, signal.KyberPreKeyRecord.new(id, Date.now(), pair, signature));
    return { id, key: encode(key), signature: encode(signature) };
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

// This stands in for your app's stores. A real app also pins identity keys, and detects replays.
class Stores {
  identity = signal.IdentityKeyPair.generate();
  registrationId = randomInt(1, 16_380);
  preKeys = new Map();
  signedPreKeys = new Map();
  kyberPreKeys = new Map();
  lastResorts = new Map();
  sessions = new Map();

  getIdentityKeyPair = async () => this.identity;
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
