// The retries of the package with its default settings, against scripted nodes and on a simulated
// clock.

import assert from "node:assert/strict";
import { Client } from "@oncekey/prekeys";
import { step } from "./support.mjs";

const UNAVAILABLE = { name: "UnavailableError" };
const UPLOAD = { pools: ["x".repeat(230_000)] };

let now = 0;
let asleepMs = 0;
const timers = new Set();
performance.now = () => now;
Date.now = () => now + asleepMs;
globalThis.clearTimeout = (timer) => timers.delete(timer);
globalThis.setTimeout = (run, ms) => {
  const timer = { run, at: now + ms };
  timers.add(timer);
  return timer;
};
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
// Time passes only when nothing else is left to do.
process.on("beforeExit", () => {
  const [next] = [...timers].sort((a, b) => a.at - b.at);
  if (!timers.delete(next)) return;
  now = next.at;
  setImmediate(next.run);
});

const answers = (fields, headers) => () => Response.json({ bundles: [], added: 0, ...fields }, { headers });
const fails =
  (status, code, pause = 1) =>
  () =>
    Response.json({ status, code }, { status, headers: { "retry-after": pause } });
const page = (status, headers) => () => new Response("<html>", { status, headers });
const after = (ms, node) => () => sleep(ms).then(node);
const inTurn =
  (...replies) =>
  () =>
    (replies.length > 1 ? replies.shift() : replies[0])();
const healthy = answers();
const stale = answers({ as_of: 1 });
const silent = () => new Promise(() => {});
const dead = () => Promise.reject(new TypeError("fetch failed"));
const trickles =
  (bytesPerSecond, seconds) =>
  ({ signal }) => {
    async function* body() {
      for (let second = 0; second < seconds && !signal.aborted; second++) {
        yield Buffer.alloc(bytesPerSecond, " ");
        await sleep(1000);
      }
      yield Buffer.from('{"bundles":[]}');
    }
    return new Response(body());
  };

let requests;
function clientOf(nodes, options = { token: () => "token" }) {
  requests = [];
  globalThis.fetch = async (url, request) => {
    requests.push({ node: url.port - 1, url, ...request });
    return nodes[url.port - 1](request);
  };
  return new Client({ nodes: nodes.map((_, index) => `http://node:${index + 1}`), ...options });
}
const asked = () => requests.splice(0).map(({ node }) => node);

async function within(ms, call) {
  const start = now;
  return call.finally(() => assert(now - start <= ms, `the call took ${now - start} ms`));
}

await step("every failure leads to the next node, with which calls stay for a minute", async () => {
  const stalled = () => new Response(new ReadableStream());
  const proxies = [page(200), page(403), page(502), () => Response.json({})];
  for (const faulty of [
    silent,
    dead,
    stale,
    stalled,
    trickles(1, 999),
    trickles(9e6, 999),
    fails(503, "no_quorum"),
    ...proxies,
  ]) {
    const client = clientOf([faulty, healthy]);
    assert.equal((await within(1600, client.fetchBundles("bob"))).as_of, undefined);
    assert.deepEqual([...requests[0].headers], [...requests[1].headers]);
    await client.fetchBundles("bob");
    await sleep(61_000);
    await client.fetchBundles("bob");
    assert.deepEqual(asked(), [0, 1, 1, 0, 1]);
  }
});

await step("in a partition, the one node that answers serves within a second", async () => {
  for (const reachable of [0, 2, 4]) {
    const client = clientOf(Array(5).fill(silent).with(reachable, stale));
    await within(7000, client.fetchBundles("bob"));
    await within(1000, client.fetchBundles("bob"));
    assert(requests.every(({ node, signal }) => node === reachable || signal.aborted));
  }
  const users = Array.from({ length: 60 }, (_, index) => `user-${index}`);
  const results = users.map((user) => ({ user, fetched: { bundles: [], as_of: 1 } }));
  await within(1000, clientOf([answers({ results }), silent, silent]).fetchBundlesOfMany(users));
  assert.deepEqual(asked(), [0, 1, 2]);
});

await step("a quorum is found beyond silent nodes, and behind a load balancer", async () => {
  for (const nodes of [[stale, silent, after(600, healthy)], [inTurn(stale, healthy)], [inTurn(silent, healthy)]]) {
    assert.equal((await within(4100, clientOf(nodes).fetchBundles("bob"))).as_of, undefined);
  }
});

