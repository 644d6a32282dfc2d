// Three users of ts-mls create groups while a leader is killed. Then Bob uploads by hand what the
// cluster must refuse.

import assert from "node:assert/strict";
import * as mls from "ts-mls";
import { signKeyPackage } from "ts-mls/keyPackage.js";
import { signLeafNodeKeyPackage } from "ts-mls/leafNode.js";
import { claim, connect, createGroup, generate, join, newStores, suite } from "./guide.mjs";
import { ask, byHand, encode, nodes, step, tokenOf, until } from "./support.mjs";

const POOL = 24;
const MARK = { extensionType: 10, extensionData: new Uint8Array() };
const suite3 = await mls.getCiphersuiteImpl(
  mls.getCiphersuiteFromName("MLS_128_DHKEMX25519_CHACHA20POLY1305_SHA256_Ed25519"),
);
const toMessage = (keyPackage) => mls.encodeMlsMessage({ version: "mls10", wireformat: "mls_key_package", keyPackage });
const isLastResort = ({ extensions }) => extensions.length > 0;

// The leader comes first, so that a request is likely to be cut off.
const leaderFirst = [...new Set([await ask("leader of", "bob"), ...nodes()])];
async function newUser(user, options) {
  const [stores, token] = [await newStores(user), await tokenOf(user)];
  const device = connect(stores, leaderFirst, () => token, { poolSize: POOL, ...options?.(stores) });
  await device.register();
  return Object.assign(stores, { device, hand: byHand(token, user) });
}
const alice = await newUser("alice");
const bob = await newUser("bob");
const carol = await newUser("carol", ({ signatureKeys }) => ({
  authentication: "signature",
  sign: (message) => suite.signature.sign(signatureKeys.signKey, message),
}));

const prekey = (keyPackage) => keyPackage && { key: encode(toMessage(keyPackage)) };
const upload = (user, keyPackages, lastResort, replace) =>
  user.hand.upload("mls-1", keyPackages.map(prekey), { last_resort: prekey(lastResort), replace });
async function lasting(user, seconds, extensions) {
  const now = Math.floor(Date.now() / 1000);
  return (await generate(user, { notBefore: now - 3600, notAfter: now + seconds }, extensions)).publicPackage;
}
const count = async (user) => (await user.hand.pool("mls-1")).count;
const issued = new Set();

async function claimFromBob() {
  const [keyPackage, ...others] = await claim(alice.device, ["bob"]);
  assert.equal(others.length, 0);
  if (isLastResort(keyPackage)) return keyPackage;
  assert(!issued.has(encode(keyPackage.initKey)), "a KeyPackage was handed out twice");
  issued.add(encode(keyPackage.initKey));
  return keyPackage;
}

// Alice creates a group, and every member reads what every other writes.
async function talk(keyPackages, others) {
  const { newState, welcome } = await createGroup(alice, keyPackages);
  const members = [newState, ...(await Promise.all(others.map((user) => join(user.device, user, welcome))))];
  for (const sender of members.keys()) {
    const sent = await mls.createApplicationMessage(members[sender], Buffer.from(`from ${sender}`), suite);
    members[sender] = sent.newState;
    for (const reader of [...members.keys()].filter((reader) => reader !== sender)) {
      const read = await mls.processPrivateMessage(members[reader], sent.privateMessage, mls.emptyPskIndex, suite);
      assert.equal(Buffer.from(read.message).toString(), `from ${sender}`);
      members[reader] = read.newState;
    }
  }
}

// Two KeyPackages of Alice, and her last-resort one, expire while the other steps run.
const stays = await lasting(alice, 86_400);
await upload(alice, [await lasting(alice, 8), await lasting(alice, 8), stays], await lasting(alice, 8, [MARK]), true);

const first = await claimFromBob();
await step("claims while the leader is killed, and a group of three", async () => {
  const fetchFromCarol = () => alice.device.fetchBundles("carol", { idempotencyKey: "first" });
  const before = await fetchFromCarol();
  let isKilled = false;
  const killed = ask("kill", await ask("leader of", "bob")).then(() => (isKilled = true));
  while (!isKilled && issued.size < POOL / 2) await claimFromBob();
  await killed;
  await talk([await claimFromBob()], [bob]);
  assert.equal(await count(bob), POOL - issued.size);
  await carol.device.rotate();
  assert.deepEqual(await fetchFromCarol(), before);
  await talk([first, mls.decodeMlsMessage(before[0].keyPackage, 0)[0].keyPackage], [bob, carol]);
});

