//! Converts values to and from those of JavaScript.
//!
//! serde would need attributes all over the facade to make a `Date` or a `Uint8Array`, and its errors quote the value,
//! which may be a passphrase.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use js_sys::{Array, Date, Object, Reflect, Uint8Array};
use oncekey_facade::OncekeyError;
use wasm_bindgen::prelude::*;

pub(crate) trait ToJs {
    fn to_js(&self) -> JsValue;
}

pub(crate) trait FromJs: Sized {
    /// Returns `None` for a value of another type.
    fn from_js(value: JsValue) -> Option<Self>;
}

/// Converts the argument `name`.
pub(crate) fn named<T: FromJs>(name: &str, value: JsValue) -> Result<T, OncekeyError> {
    T::from_js(value).ok_or_else(|| OncekeyError::InvalidArgument {
        detail: format!("the argument {} does not have its declared type", camel_case(name)),
    })
}

pub(crate) fn camel_case(name: &str) -> String {
    let mut words = name.split('_');
    let first = words.next().unwrap_or_default().to_owned();
    words.fold(first, |name, word| name + &word[..1].to_ascii_uppercase() + &word[1..])
}

pub(crate) fn object(fields: &[(&str, JsValue)]) -> JsValue {
    let object = Object::new();
    for (name, value) in fields {
        // A new object takes every property.
        Reflect::set(&object, &camel_case(name).into(), value).ok();
    }
    object.into()
}

pub(crate) fn field<T: FromJs>(object: &JsValue, name: &str) -> Option<T> {
    T::from_js(Reflect::get(object, &camel_case(name).into()).ok()?)
}

/// Implements both traits, each with one expression.
macro_rules! convert {
    ($type:ty, |$it:ident| $to:expr, |$value:ident| $from:expr) => {
        impl ToJs for $type {
            fn to_js(&self) -> JsValue {
                let $it = self;
                JsValue::from($to)
            }
        }

        impl FromJs for $type {
            fn from_js($value: JsValue) -> Option<Self> {
                $from
            }
        }
    };
}

pub(crate) use convert;

convert!(bool, |it| *it, |value| value.as_bool());
convert!(String, |it| it, |value| value.as_string());
// A cast would turn -1 or 1.5 into the number of another device.
convert!(u32, |it| *it, |value| value.as_f64()?.to_string().parse().ok());
convert!(Vec<u8>, |it| Uint8Array::from(&it[..]), |value| value.dyn_ref().map(Uint8Array::to_vec));
convert!(Duration, |time| time.as_millis() as f64, |value| {
    Duration::try_from_secs_f64(value.as_f64()? / 1000.0).ok()
});
convert!(
    SystemTime,
    |it| Date::new(&it.duration_since(UNIX_EPOCH).unwrap_or_default().to_js()),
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
