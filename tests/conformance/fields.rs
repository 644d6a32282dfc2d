//! The fields of a request. Byte strings are hex.

use std::fmt;

use oncekey_x3dh::{Failure, keys::KeyError};
use serde::Serialize;
use serde_json::Value;

/// Why a line has no answer. The codes are stable.
#[derive(Debug, Serialize)]
pub(crate) struct OpError {
    error: String,
    code: &'static str,
}

impl OpError {
    pub(crate) fn new(error: impl fmt::Display, code: &'static str) -> Self {
        Self { error: error.to_string(), code }
    }

    pub(crate) fn malformed(error: impl fmt::Display) -> Self {
        Self::new(error, Failure::Malformed.reason())
    }
}

impl From<KeyError> for OpError {
    fn from(error: KeyError) -> Self {
        Self::new(error, "invalid_key")
    }
}

impl From<Failure> for OpError {
    fn from(failure: Failure) -> Self {
        Self::new(failure, failure.reason())
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Fields<'a>(pub(crate) &'a Value);

impl<'a> Fields<'a> {
    fn get(self, name: &str) -> Option<&'a Value> {
        self.0.get(name).filter(|value| !value.is_null())
    }

    fn required(self, name: &str) -> Result<&'a Value, OpError> {
        self.get(name).ok_or_else(|| OpError::malformed(format_args!("{name} is missing")))
    }

    /// The fields of an object; none if it is missing.
    pub(crate) fn object(self, name: &str) -> Self {
        Self(&self.0[name])
    }

    pub(crate) fn number(self, name: &str) -> Result<u32, OpError> {
        let number = self.required(name)?.as_u64().and_then(|number| number.try_into().ok());
        number.ok_or_else(|| OpError::malformed(format_args!("{name} is not a number")))
    }

    pub(crate) fn bytes(self, name: &str) -> Result<Vec<u8>, OpError> {
        bytes(self.required(name)?)
    }

    pub(crate) fn optional_bytes(self, name: &str) -> Result<Option<Vec<u8>>, OpError> {
        self.get(name).map(bytes).transpose()
    }

    /// The bytes of a secret key.
    pub(crate) fn secret<const N: usize>(self, name: &str) -> Result<[u8; N], OpError> {
        secret(self.required(name)?)
    }

    /// Secret keys; none if the field is missing.
    pub(crate) fn secrets(self, name: &str) -> Result<Vec<[u8; 32]>, OpError> {
        self.get(name).and_then(Value::as_array).into_iter().flatten().map(secret).collect()
    }

    /// One of `choices`, or the default.
    pub(crate) fn choice<T: Copy>(
        self,
        name: &str,
        default: Option<T>,
        choices: [(&str, T); 2],
    ) -> Result<T, OpError> {
        let text = match (self.get(name), default) {
            (None, Some(default)) => return Ok(default),
            _ => self.required(name)?,
        };
        let chosen = choices.iter().find(|(choice, _)| text == choice);
        let (_, chosen) =
            chosen.ok_or_else(|| OpError::malformed(format_args!("{name}: {text}")))?;
        Ok(*chosen)
    }
}

fn bytes(value: &Value) -> Result<Vec<u8>, OpError> {
    let text = value.as_str().ok_or_else(|| OpError::malformed("bytes are written as hex"))?;
    hex::decode(text).map_err(OpError::malformed)
}

fn secret<const N: usize>(value: &Value) -> Result<[u8; N], OpError> {
    let bytes = bytes(value)?;
    let length = KeyError::Length { bytes: bytes.len(), expected: N };
    bytes.as_slice().try_into().map_err(|_| length.into())
}
