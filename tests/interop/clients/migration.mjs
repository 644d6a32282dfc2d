// Runs the example of docs/build/migration.md: two instances of the backend, apps that talk and
// sign up all the time, and an operator whose moves are killed. A proxy in front of each node holds
// chosen requests, so that a kill hits an exact point without a hook in the backend.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { randomInt } from "node:crypto";
import { once } from "node:events";
import { copyFileSync, readFileSync } from "node:fs";
import http from "node:http";
import { buffer, text } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { ask, nodes, step, until } from "./support.mjs";

const POOL = 6;
const { example, guide, postgres, backendKey } = JSON.parse(await ask("setting"));
Object.assign(process.env, Object.fromEntries(postgres));
copyFileSync(`${example}/app.mjs`, "app.mjs"); // Here it finds libsignal.
const { App } = await import("./app.mjs");

// The network between the backend and Oncekey.

let trap;
let staleFetchOf; // The next fetch of this user takes prekeys, but is answered as if the quorum was lost meanwhile.

// Holds the next publish for `app` whose body `matches`. Resolves to a function that delivers it
// and drops the reply, which must have the given status.
function holdPublish(app, matches = () => true) {
  return new Promise((resolve) => (trap = { path: keysPath(app), matches, resolve }));
}

const keysPath = ({ user, device }) => `/v1/users/${encodeURIComponent(user)}/devices/${device}/keys`;
const hasPrekeys = ({ pools }) => pools.some((pool) => pool.one_time_prekeys);

async function forward(node, { url, method, headers }, body) {
  const request = http.request(node + url, { method, headers }).on("error", () => {});
  const [reply] = await once(request.end(body), "response");
  return { status: reply.statusCode, body: await buffer(reply) };
}

// Sends a request to the nodes until one gives a final answer, and returns its status.
async function deliver(request, body) {
  let reply;
  await until("an answer from Oncekey", async () => {
    reply = await forward(pick(nodes()), request, body).catch(() => {});
    return reply?.status < 500;
  });
  return reply.status;
}

async function startProxy(node) {
  async function relay(request, response) {
    const body = await buffer(request);
    if (request.method === "POST" && request.url === trap?.path && trap.matches(JSON.parse(body))) {
      trap.resolve(async (status = 200) => {
        assert.equal(await deliver(request, body), status);
        response.destroy();
      });
      trap = undefined;
      return;
    }
    const reply = await forward(node, request, body);
    if (request.url === `/v1/users/${staleFetchOf}/bundles`) {
      reply.body = JSON.stringify({ ...JSON.parse(reply.body), bundles: [], as_of: 0 });
      staleFetchOf = undefined;
    }
    response.writeHead(reply.status).end(reply.body);
  }

  const proxy = http.createServer((request, response) => relay(request, response).catch(() => response.destroy()));
  await once(proxy.listen(0, "127.0.0.1"), "listening");
  return `http://127.0.0.1:${proxy.address().port}`;
}

async function oncekeyHas(app) {
  const headers = { authorization: `Bearer ${backendKey}` };
  const status = await deliver({ url: keysPath(app), method: "GET", headers });
  assert([200, 404].includes(status), `Oncekey answered ${status}`);
  return status === 200;
}

// The operator.

const proxies = await Promise.all(nodes().map(startProxy));
const env = { ...process.env, ONCEKEY_ENDPOINTS: proxies.join(","), ONCEKEY_BACKEND_KEY: backendKey };
const blocks = [...readFileSync(guide, "utf8").matchAll(/```sh\n(.*?)\n```/gs)];
const commandsNotRun = new Set(blocks.flatMap(([, block]) => block.split("\n")));

// Starts a command, which ends with this script at the latest.
function start(command) {
  commandsNotRun.delete(command);
  const words = command.replace(":8080", ":0").split(" ");
  const child = spawn("setpriv", ["--pdeathsig=KILL", ...words], { cwd: example, env });
  return Object.assign(child, { errors: text(child.stderr), exited: once(child, "exit") });
}

async function finish(child, expectedCode = 0) {
  const output = (await text(child.stdout)) + (await child.errors);
  const [code] = await child.exited;
  assert.equal(code, expectedCode, output);
  return output.trim();
}

