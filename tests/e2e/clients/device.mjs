// The life of a device that uses the package: crashes, counters, rotation, reinstalls, removals and a restore.

import assert from "node:assert/strict";
import { existsSync, readFileSync, readdirSync, writeFileSync } from "node:fs";
import * as signal from "@signalapp/libsignal-client";
import { Stores, connect, decrypt, encrypt, makeKey, toPreKeyBundle } from "./guide.mjs";
import { ask, byHand, call, encode, intercepting, step, tokenOf } from "./support.mjs";

const [CURVE, KYBER, POOL, WRAP] = ["x25519", "ml-kem-1024", 4, 2 ** 24];
const gone = (reason) => ({ name: "DeviceGoneError", reason });
const mismatch = (code) => ({ name: "StateError", code });
const signing = (stores) => ({ authentication: "signature", sign: (bytes) => stores.identity.privateKey.sign(bytes) });

// A new installation. `open` is like a start of the app, or another tab.
async function install(user, { identity, signs } = {}) {
  const stores = new Stores(user);
  stores.identity = identity ?? stores.identity;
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

// Takes all one-time prekeys and the last resort, and checks that the device reads a message to each.
async function drain(bob) {
  const [bundles, sender] = [[], connect(new Stores("alice"), () => bob.token)];
  do {
    const [[bundle], alice] = [await sender.fetchBundles(bob.address.name()), new Stores(crypto.randomUUID())];
    await signal.processPreKeyBundle(toPreKeyBundle(bundle), bob.address, alice.address, alice, alice);
    assert.equal(await decrypt(bob, alice.address, await encrypt(alice, bob.address, "text")), "text");
    bundles.push(bundle);
  } while (bundles.at(-1).preKey || !bundles.at(-1).kyberPreKey.lastResort);
  return bundles;
}

const assertFull = async (bob) => assert.equal((await drain(bob)).length, POOL + 1);
const operator = async (method, path) => call(await ask("erase token"), method, path);

// Runs `register`, and stops it for good at its effect number `at`. Returns whether it got so far.
function crashes(bob, at, seen) {
  return new Promise((resolve, reject) => {
    const effect = () => at-- === 0 && new Promise(() => resolve(true));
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
      if (![...bob.storage.values()][0].includes(JSON.stringify(body))) reject(new Error("a write was not saved"));
      seen.writes.add(body);
      await effect();
      const response = await send();
      await effect();
      return response;
    };
    intercepting(around, () => bob.open({ storage, makeKey: make }).register()).then(() => resolve(false), reject);
  });
}

await step("a crash at any point loses nothing, and a write is repeated unchanged", async () => {
  for (let at = 0; ; at++) {
    const [bob, seen] = [await install(`crash-${at}`), { ids: new Set(), writes: new Set() }];
    if (!(await crashes(bob, at, seen))) {
      assert(at > 20);
      return `${at} points`;
    }
    await crashes(bob, Infinity, seen);
    assert.deepEqual(
      [...seen.writes].map((body) => JSON.parse(body).seq),
      [1, 2, 3],
    );
    await assertFull(bob);
  }
});

// An expired registration would be replaced instead of finished. libsignal's signature does not cover the dates.
function withCurrentDates(saved) {
  const dates = /(?<="(?:created|expires)\\+":)\d+/g;
  const [created] = saved.match(dates) ?? assert.fail("the saved registration has no dates");
  const age = Math.floor(Date.now() / 1000) - Number(created);
  return saved.replace(dates, (date) => Number(date) + age);
}

await step("a registration that any version has saved is finished by this one", async () => {
  const { FIXTURES, VERSION, KEEP_FIXTURES } = process.env;
  const file = (version) => `${FIXTURES}/${version}/libsignal.json`;
  const identity = signal.PrivateKey.deserialize(new Uint8Array(32).fill(64));
  const device = (version) =>
    install(`saved-${version}`, {
      identity: new signal.IdentityKeyPair(identity.getPublicKey(), identity),
      signs: true,
    });
  if (KEEP_FIXTURES && !existsSync(file(VERSION))) {
    const bob = await device(VERSION);
    const loseWrites = ({ method }, send) => (method === "GET" ? send() : Promise.reject(new TypeError("lost")));
    await assert.rejects(intercepting(loseWrites, () => bob.open().register({ signed: 7 })));
    writeFileSync(file(VERSION), JSON.stringify([...bob.storage]));
  }
  for (const version of readdirSync(FIXTURES).filter((name) => /^\d/.test(name))) {
    const saved = withCurrentDates(readFileSync(file(version), "utf8"));
    const bob = Object.assign(await device(version), { storage: new Map(JSON.parse(saved)) });
    await bob.open().register();
    await bob.open().rotate();
    const [{ signedPreKey }] = await bob.open().fetchBundles(bob.address.name());
    assert.deepEqual([signedPreKey.id, ...bob.signedPreKeys.keys()], [8, 8]);
  }
});