await step("slow lookups and slow links work, and an upload is sent at most twice", async () => {
  await within(15_100, clientOf(Array(3).fill(after(15_000, healthy))).fetchBundles("bob"));
  await clientOf(Array(3).fill(trickles(1000, 100))).fetchBundles("bob");
  assert.deepEqual(asked(), [0]);
  await clientOf(Array(3).fill(after(200_000, healthy))).publish("bob", 1, UPLOAD);
  assert.deepEqual(asked(), [0, 1]);
  await within(9000, clientOf([silent, healthy]).publish("bob", 1, UPLOAD));
  await within(3100, clientOf([silent, silent, healthy], { backendKey: "key" }).publish("bob", 1, UPLOAD));
});

await step("a call ends at its deadline, when it is aborted, and after the device has slept", async () => {
  for (const node of [silent, dead, trickles(1, 999)]) {
    await assert.rejects(within(31_000, clientOf([node]).fetchBundles("bob")), UNAVAILABLE);
    assert(requests.length < 20);
  }
  const controller = new AbortController();
  setTimeout(() => controller.abort(), 100);
  await assert.rejects(within(101, clientOf([silent]).count("bob", 1, controller)), { name: "AbortError" });
  setTimeout(() => (asleepMs += 3_600_000), 100);
  await assert.rejects(clientOf([silent, healthy]).publish("bob", 1, {}), UNAVAILABLE);
  assert.deepEqual(asked(), [0]);
});

await step("all calls of a caller obey Retry-After", async () => {
  const dates = { date: new Date(1e12).toUTCString(), "retry-after": new Date(1e12 + 60_000).toUTCString() };
  for (const limited of [fails(429, "too_many_requests", 60), page(503, dates)]) {
    const client = clientOf([inTurn(limited, healthy), limited], { backendKey: "key" });
    const fetchFor = (onBehalfOf) => client.fetchBundles("bob", { onBehalfOf });
    for (let call = 0; call < 30; call++) await assert.rejects(fetchFor("eve"), (error) => error.retryAfterMs > 59_000);
    assert.deepEqual(asked(), [0, 1]);
    await within(0, fetchFor("alice"));
    await sleep(50_000);
    await fetchFor("eve");
  }
});

await step("a refusal or a full disk ends one call at once, and delays no other", async () => {
  for (const refusal of [fails(409, "pool_full"), fails(507, "insufficient_storage", 30)]) {
    const client = clientOf([inTurn(refusal, healthy), healthy]);
    await assert.rejects(client.publish("bob", 1, {}));
    await within(0, client.fetchBundles("bob"));
    assert.deepEqual(asked(), [0, 0]);
  }
});

await step("only a first attempt is repeated with the time from its refusal", async () => {
  const tooEarly = () => Response.json({ status: 409, code: "stale_write", time: 5e12 }, { status: 409 });
  const times = () => requests.map(({ url, body }) => +(url.searchParams.get("time") ?? JSON.parse(body).time));
  const removed = () => new Response(null, { status: 204 });
  for (const [write, done] of [
    [(client, options) => client.publish("bob", 1, {}, options), healthy],
    [(client, options) => client.remove("bob", 1, options), removed],
  ]) {
    await write(clientOf([inTurn(tooEarly, done)]));
    assert.deepEqual(times(), [now + asleepMs, 5e12]);

    const STALE = { code: "stale_write" };
    await assert.rejects(write(clientOf([inTurn(fails(503, "timeout"), tooEarly, done)])), STALE);
    await assert.rejects(write(clientOf([inTurn(tooEarly, done)]), { time: 7 }), STALE);
    assert.deepEqual(times(), [7]);
  }
});

await step("a stale reply is asked for only with allowStale", async () => {
  const client = clientOf([healthy]);
  await client.fetchBundles("bob");
  await client.fetchBundles("bob", { allowStale: true });
  const queries = requests.map(({ url }) => url.search);
  assert.deepEqual(queries, ["", "?allow=stale"]);
});

await step("a token source that is down is an outage, not a refusal", async () => {
  const cached = () => "token";
  const expired = fails(401, "token_expired");
  for (const token of [dead, silent, inTurn(cached, dead)]) {
    await assert.rejects(within(30_001, clientOf([expired], { token }).fetchBundles("bob")), UNAVAILABLE);
  }
  await clientOf([inTurn(expired, expired, healthy)], { token: inTurn(dead, cached) }).fetchBundles("bob");
});

await step("the cluster from before a restore is passed over", async () => {
  const restored = answers({}, { "oncekey-epoch": 1 });
  const client = clientOf([inTurn(dead, healthy), inTurn(restored, restored, after(2000, restored))]);
  await client.fetchBundles("bob");
  await sleep(61_000);
  assert.equal((await client.publish("bob", 1, {})).epoch, 1);
  assert.equal((await client.fetchBundles("bob")).epoch, 1);
});
