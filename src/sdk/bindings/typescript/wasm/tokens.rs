//! Gets tokens from a JavaScript function.

use std::sync::Arc;

use js_sys::{Function, Promise};
use oncekey_facade::{OncekeyError, TokenSource, Tokens};
use send_wrapper::SendWrapper;
use wasm_bindgen::prelude::*;

use crate::convert::FromJs;

impl FromJs for Tokens {
    fn from_js(value: JsValue) -> Option<Self> {
        let function = value.dyn_into().ok()?;
        Some(Self(Arc::new(TokenFunction(SendWrapper::new(function)))))
    }
}

/// An async function that returns a token, or throws a string that says why it has none.
struct TokenFunction(SendWrapper<Function>);

#[async_trait::async_trait]
impl TokenSource for TokenFunction {
    async fn token(&self) -> Result<String, OncekeyError> {
        let call = async { self.0.call0(&JsValue::UNDEFINED)?.unchecked_into::<Promise>().await };
        let string = |value: JsValue| value.as_string().unwrap_or_default();
        let token = SendWrapper::new(call).await;
        token.map(string).map_err(|thrown| OncekeyError::Token { detail: string(thrown) })
    }
}
