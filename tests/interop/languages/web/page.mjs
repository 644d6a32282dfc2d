// Calls the functions of a module in Chromium. The page posts each result, and gets the next call
// as the reply.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFile, rm } from "node:fs/promises";
import { createServer } from "node:http";
import { join } from "node:path";
import { json } from "node:stream/consumers";

const html = (module) => `
  <script type="importmap">{ "imports": { "@oncekey/messenger": "/node_modules/@oncekey/messenger/dist/index.js" } }</script>
  <script type="module">
    for (let result = {}; ; ) {
      const [name, values] = await (await fetch("/", { method: "POST", body: JSON.stringify(result) })).json();
      const called = import("/${module}").then((module) => module[name](...values));
      result = await called.then((value) => ({ value }), (error) => ({ error: error.stack }));
    }
  </script>`;

export async function openPage(profile, module) {
  const server = createServer({ keepAliveTimeout: 0 }, async (request, response) => {
    const send = (type, body) => response.setHeader("content-type", type).end(body);
    if (request.method === "POST") return server.emit("result", response, await json(request));
    if (request.url === "/") return send("text/html", html(module));
    const type = request.url.endsWith(".wasm") ? "application/wasm" : "text/javascript";
    readFile(join(import.meta.dirname, request.url)).then(
      (body) => send(type, body),
      () => response.writeHead(404).end(),
    );
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  // Chromium would wait for a browser that was killed, for as long as that is a zombie.
  await rm(join(profile, "SingletonLock"), { force: true });
  const flags = [
    "--headless",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-dev-shm-usage",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    `--user-data-dir=${profile}`,
    // The keys belong to the origin, which must stay the same although the port does not.
    `--host-resolver-rules=MAP device.localhost 127.0.0.1:${server.address().port}`,
    // Chromium ends when this pipe closes, so it cannot outlive this process.
    "--remote-debugging-pipe",
  ];
  const browser = spawn("chromium", [...flags, "http://device.localhost"], {
    stdio: ["ignore", "ignore", "ignore", "pipe", "pipe"],
  });
  let [waiting, result] = await once(server, "result");
  return {
    async call(name, ...values) {
      waiting.end(JSON.stringify([name, values]));
      [waiting, result] = await once(server, "result");
      if (result.error) throw new Error(result.error);
      return result.value;
    },
    async close() {
      browser.kill();
      await once(browser, "exit");
      server.close().closeAllConnections();
    },
  };
}
