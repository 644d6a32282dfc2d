// How the package talks to three nodes with the usual limits: events, many users, tokens, limits
// and failing nodes.

import assert from "node:assert/strict";
import { Stores, connect } from "./guide.mjs";
import { ask, byHand, call, encode, intercepting, nodes, signing, step, tokenOf, until } from "./support.mjs";

async function open(user, options) {
  const [stores, token] = [new Stores(user), await tokenOf(user)];
  const device = connect(stores, () => token, { ...(options?.signs && signing(stores)), ...options });
  return Object.assign(stores, { token, device, hand: byHand(token, user) });
}

async function withEventsOfALaterVersion({ url }, send) {
  const response = await send();
  if (url.pathname !== "/v1/events" || !response.ok) return response;
  return new Response(
    response.body.pipeThrough(
      new TransformStream({
        start: (events) => events.enqueue(Buffer.from('event: later\ndata: {"later":1}\n\n')),
        transform: (bytes, events) =>
          events.enqueue(Buffer.from(`${Buffer.from(bytes)}`.replaceAll("{", '{"later":[],'))),
      }),
    ),
    response,
  );
}

const alice = await open("alice");

await step("a watch refills the pools before senders get no one-time prekey", async () => {
  const [bob, running] = [await open("bob", { poolSize: 44 }), new AbortController()];
  await bob.device.register();
  const watches = [1, 2].map(() => bob.device.watch({ signal: running.signal, onError: assert.ifError }));
  for (let sender = 0; sender < 70; sender++) {
    const [{ preKey, kyberPreKey }] = await (await open(`sender-${sender}`)).device.fetchBundles("bob");
    assert(preKey && !kyberPreKey.lastResort, `sender ${sender} has no one-time prekey`);
    for (const kind of ["x25519", "ml-kem-1024"]) {
      await until("a refill", () => bob.hand.pool(kind).then((pool) => pool.count > pool.low_watermark));
    }
  }
  running.abort();
  await Promise.all(watches);
});

await step("a watch that signs rotates when it is asked to, and ends when its device is removed", async () => {
  const carol = await open("carol", { signs: true, poolSize: 30 });
  await carol.device.register();
  let ended;
  await intercepting(withEventsOfALaterVersion, () => {
    ended = assert.rejects(carol.device.watch({ onError() {} }), { name: "DeviceGoneError", reason: "removed" });
    return until("a rotation", () => carol.signedPreKeys.size > 1);
  });
  await call(await ask("erase token"), "DELETE", carol.hand.path);
  await ended;
});

await step("more users than one request can have", async () => {
  const users = [...Array.from({ length: 70 }, (_, at) => `nobody-${at}`), "bob", "bob"];
  const read = await alice.device.client.readUsers(users);
  assert.deepEqual(
    [...read.values()].map(({ devices, code }) => code ?? devices.length),
    [...Array(70).fill("unknown_user"), 1],
  );
  const fetched = await alice.device.fetchBundlesOfMany(users);
  assert.equal(fetched.get("nobody-69").code, "unknown_user");
  assert.deepEqual(encode(fetched.get("bob")[0].identityKey), read.get("bob").devices[0].identity_key.key);
});

await step("hostile names do not fail the other users of a request", async () => {
  const sender = await open("sender-to-hostile-names");
  const escaped = Array.from({ length: 50 }, (_, at) => "\u0001".repeat(250) + at);
  for (const names of [escaped, ["x".repeat(256)], ["\ud800"]]) {
    const fetched = await sender.device.fetchBundlesOfMany([...names, "bob"]);
    assert.equal(fetched.get(names[0]).name, "RefusedError");
    assert.equal(fetched.get("bob").length, 1);
  }
});

await step("a refused token is refreshed, and no error shows a token", async () => {
  const asked = [];
  const fetchWith = (fresh) =>
    connect(alice, ({ refresh }) => (asked.push(refresh), refresh ? fresh : "old")).fetchBundles("bob");
  await fetchWith(alice.token);
  await assert.rejects(fetchWith("bad"), { name: "RefusedError", code: "token_invalid" });
  assert.deepEqual(asked, [false, true, false, true, true]);
  await assert.rejects(fetchWith("secret\ntoken"), (error) => !error.message.includes("secret"));
});

await step("a lost reply takes no second key", async () => {
  const [dave, keys] = [await open("dave", { poolSize: 30 }), []];
  await dave.device.register();
  await intercepting(
    async ({ headers }, send) => {
      const response = await send();
      if (keys.push(headers.get("idempotency-key")) < 3) throw new Error("the reply is lost");
      return response;
    },
    () => alice.device.fetchBundles("dave"),
  );
  assert.deepEqual([keys.length >= 3, new Set(keys).size, (await dave.hand.pool("x25519")).count], [true, 1, 29]);
});

await step("users whose part of a request has failed get the same keys when they are asked for alone", async () => {
  const users = ["erin", "eric"];
  for (const user of users) await (await open(user, { poolSize: 30 })).device.register();
  let taken;
  const fetched = await intercepting(
    async (_, send) => {
      if (taken) return send();
      taken = (await (await send()).json()).results;
      return Response.json({
        results: users.map((user) => ({ user, problem: { status: 504, code: "timeout", detail: "" } })),
      });
    },
    () => alice.device.fetchBundlesOfMany(users),
  );
  assert.deepEqual(
    users.map((user) => fetched.get(user)[0].preKey.id),
    taken.map(({ fetched }) => fetched.bundles[0].one_time_prekeys.find(({ kind }) => kind === "x25519").prekey.id),
  );
});

await step("a rate limit is waited for", async () => {
  const eager = await open("eager", { nodes: nodes().slice(0, 1) });
  const users = Array.from({ length: 64 }, (_, at) => `nobody-${at}`);
  let [allowedAt, isEarly] = [0, false];
  await intercepting(
    async (_, send) => {
      isEarly ||= performance.now() < allowedAt;
      const response = await send();
      // A timer of Node.js can fire a little early.
      if (response.status === 429) allowedAt = performance.now() + 1000 * response.headers.get("retry-after") - 20;
      return response;
    },
    () => until("a rate limit", async () => (await eager.device.client.readUsers(users)) && allowedAt > 0),
  );
  assert(!isEarly, "the package has not waited");
});

await step("a node that hangs is passed over", async () => {
  const leader = await ask("leader of", "bob");
  const follower = nodes().find((node) => node !== leader);
  const frank = await open("frank", { nodes: [follower, leader] });
  await ask("pause", follower);
  assert((await frank.device.fetchBundles("bob"))[0].preKey);
  await ask("resume", follower);
});

await step("without a quorum, a fetch that allows it gets the last resort and a write stays unknown", async () => {
  const gina = await open("gina", { poolSize: 30 });
  await gina.device.register();
  const leader = await ask("leader of", "gina");
  for (const node of nodes().filter((node) => node !== leader)) await ask("kill", node);
  const rotation = connect(gina, () => gina.token, { timeoutMs: 1000 }).rotate();
  await assert.rejects(rotation, { name: "UnavailableError" });
  const [{ preKey, kyberPreKey }] = await alice.device.fetchBundles("gina", { allowStale: true });
  assert.deepEqual([preKey, kyberPreKey.lastResort], [null, true]);
});
