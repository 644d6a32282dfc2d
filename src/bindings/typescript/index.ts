export { type ErrorType, type NetworkError, OncekeyError } from "./error.js";
export { Messenger } from "./messenger.js";
export type * from "./types.js";
