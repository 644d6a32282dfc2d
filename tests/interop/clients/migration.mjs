// Runs the example of docs/backend: two instances of the backend, apps that talk and sign up all the
// time, and an operator who switches to Oncekey and back. In the end the backend runs without PostgreSQL.
// A proxy in front of each node holds chosen requests, so that a kill hits an exact point without a
// hook in the backend.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { randomInt } from "node:crypto";
import { EventEmitter, once } from "node:events";
import { cpSync, readFileSync } from "node:fs";
import http from "node:http";
import { dirname, resolve as absolute } from "node:path";
import { createInterface } from "node:readline";
import { buffer, text } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { ask, nodes, step, until } from "./support.mjs";

const { repository, go, driver, postgres, backendKey } = JSON.parse(await ask("setting"));
Object.assign(process.env, Object.fromEntries(postgres));

// The scripts find libsignal only in this folder.
cpSync(`${repository}/deploy/example-backend`, "example", { recursive: true });
cpSync("example/app.mjs", "app.mjs");
for (const name of ["migration_apps.mjs", "migration_endpoints.mjs"]) {
  cpSync(`${repository}/tests/interop/clients/${name}`, name);
}
const apps = await import("./migration_apps.mjs");
const { backUp, runEndpoints } = await import("./migration_endpoints.mjs");
const { expectCount, link, rotate, signUp, unlink, write, writeWithPrekeys, writeWithoutPrekeys } = apps;

const pick = (items) => items[randomInt(items.length)];
const page = (name) => readFileSync(`${repository}/docs/backend/${name}.md`, "utf8");
assert(page("store").includes(readFileSync("example/oncekey.go", "utf8")), "store.md must show oncekey.go as it is");

// The network between the backend and Oncekey.

let trap;
let aheadMs = 0; // The proxy adds this to the times of the publishes for the user "ahead".
let staleFetchOf; // The next fetch of this user takes prekeys, but is answered as if the quorum was lost meanwhile.

// Holds the next publish for `app` whose body `matches`. Resolves to a function that delivers it
// and drops the reply, which must have the given status.
function holdPublish(app, matches = () => true) {
  return new Promise((resolve) => (trap = { path: keysPath(app), matches, resolve }));
}