const run = (command, expectedCode) => finish(start(command), expectedCode);

async function kill(child) {
  child.kill("SIGKILL");
  const [, signal] = await child.exited;
  assert.equal(signal, "SIGKILL", `the process ended before it was killed: ${await child.errors}`);
}

const instances = [];
const backends = [];

async function startInstance(index) {
  instances[index] = start("./backend serve 127.0.0.1:8080");
  const [line] = await once(instances[index].stdout, "data");
  backends[index] = `${line}`.match(/http\S+/)[0];
}

async function killAndRestartInstances() {
  for (const [index, instance] of instances.entries()) {
    await kill(instance);
    await startInstance(index);
  }
}

async function sql(query) {
  const { stdout } = await promisify(execFile)("psql", ["-XqAtc", query]);
  return stdout.trim();
}

const countRows = async (rows) => Number(await sql(`SELECT count(*) FROM ${rows}`));

// Kills `command` while it waits for the rows of `app` in `table`.
async function killAtRows(command, table, app) {
  const locker = start("psql -XqAt");
  locker.stdin.write(`BEGIN; SELECT pg_backend_pid() FROM ${table} WHERE user_id = '${app.user}' FOR UPDATE;\n`);
  const [lines] = await once(locker.stdout, "data");
  const blocked = `pg_stat_activity WHERE ${parseInt(lines)} = ANY (pg_blocking_pids(pid))`;

  const mover = start(command);
  await until("the move to wait for the rows", () => countRows(blocked));
  await kill(mover);
  await kill(locker);
  await until("the rows to be unlocked", async () => (await countRows(blocked)) === 0);
}

// Kills a move and both instances while a publish is in the network. Returns the function that
// delivers it.
async function killAtPublish(app, matches) {
  const held = holdPublish(app, matches);
  const mover = start("./backend move 100");
  const deliverLate = await Promise.race([held, mover.exited]);
  await kill(mover);
  await killAndRestartInstances();
  return deliverLate;
}

// The apps, and what is checked for every bundle and every message.

const installed = new Map();
const handedOut = new Set();
const lastResorts = new Set();
let decrypted = 0;

class ObservedApp extends App {
  uploads = [];
  prekeysHandedOut = 0;

  async request(method, path, body) {
    if (method === "PUT") this.uploads.push(body);
    if (body?.pqLastResortPreKey) lastResorts.add(body.pqLastResortPreKey.key);

    const reply = await super.request(method, path, body);
    for (const bundle of reply?.devices ?? []) checkBundle(decodeURIComponent(path.split("/")[2]), bundle);
    return reply;
  }
}

function checkBundle(user, { deviceId, preKey, pqPreKey }) {
  const owner = installed.get(`${user}.${deviceId}`);
  assert(owner, `a removed device of ${user} is back`);
  for (const { key } of [preKey, pqPreKey].filter((prekey) => prekey && !lastResorts.has(prekey.key))) {
    assert(!handedOut.has(key), `a one-time prekey of ${user} was handed out twice`);
    handedOut.add(key);
    owner.prekeysHandedOut++;
  }
}

const pick = (items) => items[randomInt(items.length)];

async function install(user, options) {
  const app = new ObservedApp({ backends, user, poolSize: POOL, ...options });
  installed.set(`${app.address}`, app);
  await app.signUp();
  return app;
}

async function unlink(app) {
  await app.unlink(app.device);
  installed.delete(`${app.address}`);
}

async function write(sender, recipient) {
  const greeting = `hello ${randomInt(2 ** 32)}`;
  const messages = await sender.write(recipient.user, greeting);
  assert(messages.some(({ to }) => to.deviceId() === recipient.device));
  for (const message of messages) {
    assert.equal(await installed.get(`${message.to}`).read(message), greeting);
    decrypted++;
  }
}

// Writes to `app` until its pools are empty, and returns how many prekeys each of the two had.
async function drain(app) {
  const before = app.prekeysHandedOut;
  await until(`the pools of ${app.user} to be empty`, async () => {
    await write(alice, app);
    const counts = await app.request("GET", "/keys");
    return counts.count + counts.pqCount === 0;
  });
  return (app.prekeysHandedOut - before) / 2;
}

