// What the README of the package promises beyond a conversation: `node checks.mjs FOLDER NODE...`.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { randomBytes, randomUUID } from "node:crypto";
import { on, once } from "node:events";
import { existsSync, readFileSync, readdirSync, statSync, writeFileSync } from "node:fs";
import { createServer, request as forward } from "node:http";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { pipeline } from "node:stream/promises";
import { after, test } from "node:test";
import { inspect } from "node:util";

import { openPage } from "./page.mjs";
import * as scenes from "./scenes.mjs";

const [folder, ...nodes] = process.argv.slice(2);
let places = 0;
const place = (changes) => ({ folder, nodes, prefix: `${process.pid}-${++places}-`, ...changes });

const page = await openPage(join(folder, "profile"), "scenes.mjs");
after(page.close);

function readFiles(path) {
  const files = readdirSync(path, { recursive: true })
    .map((name) => join(path, name))
    .filter((file) => statSync(file).isFile());
  for (const entry of [path, ...files]) assert.equal(statSync(entry).mode & 0o077, 0, "only the owner has access");
  return files.map((file) => readFileSync(file));
}

async function listen(t, server) {
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  return [`127.0.0.1:${server.address().port}`];
}

for (const [platform, run] of [
  ["Node.js", (name, place) => scenes[name](place, readFiles)],
  ["Chromium", page.call],
]) {
  test(`every method takes and gives its types in ${platform}`, () => run("everyMethod", place()));

  test(`a configured device is woken, sees delivery and logs out in ${platform}`, () =>
    run("deliveryAndLogout", place()));

  test(`an erased message is gone from the files in ${platform}`, async () => {
    const { stored, left } = await run("erasure", place());
    assert(stored > 55_000 && left < 4000, `${stored} bytes were stored, and ${left} are left`);
  });

  test(`a node can neither redirect, flood nor hold a request in ${platform}`, async (t) => {
    const node = createServer((request, response) => {
      response.setHeader("access-control-allow-origin", "*").setHeader("access-control-allow-headers", "*");
      if (request.method === "OPTIONS") response.end();
      else node.emit("call", request, response, once(response, "close"));
    });
    const calls = on(node, "call");
    await run("startSync", place({ nodes: await listen(t, node) }));
    t.after(() => run("stopSync"));
    const [first, redirected] = (await calls.next()).value;
    redirected.writeHead(307, { location: "/elsewhere" }).end();
    const [second, flooded] = (await calls.next()).value;
    assert.deepEqual([second.url, second.headers.referer], [first.url, undefined]);
    await assert.rejects(pipeline(Array(128).fill(Buffer.alloc(1 << 20)), flooded));
    const [, , aborted] = (await calls.next()).value;
    await aborted;
  });
}

test("anonymous requests have connections of their own in Node.js", async (t) => {
  const senders = new Map();
  const proxy = createServer((request, response) => {
    const { socket, method, headers, url } = request;
    senders.set(socket, [...(senders.get(socket) ?? []), headers["oncekey-access-key"] ? "anonymous" : "identified"]);
    const reply = (upstream) => upstream.pipe(response.writeHead(upstream.statusCode, upstream.headers));
    request.pipe(forward(nodes[0] + url, { method, headers }, reply));
  });
  const [ann, ben, name] = await scenes.pair(place({ nodes: await listen(t, proxy) }));
  await ann.send("1", [name], "hello");
  await Promise.all([ann.close(), ben.close()]);
  const connections = [...senders.values()];
  assert(connections.every((requests) => new Set(requests).size === 1));
  assert(connections.some((requests) => requests[0] !== "identified"));
  assert(connections.some((requests) => requests.length > 1));
});

test("a folder has one process at a time, and survives a kill between its writes in Node.js", async () => {
  // The path is longer than that of a socket may be.
  const here = place({ folder: join(folder, "x".repeat(120)) });
  const [ann, ben, name] = await scenes.pair(here);
  await ann.send("1", [name], "hello");
  const [{ bytes }] = await ann.outbox();
  const receive = async (CRASH_AT) => {
    const script = `import("./scenes.mjs").then((scenes) => scenes.open(${JSON.stringify(here)}, "ben/1"))
      .then((ben) => ben.receive(Uint8Array.of(${bytes}))).catch((error) => error).then((outcome) => console.log(outcome.type))`;
    const env = { NODE_OPTIONS: "--require ./crash.cjs", CRASH_AT };
    const child = spawn(process.execPath, ["--eval", script], { cwd: import.meta.dirname, env });
    const [said, [, signal]] = await Promise.all([text(child.stdout), once(child, "exit")]);
    return signal ?? said.trim();
  };
  assert.equal(await receive(Infinity), "InUse");
  await ben.close();
  let crashes = 0;
  let outcome = await receive(5);
  while (outcome === "SIGKILL") {
    crashes++;
    outcome = await receive(5 + 11 * crashes);
  }
  assert(crashes > 3 && ["Decrypted", "Duplicate"].includes(outcome), `${outcome} after ${crashes} crashes`);
  const again = await scenes.open(here, "ben/1");
  await again.sync();
  const inbox = await again.inbox();
  assert.deepEqual(
    inbox.map((item) => item.line),
    [`${here.prefix}ann: hello`],
  );
  assert.doesNotMatch(inspect([inbox, inbox[0].content], { depth: null }), /hello|ann/);
  await Promise.all([ann.close(), again.close()]);
});

