// The life of a device that uses the package: crashes, rotation, reinstalls, removals and a
// restore.

import assert from "node:assert/strict";
import { existsSync, readFileSync, readdirSync, writeFileSync } from "node:fs";
import { Client } from "@oncekey/prekeys";
import * as signal from "@signalapp/libsignal-client";
import { Stores, connect, decrypt, encrypt, makeKey, toPreKeyBundle } from "./guide.mjs";
import { ask, byHand, call, encode, intercepting, nodes, signing, step, tokenOf } from "./support.mjs";

const [CURVE, KYBER, POOL] = ["x25519", "ml-kem-1024", 4];
const gone = (reason) => ({ name: "DeviceGoneError", reason });

// A new installation. `open` is like a start of the app, or another tab.
async function install(user, { signs } = {}) {
  const stores = new Stores(user);
  stores.logIn = async () => {
    stores.token = await tokenOf(user);
    stores.hand = byHand(stores.token, user);
  };
  stores.open = (options) =>
    connect(stores, () => stores.token, { poolSize: POOL, ...(signs && signing(stores)), ...options });
  await stores.logIn();
  return stores;
}

async function registered(user, options) {
  const stores = await install(user, options);
  await stores.open().register();
  return stores;
}

// Takes all one-time prekeys and the last resort, and checks that the device reads a message to
// each.
async function drain(bob) {
  const bundles = [];
  do {
    const alice = new Stores(crypto.randomUUID());
    const [bundle] = await connect(alice, () => tokenOf(alice.address.name())).fetchBundles(bob.address.name());
    await signal.processPreKeyBundle(toPreKeyBundle(bundle), bob.address, alice.address, alice, alice);
    assert.equal(await decrypt(bob, alice.address, await encrypt(alice, bob.address, "text")), "text");
    bundles.push(bundle);
  } while (bundles.at(-1).preKey || !bundles.at(-1).kyberPreKey.lastResort);
  return bundles;
}

const assertFull = async (bob) => assert.equal((await drain(bob)).length, POOL + 1);
const asBackend = async (method, path) => call(await ask("backend key"), method, path);

// Runs `register`, and stops it for good at its effect number `at`. Returns whether it got so far.
function crashes(bob, at, seen) {
  return new Promise((resolve, reject) => {
    const effect = () => at-- <= 0 && new Promise(() => resolve(true));
    const storage = {
      get: (name) => bob.storage.get(name),
      set: async (name, text) => [await effect(), bob.storage.set(name, text)],
      lock: (_, work) => work(),
    };
    const make = async (key) => {
      await effect();
      assert(!seen.ids.has(`${key.kind} ${key.id}`), "an id names two private keys");
      seen.ids.add(`${key.kind} ${key.id}`);
      return makeKey(bob, key);
    };
    const around = async ({ method, body }, send) => {
      if (method === "GET") return send();
      seen.writes.add(body);
      // A request that hangs would be hedged. A refusal ends the call, which then stops at its next
      // save.
      const refusal = Response.json({ status: 400, code: "crashed" }, { status: 400 });
      if (effect()) return refusal;
      const response = await send();
      return effect() ? refusal : response;
    };
    intercepting(around, () => bob.open({ storage, makeKey: make }).register()).then(() => resolve(false), reject);
  });
}

await step("a crash at any point loses nothing, and no key is sent again", async () => {
  for (let at = 0; ; at++) {
    const [bob, seen] = [await install(`crash-${at}`), { ids: new Set(), writes: new Set() }];
    if (!(await crashes(bob, at, seen))) {
      assert(at > 12);
      return `${at} points`;
    }
    await crashes(bob, Infinity, seen);
    const pools = [...seen.writes].flatMap((body) => JSON.parse(body).pools);
    const sent = pools.flatMap((pool) => pool.one_time_prekeys).map(({ key }) => key);
    assert.equal(new Set(sent).size, sent.length);
    await bob.open({ deleteAfterMs: 0 }).maintain();
    assert.equal(bob.preKeys.size, POOL);
    await assertFull(bob);
  }
});

await step("a registration that any version has begun is finished by this one", async () => {
  const { FIXTURES, VERSION, KEEP_FIXTURES } = process.env;
  const file = (version) => `${FIXTURES}/${version}/libsignal.json`;
  if (KEEP_FIXTURES && !existsSync(file(VERSION))) {
    const bob = await install(`saved-${VERSION}`);
    const dropUploads = ({ body }, send) => (body ? Response.error() : send());
    await assert.rejects(intercepting(dropUploads, () => bob.open({ timeoutMs: 1000 }).register()));
    writeFileSync(file(VERSION), JSON.stringify([...bob.storage]));
  }
  for (const version of readdirSync(FIXTURES).filter((name) => /^\d/.test(name))) {
    const bob = await install(`saved-${version}`);
    const storage = new Map(JSON.parse(readFileSync(file(version), "utf8")));
    const abandoned = [];
    await bob.open({ storage, deleteAfterMs: 0, deleteKey: (key) => abandoned.push(key) }).register();
    assert.equal(abandoned.length, 2 * POOL + 2);
    await assertFull(bob);
  }
});