await step("calls that overlap take turns", async () => {
  const bob = await install("overlap");
  await Promise.all([1, 2, 3].map(() => bob.open().register()));
  assert.deepEqual([bob.preKeys.size, bob.signedPreKeys.size], [POOL, 1]);
  await assertFull(bob);
});

await step("each kind has its own counter, which wraps", async () => {
  const bob = await install("wrap");
  await bob.open().register({ [CURVE]: WRAP - 2, [KYBER]: WRAP - 2, signed: WRAP - 1 });
  assert.deepEqual(
    (await drain(bob)).map(({ preKey, kyberPreKey }) => [preKey?.id, kyberPreKey.id]),
    [
      [WRAP - 2, WRAP - 1],
      [WRAP - 1, 1],
      [1, 2],
      [2, 3],
      [undefined, WRAP - 2],
    ],
  );
  await bob.open().rotate();
  const [{ preKey, signedPreKey }] = await drain(bob);
  assert.deepEqual([preKey.id, signedPreKey.id], [3, 1]);
});

await step("keys rotate when they are due, and only keys that are no longer handed out are deleted", async () => {
  const bob = await registered("rotation");
  const [unused] = await bob.open().fetchBundles("rotation");
  const held = () => [bob.signedPreKeys, bob.preKeys, bob.kyberPreKeys].map(({ size }) => size);
  await bob.open().maintain();
  assert.deepEqual(held(), [1, POOL, POOL + 1]);
  await bob.open({ rotateAfterMs: 1 }).maintain();
  assert.deepEqual(held(), [2, POOL, POOL + 2]);
  await bob.open({ deleteAfterMs: 0 }).maintain();
  assert.deepEqual(held(), [1, POOL - 1, POOL]);
  assert(!bob.signedPreKeys.has(unused.signedPreKey.id) && !bob.preKeys.has(unused.preKey.id));
  assert.equal((await drain(bob)).length, POOL);
});

await step("a clock that is corrected deletes no key early", async () => {
  const [bob, now] = [await registered("clock"), Date.now];
  const [{ preKey }] = await bob.open().fetchBundles("clock");
  Date.now = () => now() - 100 * 86_400_000;
  await assert.rejects(bob.open().maintain(), { name: "RefusedError" }).finally(() => (Date.now = now));
  await bob.open().maintain();
  assert(bob.preKeys.has(preKey.id));
});

await step("replies of gateways are not trusted, and a false refusal overwrites no private key", async () => {
  const bob = await install("deceived");
  await bob.open().register({ signed: 100 });
  const first = bob.signedPreKeys.get(100);
  const lies = [
    () => Response.json({ status: 409, code: "prekey_id_used", kind: "signed", highest: 99 }, { status: 409 }),
    () => Response.json({}),
    async (send) => (await send(), Response.json({ status: "error", code: "BAD_GATEWAY" }, { status: 502 })),
  ];
  await intercepting(
    ({ method }, send) => (method === "PUT" && lies.length > 0 ? lies.shift()(send) : send()),
    () => bob.open().rotate(),
  );
  assert.equal(bob.signedPreKeys.get(100), first);
  await bob.open({ deleteAfterMs: 0 }).maintain();
  await assertFull(bob);
});

await step("a thief's keys are replaced, however high the seq", async () => {
  const bob = await registered("robbed");
  const stolen = (id) => [{ id, key: encode(signal.PrivateKey.generate().getPublicKey().serialize()) }];
  await bob.hand.upload(CURVE, stolen(WRAP + 1), { seq: 2 ** 40 });
  await bob.open().maintain();
  await assertFull(bob);
  await bob.hand.upload(CURVE, stolen(2 * WRAP), { seq: 2 ** 60 });
  await assert.rejects(bob.open().maintain(), gone("replaced"));
  await bob.open().registerAgain();
  await assertFull(bob);
});

await step("a device takes over keys that it has not uploaded", async () => {
  const bob = await install("imported");
  const nextIds = { signed: 8, [CURVE]: 5, [KYBER]: 6 };
  await assert.rejects(bob.open().takeOver(nextIds), mismatch("not_imported"));
  await bob.open({ storage: new Map() }).register({ signed: 7, [CURVE]: 1, [KYBER]: 1 });
  await assert.rejects((await install("imported")).open().takeOver(nextIds), mismatch("identity_mismatch"));
  await assert.rejects(bob.open().maintain(), mismatch("not_registered"));
  for (const _ of [1, 2]) await bob.open({ deleteAfterMs: 0 }).takeOver(nextIds);
  const [{ preKey, signedPreKey }] = await drain(bob);
  assert.deepEqual([preKey.id, signedPreKey.id, bob.signedPreKeys.has(7)], [1, 8, true]);
  await bob.open().maintain();
  assert.equal((await drain(bob))[0].preKey.id, 5);
});

