//! HTTP wire types, version 1, shared by server and client.
//!
//! Server and client use the same paths, headers, bodies and error codes. Bytes are base64url without
//! padding (in requests also base64), ids are numbers, times are Unix milliseconds unless a type says seconds, and a user is
//! percent-encoded in paths. A request with an unknown field is refused. A reply may gain fields and names
//! within version 1, and these types still decode it; see "Later versions" in `docs/reference/http-api.md`.
//!
//! A [`ByteString`](oncekey_types::ByteString) of the wrong length is well-formed here; parsing the key
//! refuses it.

pub mod alarm;
#[cfg(feature = "state-machine")]
pub mod backup;
pub mod bundle;
pub mod check;
#[cfg(feature = "state-machine")]
pub mod cluster;
#[cfg(feature = "state-machine")]
pub mod convert;
pub mod device;
pub mod diagnosis;
pub mod event;
pub mod header;
pub mod import;
pub mod keys;
mod later;
pub mod operator;
pub mod path;
mod prekey_status;
pub mod problem;
pub mod report;
pub mod signature;
pub mod user;
#[cfg(feature = "state-machine")]
pub mod version;

pub use problem::{Code, Problem};