await step("calls that overlap take turns", async () => {
  const bob = await install("overlap");
  await Promise.all([1, 2, 3].map(() => bob.open().register()));
  assert.deepEqual([bob.preKeys.size, bob.signedPreKeys.size], [POOL, 1]);
  await assertFull(bob);
});

await step("the default pools take one upload, and larger ones several", async () => {
  for (const [poolSize, expected] of [
    [100, 1],
    [200, 2],
  ]) {
    const bob = await install(`pool-${poolSize}`);
    const uploads = new Set();
    const record = ({ body }, send) => (body && uploads.add(body), send());
    await intercepting(record, () => bob.open({ poolSize }).register());
    assert.deepEqual([uploads.size, (await bob.hand.pool(KYBER)).count], [expected, poolSize]);
  }
});

await step("uploads shrink until they pass a proxy", async () => {
  const bob = await install("proxied");
  const proxy = ({ body }, send) =>
    body?.length > 30_000 ? new Response("", { status: 413, headers: { "retry-after": 600 } }) : send();
  const register = () => intercepting(proxy, () => bob.open({ poolSize: 16 }).register());
  for (const _ of [1, 2]) await assert.rejects(register(), { name: "UnavailableError" });
  await register();
  assert.equal((await bob.hand.pool(KYBER)).count, 16);
});

await step("a full disk does not stop a rotation", async () => {
  const bob = await registered("full");
  const [before] = await drain(bob);
  const hasOneTimeKeys = (body) => body && JSON.parse(body).pools[0].one_time_prekeys.length > 0;
  const full = ({ body }, send) =>
    hasOneTimeKeys(body) ? Response.json({ status: 507, code: "insufficient_storage" }, { status: 507 }) : send();
  await assert.rejects(
    intercepting(full, () => bob.open().rotate()),
    { name: "UnavailableError" },
  );
  assert.notEqual((await drain(bob))[0].signedPreKey.id, before.signedPreKey.id);
});

await step("keys rotate when they are due, and only keys that are no longer handed out are deleted", async () => {
  const bob = await registered("rotation");
  const [unused] = await bob.open().fetchBundles("rotation");
  const held = () => [bob.signedPreKeys, bob.preKeys, bob.kyberPreKeys].map(({ size }) => size);
  await bob.open().maintain();
  assert.deepEqual(held(), [1, POOL, POOL + 1]);
  await bob.open({ rotateAfterMs: 1 }).maintain();
  assert.deepEqual(held(), [2, POOL + 1, POOL + 3]);
  await bob.open({ deleteAfterMs: 0 }).maintain();
  assert.deepEqual(held(), [1, POOL, POOL + 1]);
  assert(!bob.signedPreKeys.has(unused.signedPreKey.id) && !bob.preKeys.has(unused.preKey.id));
  await assertFull(bob);
});

await step("a clock that is corrected deletes no key early", async () => {
  const [bob, now] = [await registered("clock"), Date.now];
  const [{ preKey }] = await bob.open().fetchBundles("clock");
  Date.now = () => now() - 100 * 86_400_000;
  await bob
    .open()
    .maintain()
    .finally(() => (Date.now = now));
  await bob.open().maintain();
  assert(bob.preKeys.has(preKey.id));
});

await step("keys that a thief has added are replaced", async () => {
  const bob = await registered("robbed");
  await bob.hand.upload(CURVE, [{ id: 1, key: encode(signal.PrivateKey.generate().getPublicKey().serialize()) }]);
  await bob.open().maintain();
  await assertFull(bob);
});

await step("a device whose storage was restored replaces the keys that it has lost", async () => {
  const bob = await registered("forgetful");
  const backup = { storage: new Map(bob.storage), preKeys: new Map(bob.preKeys) };
  await drain(bob);
  await bob.open().maintain();
  await Object.assign(bob, backup).open().maintain();
  await assertFull(bob);
});

