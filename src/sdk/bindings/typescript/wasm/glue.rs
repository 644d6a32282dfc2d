//! Converts the facade's types, and calls its methods by name. `../codegen/glue.rs` generates this
//! code.

use js_sys::{Array, Object, Reflect};
use oncekey_facade::{self as facade, OncekeyError};
use wasm_bindgen::prelude::*;

use crate::convert::{FromJs, ToJs};

include!(concat!(env!("OUT_DIR"), "/glue.rs"));

/// Removes the first of the `arguments`, and converts it. The error has its `name`, but never its
/// value.
fn next_argument<T: FromJs>(arguments: &Array, name: &str) -> Result<T, OncekeyError> {
    T::from_js(arguments.shift()).ok_or_else(|| OncekeyError::InvalidArgument {
        detail: format!("the argument {name} does not have its declared type"),
    })
}

fn unknown_method(name: &str) -> OncekeyError {
    OncekeyError::InvalidArgument { detail: format!("there is no method {name}") }
}

fn object(fields: &[(&str, JsValue)]) -> JsValue {
    let object = Object::new();
    for (name, value) in fields {
        // Setting a property of a new object cannot fail.
        Reflect::set(&object, &JsValue::from_str(name), value).ok();
    }
    object.into()
}

fn field<T: FromJs>(object: &JsValue, name: &str) -> Option<T> {
    T::from_js(Reflect::get(object, &JsValue::from_str(name)).ok()?)
}

fn exactly_one<T, const N: usize>(candidates: [Option<T>; N]) -> Option<T> {
    let mut present = Vec::from_iter(candidates.into_iter().flatten());
    if present.len() == 1 { present.pop() } else { None }
}
