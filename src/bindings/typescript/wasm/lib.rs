//! Gives the facade to the worker of the npm package (`../serve.ts`).
//!
//! Calls reach the worker as messages, so they come here as a name and a list of arguments. Applications see the typed
//! methods of `../messenger.ts`.

#![cfg(target_family = "wasm")]

mod convert;
mod records;

use js_sys::Array;
use oncekey_facade::{self as facade, OncekeyError, SafetyNumber};
use sqlite_wasm_rs::WasmOsCallback;
use sqlite_wasm_vfs::sahpool::{self, OpfsSAHError, OpfsSAHPoolCfgBuilder, OpfsSAHPoolUtil};
use wasm_bindgen::prelude::*;

use crate::convert::{FromJs, ToJs as _, camel_case, named};

/// The key store and its journal.
const FILES: usize = 2;
/// The folder within SQLite's file system, which each messenger has for itself.
const ROOT: String = String::new();

/// SQLite's file system.
#[wasm_bindgen]
pub struct Files(OpfsSAHPoolUtil);

#[wasm_bindgen]
impl Files {
    /// Makes SQLite keep its files in this `directory` of the origin private file system.
    pub async fn open(directory: &str) -> Result<Self, Thrown> {
        let config = OpfsSAHPoolCfgBuilder::new().directory(directory).initial_capacity(FILES);
        Ok(Self(sahpool::install::<WasmOsCallback>(&config.build(), true).await?))
    }

    /// Closes the files. The messenger must be closed.
    pub fn close(&self) -> Result<(), JsError> {
        Ok(self.0.pause()?)
    }
}

/// What JavaScript catches.
pub struct Thrown(OncekeyError);

impl From<OncekeyError> for Thrown {
    fn from(error: OncekeyError) -> Self {
        Self(error)
    }
}

impl From<OpfsSAHError> for Thrown {
    fn from(error: OpfsSAHError) -> Self {
        let detail = format!("the folder cannot be opened: {error}");
        Self(match error {
            OpfsSAHError::InvalidHeader { .. } | OpfsSAHError::DuplicateFilename(_) => {
                OncekeyError::Damaged { detail }
            }
            OpfsSAHError::InvalidDirectory | OpfsSAHError::NotSupported => {
                OncekeyError::InvalidArgument { detail }
            }
            _ => OncekeyError::Store { detail },
        })
    }
}

impl From<Thrown> for JsValue {
    fn from(thrown: Thrown) -> Self {
        thrown.0.to_js()
    }
}

/// A messenger on the open [`Files`].
#[wasm_bindgen]
pub struct Messenger(facade::Messenger);

#[wasm_bindgen]
impl Messenger {
    pub async fn open(options: JsValue, values: Array) -> Result<Self, Thrown> {
        let address = next(&values, "address")?;
        let secret = next(&values, "secret")?;
        Ok(Self(facade::Messenger::open(ROOT, address, secret, named("options", options)?).await?))
    }

    pub async fn restore(options: JsValue, values: Array) -> Result<Self, Thrown> {
        let backup = next(&values, "backup")?;
        let backup_secret = next(&values, "backupSecret")?;
        let secret = next(&values, "secret")?;
        let options = named("options", options)?;
        Ok(Self(facade::Messenger::restore(ROOT, backup, backup_secret, secret, options).await?))
    }

    pub fn address(&self) -> String {
        self.0.address()
    }

    pub async fn close(&self) {
        self.0.close().await;
    }

    pub async fn call(&self, method: &str, values: Array) -> Result<JsValue, Thrown> {
        macro_rules! methods {
            ($($name:ident($($argument:ident),*);)*) => {$(
                if method == camel_case(stringify!($name)) {
                    let result = self.0.$name($(next(&values, stringify!($argument))?),*).await?;
                    return Ok(result.to_js());
                }
            )*};
        }
        methods! {
            sync(); wait_for_sync(after); rotate_signed_prekey();
            send(id, to, body, lifetime); cancel(id); unconfirmed_deliveries(id);
            outbox(); mark_sent(envelope); receive(envelope); inbox(); inbox_after(last); acknowledge(item);
            trust_events(); resolve(event, decision); safety_number(user); contact(user); mark_verified(user, digits);
            set_account_trust(user, digits, decision); set_device_trust(user, identity_key, decision);
            block(user); unblock(user); contacts(); forget(user); log_out();
            pairing_code(); add_device(code); remove_device(device); reset_account_key(); devices(user);
            contact_code(); add_contact(code); rotate_access_key(exclude); allow_identified_lookup(user);
            sessions(); end_sessions(user); backup(secret); change_secret(secret); recover();
        }
        if method == "matchesCode" {
            let number: SafetyNumber = next(&values, "number")?;
            return Ok(number.matches_code(next(&values, "scanned")?)?.to_js());
        }
        Err(OncekeyError::InvalidArgument { detail: format!("there is no method {method}") }.into())
    }
}

/// Takes the next argument from `values`.
fn next<T: FromJs>(values: &Array, name: &str) -> Result<T, OncekeyError> {
    named(name, values.shift())
}