await step("a backend makes the four calls for a device with X3DH, which then takes over", async () => {
  const backend = new Client({ nodes: nodes(), backendKey: await ask("backend key") });
  const bob = await install("served");
  const prekey = async (kind, id) => {
    const { key, signature } = await makeKey(bob, { kind, id });
    return { id, key: encode(key), signature: signature && encode(signature) };
  };
  const keys = {
    identity_key: { kind: "curve25519", key: encode(bob.identity.publicKey.serialize()) },
    registration_id: bob.registrationId,
    signed_prekey: await prekey("signed", 7),
    pools: [{ kind: CURVE, one_time_prekeys: [await prekey(CURVE, 1), await prekey(CURVE, 2)] }],
  };
  await assert.rejects(bob.open().maintain(), gone("removed"));
  const time = Date.now();
  assert.equal((await backend.publish("served", 1, keys, { time })).added, 2);
  const { bundles } = await backend.fetchBundles("served", { onBehalfOf: "zoë" });
  const [{ prekey: taken, count }] = bundles[0].one_time_prekeys;
  assert.deepEqual([taken.id, count], [1, 1]);
  const listed = await backend.count("served", 1, { list: ["reusable_keys", "ids"] });
  assert.deepEqual([listed.pools[0].ids, listed.signed_prekey], [[[2, 2]], keys.signed_prekey]);

  await bob.open({ kyber: false, deleteAfterMs: 0 }).maintain();
  const [{ preKey, kyberPreKey }] = await bob.open().fetchBundles("served");
  assert.deepEqual([bob.preKeys.has(preKey.id), bob.preKeys.has(1), kyberPreKey], [true, true, null]);
  await bob.open().maintain();
  await assertFull(bob);

  await backend.remove("served", 1);
  await assert.rejects(backend.publish("served", 1, keys, { time }), { code: "stale_write" });
  await assert.rejects(backend.count("served", 1), ({ problem }) => problem.status === 404);
});

await step("each device that a backend names has its own limit of fetches", async () => {
  const backend = new Client({ nodes: nodes(), backendKey: await ask("backend key") });
  await (await install("wanted")).open({ poolSize: 20 }).register();
  const statusFor = async (onBehalfOfDevice) => {
    const { bundles } = await backend.fetchBundles("wanted", { onBehalfOf: "zoë", onBehalfOfDevice });
    return bundles[0].one_time_prekeys[0].status;
  };
  for (let fetches = 0; fetches < 6; fetches++) assert.equal(await statusFor(1), "issued");
  assert.deepEqual([await statusFor(1), await statusFor(2)], ["withheld", "issued"]);
  assert.equal(await statusFor("Gerät 1"), "issued");
});

await step("a backend's devices have names", async () => {
  const backend = new Client({ nodes: nodes(), backendKey: await ask("backend key") });
  const pools = [{ kind: "x25519", one_time_prekeys: [{ key: "AQ" }] }];
  await backend.publish("named", "a/b", { identity_key: { kind: "opaque", key: "AA" }, pools });

  const fetched = await backend.fetchBundles("named", { devices: ["a/b", "gone"], skipUnknownDevices: true });
  assert.deepEqual([fetched.bundles[0].device_name, fetched.unknown_devices], ["a/b", ["gone"]]);
  await assert.rejects(backend.remove("named", ".."), { code: "malformed_path" });
  await backend.remove("named", "a/b");
  await assert.rejects(backend.count("named", "a/b"), { code: "unknown_device" });
});

await step("a reinstall takes the place of the old installation only when it is told to", async () => {
  const [old, bob] = [await registered("reinstall"), await install("reinstall")];
  await assert.rejects(bob.open().register(), { code: "identity_key_changed" });
  await bob.open().registerAgain();
  await assert.rejects(old.open().register(), gone("replaced"));
  await old.open().remove();
  await assertFull(bob);
});

await step("a removed device stays away, even if it is in the middle of a rotation", async () => {
  const user = "auth0|zoë (1)/*";
  const bob = await registered(user);
  const removeFirst = async ({ body }, send) => (body && (await asBackend("DELETE", bob.hand.path)), send());
  const duringRotation = () =>
    assert.rejects(
      intercepting(removeFirst, () => bob.open().rotate()),
      gone("removed"),
    );
  for (const remove of [() => bob.open().remove(), duringRotation]) {
    await remove();
    await assert.rejects(bob.open().register(), gone("removed"));
    await assert.rejects(bob.open().fetchBundles(user), { name: "RefusedError", code: "unknown_user" });
    await bob.open().remove();
    await bob.open().registerAgain();
    await assertFull(bob);
  }
});

await step("neither a token nor a backend can write for a device that signs", async () => {
  const user = "auth0|zoë (2)/*";
  const bob = await registered(user, { signs: true });
  const isDenied = (error) => [401, 403].includes((error.problem ?? error).status);
  await assert.rejects(bob.hand.upload(CURVE, [], { replace: true }), isDenied);
  await assert.rejects(asBackend("DELETE", bob.hand.path), isDenied);
  await assert.rejects((await install(user, { signs: true })).open().registerAgain(), isDenied);

  // The storage loses a write whose time came from a clock that was ahead.
  const now = Date.now;
  Date.now = () => now() + 4000;
  await bob
    .open({ storage: new Map(bob.storage) })
    .rotate()
    .finally(() => (Date.now = now));
  await bob.open().maintain();
  await assertFull(bob);

  for (const _ of [1, 2]) await bob.open().remove();
  await assert.rejects(bob.open().register(), gone("removed"));
  for (const _ of [1, 2]) await bob.open().registerAgain();
  await assertFull(bob);
  await bob.open().remove();
  await registered(user, { signs: true });
  await assert.rejects(bob.open().register(), gone("replaced"));
});

