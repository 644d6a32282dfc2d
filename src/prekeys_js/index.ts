/**
 * Publishes and fetches the keys of libsignal ({@link SignalDevice}) and MLS ({@link MlsDevice}) at an Oncekey cluster.
 *
 * `device.ts` has the methods that both share. It reads through `directory.ts`, and writes through `publisher.ts`,
 * which decides what to upload, and `state.ts`, which is everything that is stored. `access.ts` sets the access key.
 * `nodes.ts` sends every request.
 *
 * @packageDocumentation
 */

export type { Device, DeviceOptions, FetchOptions, AnonymousOptions, WatchOptions } from "./device.js";
export type { DeviceInfo, UserDevices } from "./directory.js";
export { DeviceGoneError, OncekeyError, RefusedError, StateError, UnavailableError, type Problem } from "./errors.js";
export { SignalDevice } from "./libsignal.js";
export type { SignalBundle, SignalIds, SignalKey, SignalOptions } from "./libsignal.js";
export { MlsDevice } from "./mls.js";
export type { MlsBundle, MlsFetchOptions, MlsIds, MlsKey, MlsOptions, SignatureKind } from "./mls.js";
export type { AnonymousFetch, TokenSource } from "./nodes.js";
export type { Storage } from "./storage.js";