async function expectRefill(app) {
  await app.refill();
  assert.equal(await drain(app), POOL, `${app.user} has not refilled`);
}

const crowd = [];
let isTalking = true;
let outages = 0;
let isOncekeyUp = true;

// No request of an app may fail, except a count while Oncekey is down.
async function talk(sender) {
  for (let round = 0; isTalking; round++) {
    const app = pick(crowd);
    await write(sender, app);
    if (round % 7 === 0) await app.rotate();
    if (round % 20 === 0) crowd.push(await install(`${pick("abcdefgh")}|zoë/${sender.user} ${round}`));

    const outagesBefore = outages;
    await app.refill().catch((error) => {
      const sawOutage = !isOncekeyUp || outages > outagesBefore;
      if (!sawOutage || !error.message.includes("503")) throw error;
    });
    await sleep(80);
  }
}

async function duringOutage(work) {
  isOncekeyUp = false;
  await work();
  isOncekeyUp = true;
  outages++;
}

// The migration. A move takes the users in the order of their names. The crowd leaves the named
// users alone.

await run("psql -v ON_ERROR_STOP=1 -f schema.sql");
await Promise.all([0, 1].map(startInstance));
const alice = await install("auth0|alicé 100%");
const victims = await Promise.all(["bob", "carol", "dave", "erin", "frank"].map((user) => install(user)));
const [bob, carol, dave, erin, frank] = victims;
const grace = await install("grace");
const pioneers = await sql("SELECT 'user' || n FROM generate_series(1, 999) n WHERE bucket('user' || n) = 0 LIMIT 2");
const [fullUser, busyUser] = pioneers.split("\n");
const full = await install(fullUser, { poolSize: 100 });
crowd.push(await install(busyUser), await install(busyUser, { device: 2 }));
const senders = await Promise.all(["sam", "sue"].map((user) => install(user)));
const talking = Promise.all(senders.map(talk));

async function expectRollout(percent) {
  assert.equal(await countRows(`users WHERE in_oncekey <> (bucket(user_id) < ${percent})`), 0);
  assert.equal(await countRows("prekeys JOIN users USING (user_id) WHERE in_oncekey"), 0);
  return `${await countRows("users WHERE in_oncekey")} of ${await countRows("users")} users are in Oncekey`;
}

async function moveAllWithKills() {
  // The move is killed before and after Oncekey gets step 1, within step 2, and before and after
  // Oncekey gets step 3.
  const lateRegistration = await killAtPublish(bob);
  await write(alice, bob);
  await killAtPublish(carol).then((deliverNow) => deliverNow());
  await write(alice, carol);
  await killAtRows("./backend move 100", "prekeys", dave);
  await write(alice, dave);
  const latePrekeys = await killAtPublish(erin, hasPrekeys);
  await write(alice, erin);
  await killAtPublish(frank, hasPrekeys).then((deliverNow) => deliverNow());
  await write(alice, frank);

  // Bob's late registration asks to replace his pools, and must spare the keys that came after it.
  await lateRegistration();
  await latePrekeys();
  const left = await Promise.all(victims.map(drain));
  assert.deepEqual(left, [POOL - 1, POOL - 1, POOL - 1, POOL, POOL - 1]);

  // The leader dies during a publish. The reply is lost too, so the move retries.
  const held = holdPublish(grace, hasPrekeys);
  const moving = run("./backend move 100");
  const deliverNow = await held;
  await duringOutage(async () => {
    await ask("kill the leader of", grace.user);
    await deliverNow();
    await moving;
    await ask("start all nodes");
  });
  staleFetchOf = grace.user;
  assert.equal(await drain(grace), POOL);

  // Apps repeat uploads whose prekeys the table has handed out.
  for (const app of [...victims, grace]) {
    await app.request("PUT", "/keys", app.uploads.at(-1));
    assert.equal(await drain(app), 0);
    await app.refill();
  }
  return expectRollout(100);
}

await step("one percent moves", async () => {
  await write(alice, full);
  await run("./backend move 1");
  assert.deepEqual(await full.request("GET", "/keys"), { count: 99, pqCount: 99 });
  await write(alice, full);
  assert(await oncekeyHas(full));
  assert(!(await oncekeyHas(bob)));
  return expectRollout(1);
});

await step("all move, with five kills of the backend and one of a leader", moveAllWithKills);