const keysPath = ({ aci, device }) => `/v1/users/${encodeURIComponent(aci.user)}/devices/${device}/keys`;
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
    let body = await buffer(request);
    if (request.method === "POST" && request.url === "/v1/users/ahead/devices/1/keys") {
      body = body.toString().replace(/(?<="time":)\d+/, (time) => +time + aheadMs);
    }
    if (request.method === "POST" && request.url === trap?.path && trap.matches(JSON.parse(body))) {
      trap.resolve(async (status = 200) => {
        assert.equal(await deliver(request, body), status);
        response.destroy();
      });
      trap = undefined;
      return;
    }
    const reply = await forward(node, request, body);
    if (request.url === `/v1/users/${staleFetchOf}/bundles?allow=stale`) {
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
const env = {
  ...process.env,
  ONCEKEY_ENDPOINTS: proxies.join(","),
  ONCEKEY_BACKEND_KEY: backendKey,
  PATH: `${dirname(go)}:${process.env.PATH}`,
  CGO_ENABLED: "0",
  GOFLAGS: "-buildvcs=false -v",
  GOPROXY: "off",
};
const blocks = [...page("migration").matchAll(/```sh\n(.*?)\n```/gs)];
const commandsNotRun = new Set(blocks.flatMap(([, block]) => block.split("\n")));

// Starts a command, which ends with this script at the latest.
function start(command) {
  commandsNotRun.delete(command);
  const script = `exec ${command.replace(":8080", ":0")}`;
  const child = spawn("setpriv", ["--pdeathsig=KILL", "sh", "-c", script], { cwd: "example", env });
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
const printed = new EventEmitter(); // The lines with which the backend wakes a device.

async function startInstance(index) {
  instances[index] = start("./backend serve 127.0.0.1:8080");
  const lines = createInterface({ input: instances[index].stdout });
  const [line] = await once(lines, "line");
  apps.backends[index] = line.match(/http\S+/)[0];
  lines.on("line", (wake) => printed.emit(wake));
}

async function restartInstance(index) {
  await kill(instances[index]);
  await startInstance(index);
}

async function restartInstances() {
  for (const index of instances.keys()) await restartInstance(index);
}

async function sql(query) {
  const { stdout } = await promisify(execFile)("psql", ["-XqAtc", query]);
  return stdout.trim();
}

const countRows = async (rows) => Number(await sql(`SELECT count(*) FROM ${rows}`));

// The crowd, which talks until the last steps.

// Notes the periods in which a check of the crowd does not apply.
class Periods {
  #begun = 0;
  #ended = 0;

  async during(work) {
    this.#begun++;
    const result = await work();
    this.#ended++;
    return result;
  }

  // Returns a function that says whether a period has overlapped the time since this call.
  watch() {
    const endedBefore = this.#ended;
    return () => this.#begun > endedBefore;
  }
}

const switches = new Periods();
const outages = new Periods();
const crowd = [];
let rounds = 0;
let isTalking = true;

// Every message must arrive. Other requests may fail only while Oncekey does, and a sender may go
// without one-time prekeys only then, or while their keys move.
async function talk() {
  for (; isTalking; rounds++) {
    const [sawSwitch, sawOutage] = [switches.watch(), outages.watch()];
    const user = pick(crowd);
    try {
      for (const app of apps.appsOf(user)) {
        if (rounds % 7 === 0) await rotate(app);
        await app.sync();
      }
      if (rounds % 25 === 0) crowd.push((await signUp(`${pick("abcdefgh")}|zoë/${rounds}`)).aci.user);
    } catch (error) {
      if (!sawOutage() || error.status !== 503) throw error;
    }

    const bundles = await write(user);
    const lacksPrekeys = bundles.some((bundle) => apps.oneTimePrekeys(bundle).length < 2);
    assert(!lacksPrekeys || sawSwitch() || sawOutage(), `a sender to ${user} has got no one-time prekey`);
    await sleep(100); // This paces the load.
  }
}

// The migration. The crowd leaves the named users alone.

await run(`go mod edit -replace github.com/lib/pq=${driver}`);
// With an empty cache the build is slow, and its progress shows the test that this script is alive.
const build = start("go build");
build.stderr.on("data", (progress) => process.stdout.write(progress));
await finish(build);
await run("psql -v ON_ERROR_STOP=1 -f migration.sql");
await Promise.all([0, 1].map(startInstance));

const alice = await signUp("auth0|alicé 100%");
const named = await Promise.all(["bob", "carol", "dave", "erin", "frank", "grace"].map((user) => signUp(user)));
const [bob, carol, dave, erin, frank, grace] = named;
const busy = await signUp("busy");
await link(busy);
crowd.push(busy.aci.user);
const talking = talk();

const repeatLastRefill = (app) => app.request("PUT", "/v2/keys", app.refills.at(-1));
const countsOf = (app) => app.request("GET", "/v2/keys");
const switchTo = (cluster) => run(`psql -c 'UPDATE rollout SET cluster = ${cluster}'`);

await step("new uploads go to Oncekey, and the table's keys stay where they are", async () => {
  await writeWithPrekeys("bob");
  assert.match(await run("./backend finish", 1), /still go to the table/);
  await switchTo(1);

  // The app repeats an upload that went to the table, which has handed out some of its keys.
  await repeatLastRefill(bob);
  await expectCount(bob, 99);
  await writeWithPrekeys("bob");

  // Now each store has one of its pools.
  await bob.request("PUT", "/v2/keys", { preKeys: bob.aci.newPreKeys() });
  await writeWithPrekeys("bob");
  assert.deepEqual(await countsOf(bob), { count: 99, pqCount: 97 });
  assert.equal(await sql("SELECT DISTINCT kind FROM prekeys WHERE user_id = 'bob'"), "ml-kem-1024");
  assert(await bob.checkKeys());
  assert(!(await oncekeyHas(carol)));
});

await step("a leader dies during an upload, and a fetch loses its reply", async () => {
  const held = holdPublish(grace, hasPrekeys);
  const refilling = grace.sync({ force: true });
  const deliverNow = await held;
  await outages.during(async () => {
    await ask("kill the leader of", "grace");
    await deliverNow();
    await refilling;
    await ask("start all nodes");
  });

  staleFetchOf = "grace";
  await writeWithPrekeys("grace");
  await repeatLastRefill(grace);
  await expectCount(grace, 99);
});

await step("Signal's endpoints work with both stores", async () => {
  await runEndpoints("kim", "pni:kim");
});

await step("Oncekey is down, and the backend goes back to the table", async () => {
  await dave.sync({ force: true });
  await writeWithPrekeys("dave");

  await outages.during(async () => {
    await ask("kill all nodes");
    await Promise.all([
      writeWithoutPrekeys("dave"),
      writeWithPrekeys("carol"),
      assert.rejects(dave.sync(), { status: 503 }),
    ]);
    await switchTo(0);
  });

  // The app repeats an upload that went to Oncekey.
  await repeatLastRefill(dave);
  await writeWithoutPrekeys("dave");
  await dave.sync();
  await writeWithPrekeys("dave");
});

await step("the backend switches to a new cluster", async () => {
  await ask("start a new cluster");
  await switchTo(2);
  await repeatLastRefill(grace);
  await writeWithoutPrekeys("grace");
  await grace.sync();
  await writeWithPrekeys("grace");
});

await step("the copy of the devices is killed, and then meets a damaged key", async () => {
  const tablet = await link(alice, 3);
  const held = holdPublish(tablet);
  const deliverLate = await switches.during(async () => {
    const copying = start("./backend finish");
    await held;
    await kill(copying);
    return held;
  });
  await unlink(alice, tablet);
  await deliverLate(409);

  await sql("UPDATE devices SET signed_prekey['signature'] = last_resort['signature'] WHERE user_id = 'erin'");
  const countsBefore = await countsOf(carol);
  const output = await switches.during(() => run("./backend finish", 1));
  assert.match(output, /"erin": .* invalid_signature \/signed_prekey/);
  assert.equal(await countRows("prekeys WHERE user_id = 'carol'"), 0);
  assert.deepEqual(await countsOf(carol), countsBefore);
  await rotate(erin);
  for (const user of ["carol", "erin"]) await writeWithPrekeys(user);
});

await step("the migration ends, and PostgreSQL stops", async () => {
  await switches.during(() => run("./backend finish"));
  assert.match(await run("psql -c 'UPDATE rollout SET cluster = 0'", 1), /no_way_back_after_finish/);
  for (const user of ["carol", "erin"]) await writeWithPrekeys(user);
  for (const command of ["rm migration*", "go mod tidy", "go build"]) await run(command);

  // During the deployment, an old instance serves a device that only a new one has seen.
  await restartInstance(0);
  const app = await signUp("judy", { backends: [apps.backends[0]] });
  app.backends = [apps.backends[1]];
  await rotate(app);
  await writeWithPrekeys("judy");
  await app.deleteAccount();
  apps.forget("judy");
  await apps.expectUnknown("judy");
  await restartInstance(1);

  await run("psql -c 'DROP TABLE prekeys, devices, seen_prekeys, rollout, users'");
  assert.equal(await countRows("pg_tables WHERE schemaname = 'public'"), 0);
  await ask("stop PostgreSQL");
  await assert.rejects(sql("SELECT"));
  await restartInstances();

  const users = [...apps.installed].flatMap(({ aci, pni }) => [aci.user, pni.user]);
  for (const user of new Set(users)) await write(user);
});

// The end state.

const crowdAtStop = crowd.length;

await step("each row of the table of Signal's endpoints", async () => {
  const table = page("signal").split("## The endpoints")[1].split("\n## ")[0];
  const names = [...table.matchAll(/^\| \*\*(.+?)\*\*/gm)].map(([, name]) => name);
  const rows = await runEndpoints("mia", "pni:mia");
  assert.deepEqual(rows.toSorted(), names.toSorted());
  return `${rows.length} rows`;
});

await step("with the default limits, each of 110 senders to an app gets one-time prekeys", async () => {
  async function writeMany(app, afterEach) {
    for (let senders = 0; senders < 110; senders++) {
      await writeWithPrekeys(app.aci.user);
      await afterEach();
    }
    assert.equal(app.refills.length, 2);
  }

  // An app counts after each first message (MessageDecryptor.kt of Signal-Android). It refills below
  // 10, or below 35 as RefreshPreKeysOperation.swift of an earlier Signal-iOS did.
  const current = await signUp("android");
  const earlier = await signUp("ios", { refillBelow: 35 });

  // This app counts only when the backend wakes it.
  const asleep = await signUp("asleep");
  let isWoken = false;
  printed.on("wake asleep 1", () => (isWoken = true));
  async function syncIfWoken() {
    if (!isWoken) return;
    await asleep.sync();
    isWoken = false;
  }

  await Promise.all([
    writeMany(current, () => current.sync()),
    writeMany(earlier, () => earlier.sync()),
    writeMany(asleep, syncIfWoken),
  ]);
});

await step("a restored phone lacks only one-time prekeys, which the key check does not cover", async () => {
  const restore = backUp(erin);
  await erin.request("PUT", "/v2/keys", { preKeys: erin.aci.newPreKeys() });
  restore();
  await assert.rejects(write("erin"), /pre.?key/i);
  assert(await erin.checkKeys());
  await erin.repair();
  await writeWithPrekeys("erin");
});

await step("a restored phone gives a one-time prekey the id of its last-resort prekey", async () => {
  const restore = backUp(frank);
  await rotate(frank);
  restore();
  const refill = () => frank.request("PUT", "/v2/keys", { pqPreKeys: frank.aci.newPqPreKeys() });
  await assert.rejects(refill(), { status: 503 });
  await refill();
});

await step("a registration arrives after the next one, and another after a removal", async () => {
  async function registerWithLateRequest(app) {
    const held = holdPublish(app);
    const registering = apps.register(app);
    const deliverLate = await held;
    await restartInstances();
    await registering;
    return deliverLate;
  }

  const latePhone = await registerWithLateRequest(apps.newApp("heidi"));
  const phone = await signUp("heidi");
  const tablet = apps.withIdentityOf(phone, { device: 2 });
  const lateTablet = await registerWithLateRequest(tablet);
  await unlink(phone, tablet);
  await latePhone(409);
  await lateTablet(409);
  await writeWithPrekeys("heidi");
});

await step("the clock of another instance is half a minute ahead", async () => {
  aheadMs = 30_000;
  const app = await signUp("ahead");
  await rotate(app);
  aheadMs = 0;

  await rotate(app);
  assert(await app.checkKeys());
  await writeWithPrekeys("ahead");
});

await until("somebody to sign up without PostgreSQL", () => crowd.length > crowdAtStop);
isTalking = false;
await talking;

await step("Oncekey has no quorum", async () => {
  const tablet = await link(carol, 5);
  await ask("kill all nodes but one");
  const fails = (request) => assert.rejects(request, { status: 503 });
  await Promise.all([writeWithoutPrekeys("android"), fails(bob.sync()), fails(carol.unlink(tablet.device))]);

  // The node still has the tablet, whose login has ended.
  const { devices } = await bob.request("GET", `/v2/keys/${carol.aci.user}/*`);
  const ids = devices.map(({ deviceId }) => deviceId);
  assert.deepEqual(ids, [1]);
  await ask("start all nodes");
  await unlink(carol, tablet);
});

await step("Oncekey is restored from a backup, with the backend's devices", async () => {
  const tablet = await link(bob);
  await signUp("judy");
  await ask("back up");
  await unlink(bob, tablet);
  await rotate(carol);
  const newcomers = [await signUp("ivan"), await signUp("judy")];
  const upload = { preKeys: bob.aci.newPreKeys() };
  await bob.request("PUT", "/v2/keys", upload);
  for (const user of ["bob", "carol", "ivan", "judy"]) await write(user);

  await run("./backend devices > devices.jsonl");
  const output = JSON.parse(await ask("restore with", absolute("example/devices.jsonl")));
  assert(!(await oncekeyHas(tablet)));
  await writeWithoutPrekeys("bob");

  // Bob's app repeats an upload whose reply was lost, and is woken to make a new one.
  const woken = once(printed, "wake bob 1");
  await bob.request("PUT", "/v2/keys", upload);
  await woken;
  await writeWithoutPrekeys("bob");

  assert.equal(await carol.checkKeys(), false);
  await carol.repair();
  for (const app of newcomers) {
    assert(output.includes(`must register again: {"user":"${app.aci.user}","device":1}`), output);
    await assert.rejects(app.sync(), { status: 404 });
    await app.register();
  }
  for (const app of [bob, bob, carol, ...newcomers]) await app.sync();
  for (const user of ["bob", "carol", "ivan", "judy"]) await writeWithPrekeys(user);
});

assert.deepEqual([...commandsNotRun], [], "the test must run every command of the guide");
const { decrypted, handedOut } = apps.totals;
console.log(`All ${decrypted} first messages were decrypted. None of ${handedOut.size} one-time prekeys came twice.`);
await Promise.all(instances.map(kill));
process.exit();
