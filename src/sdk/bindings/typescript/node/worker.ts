// The worker in Node.js. A worker has its own global object, so the globals that we replace here,
// such as `fetch`, do not affect the application.

import { existsSync, readFileSync } from "node:fs";
import { resolve } from "node:path";
import { parentPort } from "node:worker_threads";

import { Files } from "../generated/oncekey.js";
import { serve } from "../serve.js";
import { fetch, trustOnly } from "./fetch.js";
import { provideFiles } from "./files.js";
import { lock } from "./lock.js";

Object.defineProperty(globalThis, "fetch", { value: fetch });

const channel = serve({
  trustOnly,
  post: (packet) => parentPort?.postMessage(packet),
  wasm: readFileSync(new URL("../generated/oncekey_bg.wasm", import.meta.url)),
  async lock(folder) {
    if (existsSync(resolve(folder, "keystore.sqlite3"))) {
      throw new TypeError(
        "it was created by the library for another language; move the device with `backup` and `restore`",
      );
    }
    provideFiles(resolve(folder));
    return lock(resolve(folder));
  },
  openFiles: () => Files.open("keystore"),
});
parentPort?.on("message", (packet) => channel.receive(packet));
