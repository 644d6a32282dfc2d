// What the scripts share that ../prekeys_js.rs runs. `guide.mjs`, beside them, is the program of a
// guide.

import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

export const encode = (bytes) => Buffer.from(bytes).toString("base64url");
export const nodes = () => process.env.ONCEKEY_ENDPOINTS.split(",");

const answers = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
let waiting = 0;
process.stdin.unref();

// Asks the test to do something, and returns its answer. Standard input keeps the script alive only
// meanwhile.
export async function ask(...words) {
  console.log(`ask ${JSON.stringify(words.map(String))}`);
  if (waiting++ === 0) process.stdin.ref();
  const { value } = await answers.next();
  if (--waiting === 0) process.stdin.unref();
  return value;
}

export const tokenOf = (user, device = 1) => ask("token", user, device);

// The options of a libsignal device that signs its requests.
export const signing = (stores) => ({
  authentication: "signature",
  sign: (bytes) => stores.identity.privateKey.sign(bytes),
});

export async function step(name, run) {
  console.log(`${name} ...`);
  console.log(`${name}: ${(await run()) ?? "done"}`);
}

export async function until(what, holds) {
  for (const deadline = Date.now() + 40_000; !(await holds()); await sleep(20)) {
    if (Date.now() > deadline) throw new Error(`waited in vain for ${what}`);
  }
}

const realFetch = fetch;

// Runs `work` while `around(request, send)` sees each request of the package, and can lose it or
// its reply.
export async function intercepting(around, work) {
  globalThis.fetch = (url, init) => around({ url, ...init }, () => realFetch(url, init));
  try {
    return await work();
  } finally {
    globalThis.fetch = realFetch;
  }
}

// Sends a request without the package, to look at the cluster or to upload what the package never
// would.
export async function call(token, method, path, body) {
  const headers = {
    authorization: `Bearer ${token}`,
    "content-type": "application/json",
    "idempotency-key": crypto.randomUUID(),
  };
  const time = Date.now();
  if (method === "POST" && path.endsWith("/keys")) body = { time, ...body };
  if (method === "DELETE") path += path.includes("/devices/") ? `?time=${time}` : `?erasure_time=${time}`;

  let reply;
  await until(`an answer to ${method} ${path}`, async () => {
    for (const node of nodes()) {
      const response = await realFetch(node + path, { method, headers, body: JSON.stringify(body) }).catch(() => {});
      reply = await response?.json().catch(() => ({}));
      if (response?.status < 500 && response.status !== 429) return true;
    }
  });
  if (reply.code) throw Object.assign(new Error(reply.detail), reply);
  return reply;
}

// The requests of a device that uses tokens, sent without the package.
export function byHand(token, user, device = 1) {
  const path = `/v1/users/${encodeURIComponent(user)}/devices/${device}`;
  return {
    path,
    async pool(kind) {
      const { pools } = await call(token, "GET", `${path}/keys`);
      return pools.find((pool) => pool.kind === kind);
    },
    upload: (kind, one_time_prekeys, more) =>
      call(token, "POST", `${path}/keys`, { pools: [{ kind, one_time_prekeys, ...more }] }),
  };
}
