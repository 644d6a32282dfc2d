// The worker's end of the channel. A worker holds one folder and one messenger.

import { Channel, type Packet } from "./channel.js";
import type { Failure } from "./error.js";
import load, { type Files, Messenger } from "./generated/oncekey.js";
import { OPTION_NAMES } from "./generated/options.js";
import type { Options } from "./generated/types.js";

/** What a browser and Node.js do differently. */
export interface Platform {
  post(packet: Packet): void;
  /** The WebAssembly, or its URL. */
  wasm: URL | BufferSource;
  /**
   * Returns the function that unlocks `folder`, or nothing if it is in use. The lock must end with
   * the worker.
   */
  lock(folder: string): Promise<(() => void) | undefined>;
  openFiles(folder: string): Promise<Files>;
  /** Makes `fetch` trust only these certificate authorities. A browser cannot do that. */
  trustOnly?(pem: string): void;
}

/** The first request to a worker, which opens its messenger. */
export interface Start {
  /** The name of a static method of `Messenger`. */
  constructorName: string;
  folder: string;
  /** The arguments between the folder and the options. */
  values: unknown[];
  /** The options without `tokens`, because a function cannot be sent to a worker. */
  options: Options;
  hasTokens: boolean;
}

/** Each messenger has SQLite's file system to itself, so it uses the root. */
const ROOT_FOLDER = "";
const IN_USE: Failure = { type: "InUse", detail: "another messenger has the folder open; close it first" };

export function serve(platform: Platform): Channel {
  let unlock: (() => void) | undefined;
  let files: Files | undefined;
  let messenger: Messenger | undefined;

  async function start({ constructorName, folder, values, options, hasTokens }: Start) {
    // Refuse unknown options, because a misspelled one could silently turn a security check off.
    const unknown = Object.keys(options).find((name) => !OPTION_NAMES.includes(name));
    if (unknown) {
      const detail = `unknown option ${unknown}; the options are ${OPTION_NAMES.join(", ")}`;
      throw { type: "InvalidArgument", detail } satisfies Failure;
    }

    if (options.caCertificate !== undefined && platform.trustOnly) {
      platform.trustOnly(options.caCertificate);
      // The WebAssembly refuses this option, so it must not see it once the platform has applied
      // it.
      delete options.caCertificate;
    }

    await load({ module_or_path: platform.wasm }).catch((error) => {
      throw { type: "Closed", detail: `the messenger's WebAssembly cannot be loaded: ${error}` } satisfies Failure;
    });

    unlock = await platform.lock(folder).catch(cannotOpen);
    if (!unlock) throw IN_USE;
    files = await platform.openFiles(folder);

    const tokens = hasTokens ? () => channel.call("token", []) : undefined;
    messenger = await Messenger.construct(constructorName, [ROOT_FOLDER, ...values, { ...options, tokens }]);
    return messenger.address();
  }

  async function close() {
    await messenger?.close();
    files?.close();
    unlock?.();
  }

  const channel: Channel = new Channel(platform.post, async (method, values) => {
    if (method === "start") return start(values[0] as Start);
    if (method === "close") return close();
    return messenger?.call(method, values);
  });
  return channel;
}

/**
 * Throws the failure to lock a folder. A `TypeError` from the platform means that retrying cannot
 * help.
 */
function cannotOpen(error: Error): never {
  const detail = `the folder cannot be opened: ${error.message}`;
  const isRetryable = !(error instanceof TypeError);
  throw { type: isRetryable ? "Store" : "InvalidArgument", detail, isRetryable } satisfies Failure;
}
