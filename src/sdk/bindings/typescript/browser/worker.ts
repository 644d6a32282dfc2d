// The worker in a browser.

import { Files } from "../generated/oncekey.js";
import { serve } from "../serve.js";

/**
 * How long to wait for a folder that is in use. After a reload, the old page's worker holds the
 * folder for a moment: Chromium gives a busy worker two seconds to end.
 */
const HANDOVER_MS = 3000;
const PAUSE_MS = 50;

/**
 * Takes a Web Lock for `folder`. Returns the function that releases it, or nothing if the folder is
 * in use.
 */
function lock(folder: string): Promise<(() => void) | undefined> {
  return new Promise((resolve, reject) => {
    if (!isSecureContext) throw new TypeError("only pages from https or localhost can store keys");

    const name = `oncekey:${folder.split("/").filter(Boolean).join("/")}`;
    const hold = (lock: Lock | null) => (lock ? new Promise<void>((unlock) => resolve(unlock)) : resolve(undefined));
    navigator.locks
      .request(name, { signal: AbortSignal.timeout(HANDOVER_MS) }, hold)
      // On a busy machine, the time can run out although the lock is free, so try once more without
      // waiting.
      .catch(() => navigator.locks.request(name, { ifAvailable: true }, hold))
      .catch(reject);
  });
}

/**
 * Opens the files, with retries: when a worker ends, a browser may release its lock before it
 * closes its files.
 */
async function openFiles(folder: string): Promise<Files> {
  for (let waited = 0; ; waited += PAUSE_MS) {
    try {
      return await Files.open(folder);
    } catch (error) {
      if (waited >= HANDOVER_MS) throw error;
      await new Promise((resolve) => setTimeout(resolve, PAUSE_MS));
    }
  }
}

const wasm = new URL("../generated/oncekey_bg.wasm", import.meta.url);
const channel = serve({ post: (packet) => postMessage(packet), wasm, lock, openFiles });
onmessage = (event) => channel.receive(event.data);
// Report unhandled rejections, such as a Rust panic, as errors of the worker. Otherwise the page
// would not learn of them, and its calls would wait forever.
onunhandledrejection = (event) => reportError(event.reason);
