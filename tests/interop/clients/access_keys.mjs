// Access keys with the package: a session that begins without a name, a replacement, and a restore.

import assert from "node:assert/strict";
import * as signal from "@signalapp/libsignal-client";
import { Stores, connect, decrypt, encrypt, anonymousFetch, toPreKeyBundle } from "./guide.mjs";
import { ask, intercepting, signing, step, tokenOf } from "./support.mjs";

const INVALID = { name: "RefusedError", code: "access_key_invalid" };

// A registered device. `open` is like a start of the app.
async function install(user, { device = 1, signs } = {}) {
  const stores = new Stores(user, device);
  stores.open = () => connect(stores, () => tokenOf(user, device), { poolSize: 24, ...(signs && signing(stores)) });
  await stores.open().register();
  return stores;
}

// Alice's app fails if the package asks for her token.
const alice = new Stores("alice");
const anonymous = (options) => connect(alice, () => assert.fail("the token is used"), { anonymousFetch, ...options });
const reads = (user, accessKey) => anonymous().client.readUser(user, { accessKey });

await step("a session begins anonymously", async () => {
  const user = "zoë (1)";
  const bob = await install(user, { signs: true });
  const accessKey = await bob.open().rotateAccessKey();
  await intercepting(
    () => assert.fail("a shared connection is used"),
    async () => {
      assert.equal((await reads(user, accessKey)).devices.length, 1);
      const [bundle] = await anonymous({ timeoutMs: 10_000 }).fetchBundles(user, { accessKey });
      assert(bundle.preKey && !bundle.kyberPreKey.lastResort);
      await signal.processPreKeyBundle(toPreKeyBundle(bundle), bob.address, alice.address, alice, alice);
    },
  );
  assert.equal(await decrypt(bob, alice.address, await encrypt(alice, bob.address, "text")), "text");
});

await step("a replaced key is refused, and its retry gets the same prekey with the new one", async () => {
  const bob = await install("replaced");
  const fetches = (accessKey) => anonymous().fetchBundles("replaced", { accessKey, idempotencyKey: "first" });
  const old = await bob.open().rotateAccessKey();
  const first = await fetches(old);
  const current = await bob.open().rotateAccessKey();
  for (const asks of [() => fetches(old), () => reads("replaced", old), () => reads("nobody", current)]) {
    await assert.rejects(asks, INVALID);
  }
  assert.deepEqual(await fetches(current), first);
});

await step("two senders whose apps choose the same idempotency key get different prekeys", async () => {
  const bob = await install("popular");
  const options = { accessKey: await bob.open().rotateAccessKey(), idempotencyKey: "1" };
  const prekeyFor = async (stores) => {
    const [bundle] = await connect(stores, assert.fail, { anonymousFetch }).fetchBundles("popular", options);
    return bundle.preKey.id;
  };
  const carol = new Stores("carol");
  const [first, inAnotherTab] = await Promise.all([prekeyFor(carol), prekeyFor(carol)]);
  assert.equal(inAnotherTab, first);
  assert.notEqual(await prekeyFor(alice), first);
});

await step("no mistake in the options leads to a request with the token", async () => {
  const accessKey = "A".repeat(22);
  for (const asks of [
    () => reads("replaced", undefined),
    () => reads("replaced", ""),
    () => anonymous({ anonymousFetch: undefined }).fetchBundles("replaced", { accessKey }),
    () => anonymous().fetchBundlesOfMany(["replaced"], { accessKey }),
    () => anonymous().client.readUsers(["replaced"], { accessKey }),
  ])
    await assert.rejects(asks, TypeError);
});

await step("after a restore, any device puts the newest key back, and none overwrites a newer one", async () => {
  const pair = async (user) => [await install(user), await install(user, { device: 2 })];
  const [[phone, tablet], [informed, offline]] = [await pair("restored"), await pair("overtaken")];
  const old = await phone.open().rotateAccessKey();
  await tablet.open().maintain();
  await informed.open().rotateAccessKey();
  const [rotating, outdated] = await pair("outdated");
  await ask("backup");
  const rotatedOut = await rotating.open().rotateAccessKey();
  await outdated.open().maintain();
  const successor = await rotating.open().rotateAccessKey();
  const current = await phone.open().rotateAccessKey();
  await tablet.open().maintain();
  await informed.open().rotateAccessKey();
  const lost = await informed.open().rotateAccessKey();

  process.env.ONCEKEY_ENDPOINTS = await ask("restore");
  await reads("restored", old);
  await tablet.open().maintain();
  await reads("restored", current);
  await assert.rejects(reads("restored", old), INVALID);

  const newest = await offline.open().rotateAccessKey();
  await informed.open().maintain();
  await reads("overtaken", newest);
  await assert.rejects(reads("overtaken", lost), INVALID);

  // A device that has missed a rotation puts back the key that it knows, and is corrected for good.
  await outdated.open().maintain();
  await reads("outdated", rotatedOut);
  for (const device of [rotating, outdated]) {
    await device.open().maintain();
    await reads("outdated", successor);
  }
});