await step("a device with a wrong date registers, rotates and removes itself", async () => {
  const now = Date.now;
  for (const days of [-400, -2, 2]) {
    const bob = await install(`date-${days}`);
    await asBackend("DELETE", bob.hand.path);
    Date.now = () => now() + days * 86_400_000;
    try {
      await bob.open().register();
      await bob.open().rotate();
    } finally {
      Date.now = now;
    }
    await bob.open().rotate();
    await assertFull(bob);
    await bob.open().remove();
    await assert.rejects(bob.open().maintain(), gone("removed"));
  }
});

const withoutReplies = (work) =>
  assert.rejects(
    intercepting(async ({ method }, send) => {
      const response = await send();
      if (method === "GET") return response;
      throw new Error("the reply is lost");
    }, work),
    { name: "UnavailableError" },
  );

await step("an upload whose reply was lost is recognized", async () => {
  const bob = await registered("unanswered");
  await drain(bob);
  await withoutReplies(() => bob.open({ timeoutMs: 1500 }).maintain());
  await bob.open({ makeKey: assert.fail, deleteAfterMs: 0 }).maintain();
  await assertFull(bob);
});

await step("a registration whose reply was lost does not undo a removal", async () => {
  const bob = await install("late");
  await withoutReplies(() => bob.open({ timeoutMs: 1500 }).register());
  await asBackend("DELETE", bob.hand.path);
  for (const _ of [1, 2]) await assert.rejects(bob.open().register(), gone("removed"));
});

await step("a repeated registration whose first attempt was applied does not undo a removal", async () => {
  const bob = await registered("late-again");
  let isFirst = true;
  const removeAfterFirst = async ({ body }, send) => {
    if (!body || !isFirst) return send();
    isFirst = false;
    await send();
    await asBackend("DELETE", bob.hand.path);
    return Response.error();
  };
  await assert.rejects(
    intercepting(removeAfterFirst, () => bob.open().registerAgain()),
    gone("removed"),
  );
});

await step("an erased user stays away, also when the name has a new owner", async () => {
  const [bob, late] = [await registered("erased"), await install("erased-early")];
  await withoutReplies(() => late.open({ timeoutMs: 1500 }).register());
  for (const user of ["erased", "erased-early"]) await asBackend("DELETE", `/v1/users/${user}`);
  await assert.rejects(bob.open().register(), gone("removed"));
  for (const _ of [1, 2]) await assert.rejects(late.open().register(), gone("removed"));
  const owner = await registered("erased");
  await assert.rejects(bob.open().register(), gone("replaced"));
  await assert.rejects(bob.open().registerAgain(), { code: "user_erased" });
  await assertFull(owner);
});

await step("after a rollback of all disks, devices replace their keys, and report a lost upload", async () => {
  const writer = await registered("writer", { signs: true });
  const reader = await registered("reader");
  await ask("snapshot volumes");
  await drain(writer);
  await reader.open().fetchBundles("reader");
  for (const bob of [writer, reader]) await bob.open().maintain();
  assert.equal(await ask("rollback reports"), "0");

  await ask("roll back volumes");
  for (const bob of [writer, reader]) {
    const old = new Set(bob.preKeys.keys());
    await bob.open().maintain();
    const bundles = await drain(bob);
    assert.equal(bundles.length, POOL + 1);
    assert(!bundles.some(({ preKey }) => old.has(preKey?.id)));
  }
  assert.equal(await ask("rollback reports"), "1");
});

await step("after a restore, devices publish new keys, and no old one comes back", async () => {
  const [quiet, busy] = [await registered("quiet", { signs: true }), await registered("busy")];
  await ask("backup");
  const newer = await registered("newer");
  await drain(busy);
  await withoutReplies(() => busy.open({ timeoutMs: 1500 }).maintain());
  const old = new Set([...quiet.preKeys.keys(), ...busy.preKeys.keys(), ...quiet.signedPreKeys.keys()]);

  process.env.ONCEKEY_ENDPOINTS = await ask("restore");
  for (const bob of [quiet, busy, newer]) await bob.logIn();
  for (const bob of [quiet, busy]) {
    await bob.open().maintain();
    const bundles = await drain(bob);
    assert.equal(bundles.length, POOL + 1);
    assert(!bundles.some(({ preKey, signedPreKey }) => old.has(preKey?.id) || old.has(signedPreKey.id)));
  }
  await assert.rejects(newer.open().register(), gone("restored"));
  await newer.open().registerAgain();
  await assertFull(newer);
});