// Browsers and Node.js wrap the key store in the format of SQLite's file system, which an update of
// that crate could change.
test("the folder of every version opens", async () => {
  const { FIXTURES, VERSION, KEEP_FIXTURES } = process.env;
  const archive = (version) => join(FIXTURES, version, "typescript.tar.gz");
  if (KEEP_FIXTURES && !existsSync(archive(VERSION))) {
    const [ann, ben, name] = await scenes.pair(place({ prefix: `${VERSION}-` }));
    await ann.send("1", [name], "hello");
    await scenes.carry(ann, ben);
    await Promise.all([ann.close(), ben.close()]);
    execFileSync("tar", ["-czf", archive(VERSION), "-C", folder, name]);
  }
  for (const version of readdirSync(FIXTURES).filter((name) => /^\d/.test(name))) {
    execFileSync("tar", ["-xzf", archive(version), "-C", folder]);
    const ben = await scenes.open(place({ prefix: `${version}-` }), "ben/1");
    assert.deepEqual(
      (await ben.inbox()).map((item) => item.line),
      [`${version}-ann: hello`],
    );
    await ben.close();
  }
});

test("a stray file does no harm, and a damaged one is not worth a retry in Node.js", async () => {
  const here = place();
  const reopen = async () => (await scenes.open(here, "ann/1")).close();
  await reopen();
  const entries = readdirSync(join(folder, `${here.prefix}ann`), { recursive: true, withFileTypes: true });
  const files = entries.filter((entry) => entry.isFile());
  writeFileSync(join(files[0].parentPath, ".DS_Store"), "stray");
  await reopen();
  for (const file of files) writeFileSync(join(file.parentPath, file.name), Buffer.alloc(600, 255), { flag: "r+" });
  await assert.rejects(reopen(), { type: "Damaged", isRetryable: false });
});

test("the client guide's code sends a large file to a group", async () => {
  const blocks = readFileSync(process.env.GUIDE, "utf8").match(/(?<=```js\n)[^]*?(?=```)/g);
  const guide = await import(`data:text/javascript,${encodeURIComponent(blocks.join(""))}`);
  const here = place();
  const users = ["ann", "ben", "cat"];
  const chats = await Promise.all(users.map((user) => scenes.open(here, `${user}/1`)));
  await Promise.all(chats.map((chat) => chat.sync()));
  const [ann, ...recipients] = chats;
  const group = { id: randomUUID(), members: users.map((user) => here.prefix + user) };
  const stored = [];
  const storage = { put: (bytes) => stored.push(Buffer.from(bytes)) - 1, get: (name) => stored[name] };
  const file = randomBytes(5_000_000);

  const attachment = await guide.upload(file, storage);
  assert.deepEqual(await guide.sendToGroup(ann, "1", group, attachment), []);
  assert(!stored[0].includes(file.subarray(0, 32)));
  await scenes.carry(ann, ...recipients);
  for (const recipient of recipients) {
    const [item] = await recipient.inbox();
    const { message } = item.content;
    const { content } = guide.readFromGroup(message, new Map([[group.id, group]]));
    assert(file.equals(Buffer.from(await guide.download(content, storage))));
    const withoutAnn = new Map([[group.id, { members: group.members.slice(1) }]]);
    assert.throws(() => guide.readFromGroup(message, withoutAnn), /not in that group/);
  }

  // A member encrypts another file under the same key.
  const key = await crypto.subtle.importKey("jwk", attachment.key, "AES-GCM", false, ["encrypt"]);
  stored[0] = await crypto.subtle.encrypt({ name: "AES-GCM", iv: new Uint8Array(12) }, key, Buffer.from("forged"));
  await assert.rejects(guide.download(attachment, storage), /replaced/);
  await Promise.all(chats.map((chat) => chat.close()));
});

test("a misspelled option is refused", async () => {
  await assert.rejects(scenes.open(place(), "ann/1", { tlog_policy: "" }), { type: "InvalidArgument" });
});

const tokens = () => Promise.reject(new Error("logged out"));
const withoutToken = scenes
  .open(place(), "ann/1", { tokens })
  .then((chat) => chat.resetAccountKey())
  .catch((error) => error);

test("the error of the function for tokens reaches the caller", async () => {
  const { type, message } = await withoutToken;
  assert.match(`${type}: ${message}`, /^Unavailable: .*logged out/);
});
