// Two users of libsignal write to each other while a leader is killed. Then Bob uploads by hand
// what the cluster must refuse.

import assert from "node:assert/strict";
import * as signal from "@signalapp/libsignal-client";
import { Stores, connect, decrypt, encrypt, makeKey, toPreKeyBundle } from "./guide.mjs";
import { ask, byHand, encode, nodes, step, tokenOf } from "./support.mjs";

const [CURVE, KYBER] = ["x25519", "ml-kem-1024"];
const leader = await ask("leader of", "bob");
// The leader comes first, so that a request is likely to be cut off.
const options = { nodes: [...new Set([leader, ...nodes()])], poolSize: 60 };
const [alice, bob] = await Promise.all(
  ["alice", "bob"].map(async (user) => {
    const [stores, token] = [new Stores(user), await tokenOf(user)];
    const device = connect(stores, () => token, options);
    await device.register();
    return Object.assign(stores, { device, hand: byHand(token, user) });
  }),
);
const state = () => Promise.all([CURVE, KYBER].map((kind) => bob.hand.pool(kind)));
const counts = async () => (await state()).map(({ count }) => count);
const issued = { [CURVE]: new Set(), [KYBER]: new Set() };

// A caller gets only six of Bob's prekeys an hour, so many callers take turns.
const callers = [];
for (let caller = 0; caller < 16; caller++) {
  const token = await tokenOf(`caller-${caller}`);
  callers.push(connect(new Stores(`caller-${caller}`), () => token, options));
}
let turn = 0;

async function fetchFromBob(caller = callers[turn++ % callers.length], idempotencyKey) {
  const [bundle, ...others] = await caller.fetchBundles("bob", { idempotencyKey });
  assert.equal(others.length, 0);
  for (const [kind, prekey] of [
    [CURVE, bundle.preKey],
    [KYBER, bundle.kyberPreKey],
  ]) {
    if (!prekey || prekey.lastResort) continue;
    assert(!issued[kind].has(encode(prekey.key)), "a one-time prekey was handed out twice");
    issued[kind].add(encode(prekey.key));
  }
  return bundle;
}

async function talk(from, to, bundle) {
  await signal.processPreKeyBundle(toPreKeyBundle(bundle), to.address, from.address, from, from);
  for (const [sender, reader] of [
    [from, to],
    [to, from],
    [from, to],
    [to, from],
  ]) {
    assert.equal(await decrypt(reader, sender.address, await encrypt(sender, reader.address, "text")), "text");
  }
}

await step("messages both ways", async () => {
  assert.deepEqual(await counts(), [60, 60]);
  await talk(alice, bob, await fetchFromBob());
});

await step("fetches while the leader is killed, and a retry through the other nodes", async () => {
  const unfinished = await fetchFromBob(alice.device, "unfinished");
  let isKilled = false;
  const killed = ask("kill", await ask("leader of", "bob")).then(() => (isKilled = true));
  while (!isKilled && issued[CURVE].size < 40) await fetchFromBob();
  await killed;
  await fetchFromBob();
  assert.deepEqual(await counts(), [60 - issued[CURVE].size, 60 - issued[KYBER].size]);
  const [bundle] = await alice.device.fetchBundles("bob", { idempotencyKey: "unfinished" });
  assert.deepEqual(bundle, unfinished);
  await talk(alice, bob, bundle);
});

await step("a session that Bob starts", async () => talk(bob, alice, (await bob.device.fetchBundles("alice"))[0]));

await step("rationing keeps the last keys of the pools, and the last resort takes their place", async () => {
  let bundle;
  do bundle = await fetchFromBob();
  while (bundle.preKey);
  assert(bundle.kyberPreKey.lastResort);
  assert.deepEqual([await counts(), issued[CURVE].size, issued[KYBER].size], [[13, 13], 47, 47]);
  await talk(alice, bob, bundle);
});

await step("new keys", async () => {
  await bob.device.rotate();
  assert.deepEqual(await counts(), [60, 60]);
  await talk(alice, bob, await fetchFromBob());
});

let lastId = 5000;
const ecKey = () => signal.PrivateKey.generate().getPublicKey().serialize();
const kyberKey = () => signal.KEMKeyPair.generate().getPublicKey().serialize();
const ec = (key = ecKey(), id = ++lastId) => ({ id, key: encode(key) });
const kyber = (key = kyberKey(), signed = key) => ({
  id: ++lastId,
  key: encode(key),
  signature: encode(bob.identity.privateKey.sign(signed)),
});

// One of two prekeys is invalid: the error names it, and neither is stored.
async function refused(name, kind, prekeys, expected) {
  await step(`refused: ${name}`, async () => {
    const before = await state();
    await assert.rejects(bob.hand.upload(kind, prekeys), expected);
    assert.deepEqual(await state(), before);
  });
}

const key = kyberKey();
await refused("wrong type byte", CURVE, [ec(), ec(ecKey().with(0, 6))], {
  code: "invalid_key",
  pointer: "/pools/0/one_time_prekeys/1/key",
  detail: /type byte 0x06, expected 0x05/,
});
await refused("Kyber key of the wrong length", KYBER, [kyber(), kyber(key.slice(0, -1))], {
  code: "invalid_key",
  pointer: "/pools/0/one_time_prekeys/1/key",
  detail: /1568 bytes, expected 1569/,
});
await refused("signature over the bare key", KYBER, [kyber(), kyber(key, key.slice(1))], {
  code: "invalid_signature",
  pointer: "/pools/0/one_time_prekeys/1/signature",
  detail: /sign the key with its type byte/,
});

await step("skipped: used keys under other ids, and the last resort as a one-time prekey", async () => {
  const used = (kind) => Buffer.from([...issued[kind]][0], "base64url");
  const lastResort = bob.kyberPreKeys
    .get([...bob.lastResorts].at(-1))
    .publicKey()
    .serialize();
  for (const [kind, prekey] of [
    [CURVE, ec(used(CURVE))],
    [KYBER, kyber(used(KYBER))],
    [KYBER, kyber(lastResort)],
  ]) {
    const { added, skipped } = await bob.hand.upload(kind, [prekey]);
    assert.deepEqual([added, skipped], [0, 1]);
  }
});

await step("accepted: the Kyber key with the right length and signature", async () => {
  assert.equal((await bob.hand.upload(KYBER, [kyber(), kyber(key)])).added, 2);
});

await step("the ids 2^32 - 1 and 0, and a new last resort beside the same signed prekey", async () => {
  const make = async (kind, id, lastResort) => {
    const { key, signature = [] } = await makeKey(bob, { kind, id, lastResort });
    return { id, key: encode(key), signature: encode(signature) };
  };
  const ids = [2 ** 32 - 1, 0];
  await bob.hand.upload(CURVE, [await make(CURVE, ids[0]), await make(CURVE, ids[1])], { replace: true });
  await bob.hand.upload(KYBER, [await make(KYBER, ids[0])], { replace: true });
  await bob.hand.upload(KYBER, [], { last_resort: await make(KYBER, ids[1], true) });
  for (const id of ids) {
    const bundle = await fetchFromBob();
    assert.deepEqual([bundle.registrationId, bundle.preKey.id, bundle.kyberPreKey.id], [bob.registrationId, id, id]);
    await talk(alice, bob, bundle);
  }
});
