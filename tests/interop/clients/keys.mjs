// Gives the same keys to a cluster and to ts-mls or libsignal. The cluster must accept what the
// libraries make, and refuse what they refuse. ONCEKEY_ENDPOINT names a node that needs no tokens.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import * as signal from "@signalapp/libsignal-client";
import * as mls from "ts-mls";
import { signKeyPackage } from "ts-mls/keyPackage.js";
import { signLeafNodeKeyPackage } from "ts-mls/leafNode.js";

// When ts-mls refuses a commit, it also rejects a promise that nobody can await.
process.on("unhandledRejection", () => {});

const encode = (bytes) => Buffer.from(bytes).toString("base64url");
const now = Math.floor(Date.now() / 1000);
const succeeds = (attempt) =>
  attempt().then(
    () => true,
    () => false,
  );

// Repeats a request until its outcome is known. Returns the reply, which has a `code` if it is a
// problem.
async function call(method, path, body) {
  const headers = { "content-type": "application/json", "idempotency-key": randomUUID() };
  for (;;) {
    const response = await fetch(process.env.ONCEKEY_ENDPOINT + path, { method, headers, body: JSON.stringify(body) });
    const reply = await response.json();
    if (response.status !== 503 && reply.as_of == null) return reply;
  }
}

// ts-mls

const [DICTIONARY, LAST_RESORT] = [6, 10];
const extension = (extensionType, ...data) => ({ extensionType, extensionData: Uint8Array.from(data) });
const basic = { credentialType: "basic", identity: Buffer.from("bob") };

// A device. `make` returns a KeyPackage that is signed after `change` has changed it.
async function mlsDevice(name) {
  const suite = await mls.getCiphersuiteImpl(mls.getCiphersuiteFromName(name));
  const [user, kind] = [`/v1/users/${randomUUID()}`, `mls-${mls.ciphersuites[name]}`];
  const keys = await suite.signature.keygen();
  const identity_key = { kind: mls.getCiphersuiteFromName(name).signature.toLowerCase(), key: encode(keys.publicKey) };
  const prekey = (message) => ({ key: encode(message) });
  return {
    async make(change = () => {}) {
      const capabilities = { ...mls.defaultCapabilities(), extensions: [DICTIONARY, LAST_RESORT] };
      const { publicPackage } = await mls.generateKeyPackageWithKey(
        basic,
        capabilities,
        { ...mls.defaultLifetime },
        [],
        keys,
        suite,
      );
      change(publicPackage, publicPackage.leafNode);
      const leafNode = await signLeafNodeKeyPackage(publicPackage.leafNode, keys.signKey, suite.signature);
      const keyPackage = await signKeyPackage({ ...publicPackage, leafNode }, keys.signKey, suite.signature);
      return mls.encodeMlsMessage({ version: "mls10", wireformat: "mls_key_package", keyPackage });
    },
    upload: (oneTime, lastResort) =>
      call("POST", `${user}/devices/1/keys`, {
        time: Date.now(),
        identity_key,
        pools: [{ kind, one_time_prekeys: oneTime.map(prekey), last_resort: lastResort && prekey(lastResort) }],
      }),
    async claim() {
      const { bundles } = await call("POST", `${user}/bundles`, { kinds: [kind] });
      const [taken] = bundles[0].one_time_prekeys;
      return Buffer.from((taken.prekey ?? taken.last_resort).key, "base64url");
    },
    // Adds the KeyPackage to a new group, and checks the tree as a member does who joins.
    async add(message) {
      const generate = () => mls.generateKeyPackage(basic, mls.defaultCapabilities(), mls.defaultLifetime, [], suite);
      const [alice, carol] = [await generate(), await generate()];
      const state = await mls.createGroup(Buffer.from("group"), alice.publicPackage, alice.privatePackage, [], suite);
      const extraProposals = [mls.decodeMlsMessage(message, 0)[0].keyPackage, carol.publicPackage].map(
        (keyPackage) => ({ proposalType: "add", add: { keyPackage } }),
      );
      const commit = (state, options) => mls.createCommit({ state, cipherSuite: suite }, options);
      const { welcome } = await commit(state, { extraProposals, ratchetTreeExtension: true });
      // A commit with a path is the first thing that is encrypted to the encryption key.
      await commit(await mls.joinGroup(welcome, carol.publicPackage, carol.privatePackage, mls.emptyPskIndex, suite));
    },
  };
}

async function assertRefused(device, message, what) {
  const { code, pointer, detail } = await device.upload([message]);
  assert.match(`${code}`, /^invalid_/, `${what} is accepted`);
  assert.equal(pointer, "/pools/0/one_time_prekeys/0/key");
  console.log(`${what}: ${detail}`);
}

