export { type ErrorType, OncekeyError } from "./error.js";
export { Messenger } from "./messenger.js";
export type * from "./types.js";
