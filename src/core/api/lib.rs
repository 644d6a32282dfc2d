//! HTTP wire types, version 1, shared by server and client.
//!
//! This crate defines the paths ([`path`](mod@path)), headers ([`header`]), bodies and error codes
//! ([`Code`]) of the API, and does no I/O. For a first look, read [`keys`] for publishing prekeys
//! and [`bundle`] for fetching them.
//!
//! ```
//! use oncekey_api::path;
//! use oncekey_types::UserId;
//!
//! let bob = UserId::new("bob@example.org")?;
//! assert_eq!(path::user_bundles(&bob), "/v1/users/bob%40example.org/bundles");
//! # Ok::<(), oncekey_types::TextError>(())
//! ```
//!
//! These conventions hold everywhere:
//!
//! - Bytes are base64url without padding. Requests may also use standard base64.
//! - Ids are numbers, except for user names, which are percent-encoded in paths.
//! - Times are Unix milliseconds, unless the type says seconds.
//! - A request with an unknown field is refused. A reply may gain fields and enum values within
//!   version 1, and these types still decode it; see "Later versions" in
//!   `docs/reference/http-api.md`.
//!
//! These types do not validate keys. A [`ByteString`](oncekey_types::ByteString) of the wrong
//! length decodes here, and is refused only when it is parsed as a key.

pub mod alarm;
#[cfg(feature = "state-machine")]
pub mod backend_key;
#[cfg(feature = "state-machine")]
pub mod backup;
pub mod bundle;
pub mod check;
#[cfg(feature = "state-machine")]
pub mod cluster;
#[cfg(feature = "state-machine")]
pub mod convert;
pub mod diagnosis;
pub mod event;
pub mod header;
pub mod import;
pub mod keys;
mod later;
pub mod operator;
pub mod path;
pub mod prekey;
mod prekey_status;
pub mod problem;
pub mod report;
pub mod signature;
pub mod user;
#[cfg(feature = "state-machine")]
pub mod version;

pub use problem::{Code, Problem};
