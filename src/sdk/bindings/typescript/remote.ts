// The application's end of the channel to a worker. The generated class `Messenger` passes every
// call to it.

import { Channel, type Packet } from "./channel.js";
import { type Failure, OncekeyError } from "./error.js";
import type { Options } from "./generated/types.js";
import type { Start } from "./serve.js";

const CLOSED: Failure = { type: "Closed", detail: "the messenger is closed; open it again" };
const NOT_PLAIN: Failure = {
  type: "InvalidArgument",
  detail: "an argument is a proxy or contains a function; pass plain data",
};

export class Remote {
  readonly #thread: Thread;
  readonly #channel: Channel;
  #address = "";
  #ended?: Failure;
  #closed?: Promise<void>;

  private constructor(tokens: Options["tokens"]) {
    this.#channel = new Channel(
      (packet) => this.#thread.postMessage(packet),
      () => getToken(tokens),
    );
    this.#thread = startThread(
      (packet) => this.#channel.receive(packet),
      (cause) => void this.#end({ type: "Closed", detail: `the messenger's worker has failed: ${cause}` }),
    );
  }

  /**
   * Starts a worker, and opens a messenger in it. `values` are the arguments between the folder and
   * the options.
   */
  static async start(constructorName: string, folder: string, values: unknown[], { tokens, ...options }: Options) {
    const remote = new Remote(tokens);
    const request: Start = { constructorName, folder, values, options, hasTokens: Boolean(tokens) };

    try {
      remote.#address = await remote.call("start", [request]);
      return remote;
    } catch (error) {
      await remote.close();
      throw error;
    }
  }

  get address(): string {
    return this.#address;
  }

  async call<T>(method: string, values: unknown[]): Promise<T> {
    if (this.#ended) throw new OncekeyError(this.#ended);

    // The worker keeps Node.js from exiting only while a call is running.
    this.#thread.ref?.();
    try {
      return redact(await this.#channel.call(method, values)) as T;
    } catch (failure) {
      throw new OncekeyError(failure instanceof DOMException ? NOT_PLAIN : (failure as Failure));
    } finally {
      if (!this.#channel.isWaiting && !this.#ended) this.#thread.unref?.();
    }
  }

  close(): Promise<void> {
    // Terminate the worker even if the call fails. Everything is on disk already, and terminating
    // frees the folder.
    const end = () => this.#end(CLOSED);
    this.#closed ??= this.call("close", []).then(end, end);
    this.#ended ??= CLOSED;
    return this.#closed;
  }

  async #end(failure: Failure): Promise<void> {
    this.#ended ??= failure;
    this.#channel.abandon(this.#ended);
    await this.#thread.terminate();
  }
}

/** A worker of Node.js or of a browser. */
interface Thread {
  postMessage(packet: Packet): void;
  terminate(): unknown;
  ref?(): void;
  unref?(): void;
}

function startThread(receive: (packet: Packet) => void, fail: (cause: string) => void): Thread {
  // A bundler must include the browser's worker, but not that of Node.js. Bundlers follow neither
  // `getBuiltinModule` nor `import.meta.resolve`, and they recognize the second `new Worker` below
  // only in exactly that form.
  const threads = globalThis.process?.getBuiltinModule?.("node:worker_threads");
  if (threads) {
    const worker = new threads.Worker(new URL(import.meta.resolve("./node/worker.js")), { execArgv: [] });
    return worker.on("message", receive).on("error", (error) => fail(error.message));
  }

  const worker = new Worker(new URL("./browser/worker.js", import.meta.url), { type: "module" });
  worker.onmessage = (event) => receive(event.data);
  worker.onerror = (event) =>
    fail(event.message ?? "its script cannot be loaded; serve it from the origin of the page");
  return worker;
}

/** Returns or throws a string, because not every value can be sent to the worker. */
async function getToken(tokens: Options["tokens"]): Promise<string> {
  try {
    const token = await tokens?.();
    return typeof token === "string" ? token : "";
  } catch (error) {
    throw error instanceof Error ? error.message : "the function `tokens` has failed";
  }
}

/** Keeps message bodies and user names in `value` out of what `console.log` prints in Node.js. */
function redact(value: unknown): unknown {
  if (typeof value !== "object" || !value || ArrayBuffer.isView(value)) return value;
  Object.values(value).forEach(redact);

  const hasAddress = "device" in value && typeof value.device === "string";
  if (!hasAddress && !["ticket", "sender", "user", "peer"].some((field) => field in value)) return value;
  const inspect = () => `{ ${Object.keys(value).join(", ")} }`;
  return Object.defineProperty(value, Symbol.for("nodejs.util.inspect.custom"), { value: inspect });
}
