//! Authenticates and authorizes requests, as `docs/reference/authentication.md` describes.
//!
//! A client's request is authenticated from its headers, before its body is read. The result is a
//! permission, such as a `KeysPermission` for the keys of one device. It is stored in the
//! request's extensions, from where the handler extracts it. Only this module creates permissions,
//! so a handler cannot act for a caller who was not checked.
//!
//! | file | what |
//! |---|---|
//! | `authenticator.rs` | the entry point for clients and operators, and the mode without authentication |
//! | `backends.rs` | the keys of backends, and what they allow |
//! | `verifier.rs` | which tokens, scopes and signatures each action needs |
//! | `permission.rs` | the actions, and the permissions that handlers get |
//! | `registration.rs` | the keys with which a device is registered |
//! | `tokens/` | the tokens of users (JWT), and the issuer's keys |
//! | `signature.rs` | the signatures of devices on their requests (RFC 9421) |
//! | `screening.rs` | who pays for checking a signature that may be forged or replayed |
//! | `access_key.rs` | anonymous requests, which carry the access key of the user in their path |

mod access_key;
mod authenticator;
mod backends;
mod permission;
mod registration;
pub(crate) mod screening;
pub(crate) mod signature;
pub(crate) mod tokens;
mod verifier;

pub use self::tokens::KeysError;
pub(crate) use self::{
    access_key::AccessKeys,
    authenticator::{Authenticator, RequiredAuth, grant},
    permission::{
        Access, AccountPermission, Action, Actor, Authenticated, DevicePermission,
        DiagnosePermission, ErasePermission, KeysPermission, RemovePermission, ReportPermission,
        TokenDevice,
    },
    registration::{StoredRegistration, nearby_deadline},
    screening::Screened,
};