await step("the last resort makes two groups, and is rotated once", async () => {
  let keyPackage;
  do keyPackage = await claimFromBob();
  while (!isLastResort(keyPackage));
  // Rationing keeps the last KeyPackages.
  assert.deepEqual([await count(bob), issued.size], [5, POOL - 5]);
  assert.deepEqual(await claimFromBob(), keyPackage);
  assert((await alice.device.fetchBundles("bob"))[0].lastResort);
  const stored = bob.keyPackages.size;
  for (const _ of [1, 2]) await talk([keyPackage], [bob]);
  assert.equal(bob.keyPackages.size, stored + issued.size + 1);
  assert.equal(await count(bob), POOL);
  await talk([await claimFromBob()], [bob]);
});

const inSuite = (user, suite, extensions = []) =>
  mls.generateKeyPackageWithKey(
    { credentialType: "basic", identity: Buffer.from(user.user) },
    { ...mls.defaultCapabilities(), extensions: [10] },
    mls.defaultLifetime,
    extensions,
    user.signatureKeys,
    suite,
  );

await step("a device with two cipher suites", async () => {
  const made = new Map();
  const dave = await newUser("dave", (stores) => ({
    suites: [1, 3],
    async makeKey({ suite: number, lastResort }) {
      const keys = await inSuite(stores, number === 1 ? suite : suite3, lastResort ? [MARK] : []);
      made.set(encode(toMessage(keys.publicPackage)), keys);
      return toMessage(keys.publicPackage);
    },
  }));
  const fetched = await alice.device.fetchBundlesOfMany(["dave", "bob"], { suite: 3 });
  assert.deepEqual(fetched.get("bob"), []);
  assert.deepEqual([await count(dave), (await dave.hand.pool("mls-3")).count], [POOL, POOL - 1]);
  const [own, daves] = [await inSuite(alice, suite3), made.get(encode(fetched.get("dave")[0].keyPackage))];
  const state = await mls.createGroup(Buffer.from("group"), own.publicPackage, own.privatePackage, [], suite3);
  const extraProposals = [{ proposalType: "add", add: { keyPackage: daves.publicPackage } }];
  const commit = await mls.createCommit({ state, cipherSuite: suite3 }, { extraProposals, ratchetTreeExtension: true });
  await mls.joinGroup(commit.welcome, daves.publicPackage, daves.privatePackage, mls.emptyPskIndex, suite3);
});

const valid = await lasting(bob, 86_400);

// One of two KeyPackages is invalid: the error names it, and neither is stored.
async function refused(name, invalid, expected, lastResort) {
  await step(`refused: ${name}`, async () => {
    const before = await bob.hand.pool("mls-1");
    const uploaded = upload(bob, invalid ? [valid, invalid] : [valid], lastResort);
    await assert.rejects(uploaded, expected);
    assert.deepEqual(await bob.hand.pool("mls-1"), before);
  });
}
const invalid = (code, detail, pointer = "/pools/0/one_time_prekeys/1/key") => ({
  code,
  pointer,
  detail: new RegExp(detail),
});

await refused("expired", await lasting(bob, -1), invalid("invalid_validity", "expired"));
await refused(
  "signed by another device",
  await lasting(carol, 3600),
  invalid("invalid_key", "its signature key is not"),
);
await refused("of another suite", (await inSuite(bob, suite3)).publicPackage, invalid("invalid_key", "is 3, not 1"));
await refused(
  "last resort without the extension",
  undefined,
  invalid("invalid_key", "needs the extension last_resort", "/pools/0/last_resort/key"),
  await lasting(bob, 3600),
);

await step("a used KeyPackage is skipped, also with new signatures", async () => {
  const { signKey } = bob.signatureKeys;
  const lifetime = { ...first.leafNode.lifetime, notAfter: first.leafNode.lifetime.notAfter - 1n };
  const leafNode = await signLeafNodeKeyPackage({ ...first.leafNode, lifetime }, signKey, suite.signature);
  const signedAgain = await signKeyPackage({ ...first, leafNode }, signKey, suite.signature);
  assert.equal((await upload(bob, [first])).added, 0);
  assert.equal((await upload(bob, [signedAgain, valid])).added, 1);
});

await step("expired KeyPackages are passed over", async () => {
  await until("the KeyPackages to expire", async () => (await count(alice)) === 1);
  assert.deepEqual(
    (await claim(bob.device, ["alice"])).map(prekey).map(({ key }) => key),
    [prekey(stays).key],
  );
  await until("the last resort to expire", async () => (await bob.device.fetchBundles("alice")).length === 0);
});