await step("a device takes over although an import has overtaken its registration", async () => {
  const bob = await install("overtaken");
  let imported;
  await assert.rejects(
    intercepting(
      async ({ method }, send) => {
        const other = { storage: Object.assign(new Map(), { lock: (_, work) => work() }) };
        if (method === "PUT" && !imported) await (imported = bob.open(other).register({ [CURVE]: 1, [KYBER]: 1 }));
        return send();
      },
      () => bob.open().register(),
    ),
    mismatch("already_registered"),
  );
  await bob.open().takeOver({ signed: 1, [CURVE]: 100, [KYBER]: 100 });
  await assertFull(bob);
  await bob.open().maintain();
  assert.equal((await drain(bob))[0].preKey.id, 100);
});

await step("a reinstall takes the place of the old installation only when it is told to", async () => {
  const [old, bob] = [await registered("reinstall"), await install("reinstall")];
  await assert.rejects(bob.open().register(), mismatch("already_registered"));
  await assert.rejects(bob.open({ storage: old.storage }).maintain(), mismatch("identity_mismatch"));
  await bob.open().registerAgain();
  await assert.rejects(old.open().register(), gone("replaced"));
  await assertFull(bob);
});

for (const signs of [false, true]) {
  await step(`a removed device stays away, ${signs ? "with signatures" : "with tokens"}`, async () => {
    const user = `auth0|zoë (${signs})/*`;
    const bob = await registered(user, { signs });
    await bob.open().rotate();
    await bob.open().registerAgain();
    await assertFull(bob);
    if (signs) {
      await assert.rejects(bob.open({ authentication: "token" }).registerAgain(), TypeError);
      await assert.rejects(bob.hand.status(CURVE), { code: "signature_missing" });
      await assert.rejects(
        (await install(user, { signs })).open().registerAgain(),
        mismatch("authentication_key_lost"),
      );
    }
    for (const remove of [() => bob.open().remove(), () => operator("DELETE", bob.hand.path)]) {
      await remove();
      await bob.open().remove();
      await assert.rejects(bob.open().register(), gone("removed"));
      await assert.rejects(bob.open().fetchBundles(user), { name: "RefusedError", code: "unknown_user" });
      await bob.open().registerAgain();
      await assertFull(bob);
    }
    await operator("DELETE", bob.hand.path);
    await registered(user, { signs });
    await assert.rejects(bob.open().register(), gone("replaced"));
  });
}

const withoutReplies = (work) =>
  assert.rejects(
    intercepting(async ({ method }, send) => {
      const response = await send();
      if (method === "GET") return response;
      throw new Error("the reply is lost");
    }, work),
    { name: "UnavailableError" },
  );

await step("a registration whose reply was lost does not undo a removal", async () => {
  const bob = await install("late");
  await withoutReplies(() => bob.open({ timeoutMs: 1500 }).register());
  await operator("DELETE", bob.hand.path);
  for (const _ of [1, 2]) await assert.rejects(bob.open().register(), gone("removed"));
});

await step("an erased user stays away, also when the name has a new owner", async () => {
  const [bob, late] = [await registered("erased"), await install("erased-early")];
  await withoutReplies(() => late.open({ timeoutMs: 1500 }).register());
  for (const user of ["erased", "erased-early"]) await operator("DELETE", `/v1/users/${user}`);
  await assert.rejects(bob.open().register(), gone("removed"));
  for (const _ of [1, 2]) await assert.rejects(late.open().register(), gone("erased"));
  const owner = await registered("erased");
  await assert.rejects(bob.open().register(), gone("replaced"));
  await assert.rejects(bob.open().registerAgain(), gone("erased"));
  await assertFull(owner);
});

await step("after a rollback of all disks, devices replace their keys and report it", async () => {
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
  assert.equal(await ask("rollback reports"), "2");
});

await step("after a restore, devices publish new keys, and no old one comes back", async () => {
  const [quiet, busy] = [await registered("quiet"), await registered("busy")];
  const unused = await install("same-ids");
  await unused.open().register({ [CURVE]: 1, [KYBER]: 1 });
  await unused.open().remove();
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

  // The cluster no longer knows the keys that had these ids, so it refuses the ids, and names free ones.
  const again = await install("same-ids", { identity: unused.identity });
  await again.open().register({ [CURVE]: 1, [KYBER]: 1 });
  const bundles = await drain(again);
  assert.deepEqual([bundles.length, bundles[0].preKey.id], [POOL + 1, POOL + 1]);
});