await step("Oncekey is down, and all move back, with a kill", async () => {
  const tablet = await install(alice.user, { device: 2 });
  for (const app of victims) await write(alice, app);
  await duringOutage(async () => {
    await ask("kill all nodes");
    const [newcomer] = await Promise.all([install("newcomer"), unlink(tablet), bob.rotate()]);
    await Promise.all([write(alice, newcomer), write(bob, alice), assert.rejects(bob.refill(), /503/)]);

    await killAtRows("./backend move 0", "users", dave);
    assert((await countRows("users WHERE in_oncekey")) > 0);
    await run("./backend move 0");
    await expectRefill(newcomer);

    // A move that cannot reach Oncekey costs no prekey.
    await newcomer.refill();
    assert.match(await run("./backend move 100", 1), /stopped after 0 users/);
    await run("./backend move 0");
    assert.equal(await drain(newcomer), POOL);
    await ask("start all nodes");
  });

  assert(await oncekeyHas(tablet));
  await run("./backend repeat-removals");
  assert(!(await oncekeyHas(tablet)));

  // Apps repeat uploads whose prekeys Oncekey has handed out. Later they delete the keys that still
  // wait there.
  for (const app of [...victims, grace]) {
    await app.request("PUT", "/keys", app.uploads.at(-1));
    assert.equal(await drain(app), 0);
    app.stores.preKeys.clear();
    app.stores.kyberPreKeys.clear();
    app.stores.signedPreKeys.clear();
    await app.rotate();
    await app.refill();
  }
  return expectRollout(0);
});

await step("all move again, with the same kills", moveAllWithKills);

await step("an upload arrives after a reinstall, and another after a removal", async () => {
  async function installWithLateUpload(device) {
    const held = holdPublish({ user: "heidi", device });
    const installing = install("heidi", { device });
    const deliverLate = await held;
    await killAndRestartInstances();
    return { app: await installing, deliverLate };
  }

  const phone = await installWithLateUpload(1);
  const tablet = await installWithLateUpload(2);
  const newPhone = await install("heidi");
  await unlink(tablet.app);
  for (const { app, deliverLate } of [phone, tablet]) {
    await deliverLate(409);
    await assert.rejects(app.request("PUT", "/keys", app.uploads[0]), /400/);
  }
  assert.equal(await oncekeyHas(tablet.app), false);
  assert((await drain(newPhone)) > 0);
  await expectRefill(newPhone);
});

await step("Oncekey is restored from a backup", async () => {
  const tablet = await install(bob.user, { device: 2 });
  await ask("back up");
  await unlink(tablet);
  assert(!(await oncekeyHas(tablet)));
  const apps = [bob, await install(carol.user), await install("ivan")];
  for (const app of apps) await write(alice, app);

  await duringOutage(() => ask("restore"));
  for (const app of apps) {
    await app.request("PUT", "/keys", app.uploads.at(-1));
    assert.equal(await drain(app), 0);
    await expectRefill(app);
  }
  assert(await oncekeyHas(tablet));
  await run("./backend repeat-removals");
  assert(!(await oncekeyHas(tablet)));
});

await step("a user with a damaged key stays behind, and a move back overtakes a move", async () => {
  await run("./backend move 0");
  await dave.refill();
  const held = holdPublish(dave);
  const overtaken = run("./backend move 100");
  const deliverNow = await held;
  await run("./backend move 0");
  await deliverNow();
  await overtaken;
  await expectRollout(0);

  await sql(`UPDATE devices SET signed_prekey['signature'] = last_resort['signature'] WHERE user_id = 'dave'`);
  assert.match(await run("./backend move 100", 1), /"dave": the user stays .* invalid_signature \/signed_prekey/);
  assert.equal(await countRows("users WHERE NOT in_oncekey"), 1);
  await dave.rotate();
  await run("./backend move 100");
  assert.equal(await drain(dave), POOL);
  return expectRollout(100);
});

isTalking = false;
await talking;
assert.deepEqual([...commandsNotRun], [], "the test must run every command of the guide");
console.log(`All ${decrypted} first messages were decrypted. None of ${handedOut.size} one-time prekeys came twice.`);
await Promise.all(instances.map(kill));
process.exit();
