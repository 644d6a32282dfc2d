//! Converts the basic types to and from JavaScript values.
//!
//! We do not use serde. It would need attributes all over the facade to make a `Date` or a
//! `Uint8Array`, and its errors quote the value, which may be a passphrase.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use js_sys::{Array, Date, Uint8Array};
use wasm_bindgen::prelude::*;

pub(crate) trait ToJs {
    fn to_js(&self) -> JsValue;
}

pub(crate) trait FromJs: Sized {
    /// Returns `None` for a value of another type.
    fn from_js(value: JsValue) -> Option<Self>;
}

/// Implements both traits, each with one expression.
macro_rules! convert {
    ($type:ty, |$rust:ident| $to:expr, |$js:ident| $from:expr) => {
        impl ToJs for $type {
            fn to_js(&self) -> JsValue {
                let $rust = self;
                JsValue::from($to)
            }
        }

        impl FromJs for $type {
            fn from_js($js: JsValue) -> Option<Self> {
                $from
            }
        }
    };
}

convert!(bool, |flag| *flag, |value| value.as_bool());
convert!(String, |string| string, |value| value.as_string());
// Parsing the number's text accepts only whole numbers in range. A cast would turn -1 or 1.5 into
// the id of another device.
convert!(u32, |number| *number, |value| value.as_f64()?.to_string().parse().ok());
convert!(Vec<u8>, |bytes| Uint8Array::from(&bytes[..]), |value| value
    .dyn_ref()
    .map(Uint8Array::to_vec));
convert!(Duration, |duration| duration.as_millis() as f64, |value| {
    Duration::try_from_secs_f64(value.as_f64()? / 1000.0).ok()
});
convert!(
    SystemTime,
    |time| Date::new(&time.duration_since(UNIX_EPOCH).unwrap_or_default().to_js()),
    |value| {
        let seconds = value.dyn_ref::<Date>()?.get_time() / 1000.0;
        UNIX_EPOCH.checked_add(Duration::try_from_secs_f64(seconds).ok()?)
    }
);

impl ToJs for () {
    fn to_js(&self) -> JsValue {
        JsValue::UNDEFINED
    }
}

impl<T: ToJs> ToJs for Option<T> {
    fn to_js(&self) -> JsValue {
        self.as_ref().map_or(JsValue::UNDEFINED, T::to_js)
    }
}

impl<T: FromJs> FromJs for Option<T> {
    fn from_js(value: JsValue) -> Option<Self> {
        if value.is_undefined() { Some(None) } else { T::from_js(value).map(Some) }
    }
}

impl<T: ToJs> ToJs for Vec<T> {
    fn to_js(&self) -> JsValue {
        self.iter().map(T::to_js).collect::<Array>().into()
    }
}

impl<T: FromJs> FromJs for Vec<T> {
    fn from_js(value: JsValue) -> Option<Self> {
        value.dyn_ref::<Array>()?.iter().map(T::from_js).collect()
    }
}