for (const name of Object.keys(mls.ciphersuites)) {
  const device = await mlsDevice(name);
  const certificates = [1, 2, 3].map((byte) => new Uint8Array(2000).fill(byte));
  const withChain = await device.make((_, leaf) => (leaf.credential = { credentialType: "x509", certificates }));
  for (const mark of [extension(LAST_RESORT), extension(DICTIONARY, 3, 0, 4, 0)]) {
    const lastResort = await device.make((keyPackage) => (keyPackage.extensions = [mark]));
    assert.equal((await device.upload([], lastResort)).detail, undefined);
    assert((await device.claim()).equals(lastResort));
  }
  assert.equal((await device.upload([withChain])).detail, undefined);
  await device.add(await device.claim());
  console.log(`${name} is accepted, with ${withChain.length} bytes`);

  // Whether such a key is valid depends on the suite. The cluster is stricter only about keys that
  // are not reduced.
  const damages = [(key) => key.fill(0), (key) => key.fill(0xff, 1, 4), (key) => key.subarray(1)];
  for (const [number, damage] of damages.entries()) {
    for (const [which, change] of [
      ["init key", (keyPackage) => (keyPackage.initKey = damage(keyPackage.initKey))],
      ["encryption key", (_, leaf) => (leaf.hpkePublicKey = damage(leaf.hpkePublicKey))],
    ]) {
      const message = await device.make(change);
      if (!(await succeeds(() => device.add(message))))
        await assertRefused(device, message, `${which}, damage ${number}`);
    }
  }
}

const device = await mlsDevice(Object.keys(mls.ciphersuites)[0]);
for (const [what, change] of Object.entries({
  "a lifetime that starts in ten minutes": (_, leaf) => (leaf.lifetime.notBefore = BigInt(now + 600)),
  "a lifetime that is over": (_, leaf) => (leaf.lifetime.notAfter = BigInt(now - 1)),
  "one key for both purposes": (keyPackage, leaf) => (keyPackage.initKey = leaf.hpkePublicKey),
  "an unlisted extension": (_, leaf) => (leaf.extensions = [extension(0xff00)]),
  "an unlisted credential type": (_, leaf) => (leaf.capabilities.credentials = ["x509"]),
  "another cipher suite": (keyPackage) => (keyPackage.cipherSuite = Object.keys(mls.ciphersuites)[2]),
})) {
  const message = await device.make(change);
  assert(!(await succeeds(() => device.add(message))), `ts-mls accepts ${what}`);
  await assertRefused(device, message, what);
}

// libsignal

// Publishes a device whose keys `change` has changed before they are signed. Returns the first
// problem of the cluster, and whether libsignal can start a session with the same keys.
async function publish(number, change = () => {}) {
  const [bob, alice] = [signal.IdentityKeyPair.generate(), signal.IdentityKeyPair.generate()];
  const curve = () => signal.PrivateKey.generate().getPublicKey().serialize();
  const kem = signal.KEMKeyPair.generate().getPublicKey().serialize();
  const keys = { identity: bob.publicKey.serialize(), signed: curve(), oneTime: curve(), kem };
  change(keys);
  const sign = (key) => bob.privateKey.sign(key);
  const signed = (key) => ({ key: encode(key), signature: encode(sign(key)) });
  const { code } = await call("POST", `/v1/users/${randomUUID()}/devices/${number}/keys`, {
    time: Date.now(),
    identity_key: { kind: "curve25519", key: encode(keys.identity) },
    signed_prekey: { id: 1, ...signed(keys.signed) },
    pools: [
      { kind: "x25519", one_time_prekeys: [{ id: 1, key: encode(keys.oneTime) }] },
      { kind: "ml-kem-1024", last_resort: { id: 1, ...signed(keys.kem) } },
    ],
  });
  const store = {
    getIdentityKeyPair: async () => alice,
    getIdentityKey: async () => alice.privateKey,
    getLocalRegistrationId: async () => 1,
    isTrustedIdentity: async () => true,
    saveIdentity: async () => signal.IdentityChange.NewOrUnchanged,
    getSession: async () => null,
    saveSession: async () => {},
  };
  const works = await succeeds(async () => {
    const key = (bytes) => signal.PublicKey.deserialize(bytes);
    const bundle = signal.PreKeyBundle.new(
      1,
      number,
      1,
      key(keys.oneTime),
      1,
      key(keys.signed),
      sign(keys.signed),
      key(keys.identity),
      1,
      signal.KEMPublicKey.deserialize(keys.kem),
      sign(keys.kem),
    );
    const addresses = [signal.ProtocolAddress.new("bob", number), signal.ProtocolAddress.new("alice", 1)];
    await signal.processPreKeyBundle(bundle, ...addresses, store, store);
  });
  return { code, works };
}

const [accepted, refused] = [
  { code: undefined, works: true },
  { code: "invalid_key", works: false },
];
for (const number of [1, 127]) assert.deepEqual(await publish(number), accepted);
// Older versions of libsignal have device ids of 31 bits.
for (const number of [128, 2 ** 31 - 1]) assert.deepEqual(await publish(number), { code: undefined, works: false });
for (const name of ["identity", "signed", "oneTime", "kem"]) {
  const changes = [(keys) => (keys[name][0] += 2), (keys) => (keys[name] = keys[name].subarray(0, -1))];
  if (name !== "kem")
    changes.push(
      (keys) => keys[name].fill(0, 1),
      (keys) => keys[name].fill(0, 1).fill(1, 1, 2),
    );
  for (const change of changes) assert.deepEqual(await publish(1, change), refused, `${name}: ${change}`);
}
console.log("libsignal and the cluster agree");
