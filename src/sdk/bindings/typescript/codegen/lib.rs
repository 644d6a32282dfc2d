//! Generates the TypeScript API and its WebAssembly glue from the source of the facade, so that
//! each method, type and comment is written only there.
//!
//! `../wasm/build.rs` compiles the [`glue`] into the WebAssembly, and `../bindgen` writes the
//! [`typescript`] files. The source is parsed because UniFFI's metadata exists only in a native
//! library, which the npm package does not need.
//!
//! | in the facade | in TypeScript |
//! |---|---|
//! | a struct with public fields | an interface |
//! | an enum without fields or methods | a union of strings |
//! | an enum whose variants each wrap one value | an object with exactly one of these properties |
//! | any other enum | an object with the variant's name as `type` |
//! | a method of an enum | a property, because functions cannot leave the worker |
//! | a method of a struct | a method of `Messenger` that takes the struct first |

mod api;
mod glue;
mod parse;
mod typescript;

pub use api::Api;
pub use glue::glue;
pub use parse::{FACADE, parse_facade};
pub use typescript::typescript;
