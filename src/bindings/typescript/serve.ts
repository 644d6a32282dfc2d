// The worker's end: it holds one folder and one messenger.

import { Channel, type Packet } from "./channel.js";
import type { Failure } from "./error.js";
import load, { type Files, Messenger } from "./generated/oncekey.js";
import type { Options } from "./types.js";

/** What a browser and Node.js do differently. */
export interface Platform {
  post(packet: Packet): void;
  /** The WebAssembly, or its address. */
  wasm: URL | BufferSource;
  /** Returns the function that unlocks `folder`, or nothing if it is in use. The lock must end with the worker. */
  lock(folder: string): Promise<(() => void) | undefined>;
  openFiles(folder: string): Promise<Files>;
  /** Makes `fetch` trust only these certificate authorities. A browser cannot do that. */
  trustOnly?(pem: string): void;
}

interface Start {
  folder: string;
  options: Options;
  hasTokens: boolean;
  values: unknown[];
}

const OPTIONS = Object.keys({
  nodes: true, tokens: true, caCertificate: true, preset: true, tlogPolicy: true, operatorKey: true, reports: true,
  lifetimes: true, pool: true, oneTimeKemPrekeys: true, newDevices: true, requireOpk: true, requirePostQuantum: true,
  requireConfirmation: true, maxListAge: true, attemptTimeout: true, deadline: true, backoff: true,
  nearestFirst: true, askOthers: true,
} satisfies Record<keyof Options, true>);
const IN_USE: Failure = { type: "InUse", detail: "another messenger has the folder open; close it first" };

export function serve(platform: Platform): Channel {
  let unlock: (() => void) | undefined, files: Files | undefined, messenger: Messenger | undefined;

  async function start(method: "open" | "restore", { folder, options, hasTokens, values }: Start) {
    // A misspelled option would leave a check off.
    const unknown = Object.keys(options).find((name) => !OPTIONS.includes(name));
    if (unknown) throw { type: "InvalidArgument", detail: `${unknown} is no option; use ${OPTIONS.join(", ")}` } satisfies Failure;
    if (options.caCertificate !== undefined && platform.trustOnly) {
      platform.trustOnly(options.caCertificate);
      // The library refuses the option unless the platform has taken it.
      delete options.caCertificate;
    }
    await load({ module_or_path: platform.wasm }).catch((error) => {
      throw { type: "Closed", detail: `the messenger's WebAssembly cannot be loaded: ${error}` } satisfies Failure;
    });
    unlock = await platform.lock(folder).catch(cannotOpen);
    if (!unlock) throw IN_USE;
    files = await platform.openFiles(folder);
    const tokens = hasTokens ? () => channel.call("token", []) : undefined;
    messenger = await Messenger[method]({ ...options, tokens }, values);
    return messenger.address();
  }

  async function close() {
    await messenger?.close();
    files?.close();
    unlock?.();
  }

  const channel: Channel = new Channel(platform.post, async (method, values) => {
    if (method === "open" || method === "restore") return start(method, values[0] as Start);
    return method === "close" ? close() : messenger?.call(method, values);
  });
  return channel;
}

/** A platform throws a `TypeError` for a folder that it will never open. */
function cannotOpen(error: Error): never {
  const [detail, isRetryable] = [`the folder cannot be opened: ${error.message}`, !(error instanceof TypeError)];
  throw { type: isRetryable ? "Store" : "InvalidArgument", detail, isRetryable } satisfies Failure;
}
