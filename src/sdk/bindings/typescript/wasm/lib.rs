//! Exports the facade to the worker of the npm package (`../serve.ts`).
//!
//! Calls reach the worker as messages, so they come here as a name and a list of arguments.
//! Applications see the typed methods that `../codegen` generates.

#![cfg(target_family = "wasm")]

mod convert;
mod glue;
mod tokens;

use js_sys::Array;
use oncekey_facade::{self as facade, OncekeyError};
use sqlite_wasm_rs::WasmOsCallback;
use sqlite_wasm_vfs::sahpool::{self, OpfsSAHError, OpfsSAHPoolCfgBuilder, OpfsSAHPoolUtil};
use wasm_bindgen::prelude::*;

use crate::convert::ToJs as _;

/// The number of files that SQLite needs: one for the key store, and one for its journal.
const FILES: usize = 2;

/// SQLite's file system.
#[wasm_bindgen]
pub struct Files(OpfsSAHPoolUtil);

#[wasm_bindgen]
impl Files {
    /// Makes SQLite keep its files in this `directory` of the origin private file system.
    pub async fn open(directory: &str) -> Result<Self, Thrown> {
        let config = OpfsSAHPoolCfgBuilder::new().directory(directory).initial_capacity(FILES);
        let is_default_vfs = true;
        Ok(Self(sahpool::install::<WasmOsCallback>(&config.build(), is_default_vfs).await?))
    }

    /// Closes the files. Close the messenger first.
    pub fn close(&self) -> Result<(), JsError> {
        Ok(self.0.pause()?)
    }
}

/// An error that is thrown to JavaScript.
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
    pub async fn construct(constructor: &str, arguments: Array) -> Result<Self, Thrown> {
        Ok(Self(glue::construct(constructor, &arguments).await?))
    }

    pub fn address(&self) -> String {
        self.0.address()
    }

    pub async fn close(&self) {
        self.0.close().await;
    }

    pub async fn call(&self, method: &str, arguments: Array) -> Result<JsValue, Thrown> {
        Ok(glue::call(&self.0, method, &arguments).await?)
    }
}
