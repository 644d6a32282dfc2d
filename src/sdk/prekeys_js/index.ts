// `client.ts` has the calls of the HTTP API, which `nodes.ts` retries. A backend needs nothing
// else. `device.ts` adds what the apps of libsignal and MLS share, and `publisher.ts` decides what
// they upload.

export {
  Client,
  type CallOptions,
  type ClientOptions,
  type CountOptions,
  type FetchOptions,
  type ReadOptions,
  type StaleOptions,
  type WriteOptions,
} from "./client.js";
export type { Device, DeviceOptions } from "./device.js";
export { DeviceGoneError, RefusedError, UnavailableError } from "./errors.js";
export { SignalDevice, type SignalBundle, type SignalKey, type SignalOptions } from "./libsignal.js";
export { MlsDevice, type MlsBundle, type MlsKey, type MlsOptions } from "./mls.js";
export type { Storage } from "./storage.js";
export type { Bundle, Counts, DeviceId, Fetched, Keys, Problem, Published, User } from "./wire.js";
