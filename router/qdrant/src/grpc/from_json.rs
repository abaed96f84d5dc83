//! How small results of endpoints become messages. The server itself has written the JSON text, so a missing
//! member is no error.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::maps::inserted;
use crate::settings::members;

/// A part of a response with a counterpart in JSON.
pub(super) trait FromJson: Sized {
    /// Returns `None` for a value of another type, such as null.
    fn from_json(json: &Value) -> Option<Self>;
}

/// Implements [`FromJson`] for messages that are objects. The table has the form of `impl_objects`, but its
/// functions do not apply.
macro_rules! impl_parsed_objects {
    (@member $json:ident $field:ident) => { &$json[stringify!($field)] };
    (@member $json:ident $field:ident $name:literal) => { &$json[$name] };
    ($($message:ty => {
        $($field:ident $(as $name:literal)? $(in $names:ident)? $(= $function:ident $inputs:tt)?),*
    })*) => {
        $(impl FromJson for $message {
            fn from_json(json: &Value) -> Option<Self> {
                json.is_object().then(|| Self {
                    $($field: {
                        let member = impl_parsed_objects!(@member json $field $($name)?);
                        $(let member = &Value::from($names.iter().position(|name| member == name));)?
                        parsed(member)
                    }),*
                })
            }
        })*
    };
}

/// Implements [`FromJson`] with one expression for each type.
macro_rules! impl_parsed_values {
    ($($type:ty => |$json:ident| $parsed:expr;)*) => {
        $(impl FromJson for $type {
            fn from_json($json: &Value) -> Option<Self> {
                $parsed
            }
        })*
    };
}

pub(super) use {impl_parsed_objects, impl_parsed_values};

impl_parsed_values! {
    bool => |json| json.as_bool();
    i32 => |json| json.as_i64()?.try_into().ok();
    i64 => |json| json.as_i64();
    u32 => |json| json.as_u64().map(|number| number.try_into().unwrap_or(u32::MAX));
    u64 => |json| json.as_u64();
    f32 => |json| Some(json.as_f64()? as f32);
    f64 => |json| json.as_f64();
    String => |json| json.as_str().map(str::to_owned);
    // Qdrant shows UTC without a zone.
    prost_types::Timestamp => |json| format!("{}Z", json.as_str()?).parse().ok();
}

impl<T: FromJson> FromJson for Option<T> {
    fn from_json(json: &Value) -> Option<Self> {
        T::from_json(json).map(Some)
    }
}

impl<T: FromJson> FromJson for Vec<T> {
    fn from_json(json: &Value) -> Option<Self> {
        Some(json.as_array()?.iter().filter_map(T::from_json).collect())
    }
}

impl<T: FromJson> FromJson for BTreeMap<String, T> {
    fn from_json(json: &Value) -> Option<Self> {
        let entries = members(json).filter_map(|(name, value)| Some((name.clone(), T::from_json(value)?)));
        json.is_object().then(|| inserted(entries))
    }
}

/// Returns the value of a field, or its default.
pub(super) fn parsed<T: FromJson + Default>(json: &Value) -> T {
    T::from_json(json).unwrap_or_default()
}
