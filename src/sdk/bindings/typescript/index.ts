export { OncekeyError } from "./error.js";
export { Messenger } from "./generated/messenger.js";
export type * from "./generated/types.js";
