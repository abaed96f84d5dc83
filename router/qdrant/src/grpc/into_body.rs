//! How messages become bodies in the structure of the REST API. Most messages differ from their JSON form
//! only in some names, so tables describe them: one for each of the three shapes, and one for all others.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_proto::charged_input::ChargedInput;
use prost::Message;

use crate::body_value::BodyValue;

/// A part of a message with a counterpart in JSON.
pub(super) trait IntoBody: Sized {
    /// Returns `None` if an object omits the member.
    fn into_member(self) -> Option<BodyValue>;

    /// Returns null instead of an absent value.
    fn into_body(self) -> BodyValue {
        self.into_member().unwrap_or(BodyValue::Null)
    }
}

/// Implements [`IntoBody`] for messages that are objects. The endpoint checks the members in this order.
///
/// | entry | member |
/// |---|---|
/// | `field` | the field, with its own name |
/// | `field as "name"` | the field, with another name |
/// | `field in NAMES` | the name of the value of an enum |
/// | `name = function(field, ...)` | the result of the function |
macro_rules! impl_objects {
    (@name $field:ident) => { stringify!($field) };
    (@name $field:ident $name:literal) => { $name };
    (@value $this:ident.$field:ident) => { $this.$field };
    (@value $this:ident.$field:ident in $names:ident) => { enum_body($this.$field, $names) };
    (@value $this:ident.$field:ident = $function:ident($($input:ident),+)) => {
        $function($($this.$input),+)
    };
    (@impl $message:ty {
        $($field:ident $(as $name:literal)? $(in $names:ident)? $(= $function:ident $inputs:tt)?),*
    }) => {
        impl IntoBody for $message {
            fn into_member(self) -> Option<BodyValue> {
                Some(BodyValue::object([$((
                    impl_objects!(@name $field $($name)?),
                    impl_objects!(@value self.$field $(in $names)? $(= $function $inputs)?).into_member(),
                )),*]))
            }
        }
    };
    ($($($message:ty),+ => $fields:tt)*) => { $($(impl_objects!(@impl $message $fields);)+)* };
}

/// Implements [`IntoBody`] for messages that JSON replaces by one of their fields. `else` precedes the value
/// for a field that is not set.
macro_rules! impl_wrappers {
    ($($message:ident.$field:ident $(else $unset:expr)?,)*) => {
        $(impl IntoBody for $message {
            fn into_member(self) -> Option<BodyValue> {
                self.$field.into_member()$(.or(Some($unset)))?
            }
        })*
    };
}

/// Implements [`IntoBody`] for the enums of `oneof` fields. A variant becomes its content, or with `as` an
/// object with this one member. `in` precedes the names of an enum.
macro_rules! impl_oneofs {
    ($($oneof:ty => { $($variant:ident $(as $name:literal)? $(in $names:ident)?),+ })*) => {
        $(impl IntoBody for $oneof {
            fn into_member(self) -> Option<BodyValue> {
                match self {
                    $(Self::$variant(content) => {
                        $(let content = enum_body(content, $names);)?
                        content.into_member()$(.map(|value| BodyValue::member($name, value)))?
                    })+
                }
            }
        })*
    };
}

/// Implements [`IntoBody`] with a conversion to another type that implements it.
macro_rules! impl_conversions {
    ($($($type:ty),+ => |$value:pat_param| $converted:expr;)*) => {
        $($(impl IntoBody for $type {
            fn into_member(self) -> Option<BodyValue> {
                let $value = self;
                $converted.into_member()
            }
        })+)*
    };
}

pub(super) use {impl_conversions, impl_objects, impl_oneofs, impl_wrappers};

impl_conversions! {
    bool, i64, u32, u64, f32, f64, String, &str => |scalar| BodyValue::from(scalar);
    prost_types::Timestamp => |time| time.to_string();
}

impl IntoBody for BodyValue {
    fn into_member(self) -> Option<BodyValue> {
        Some(self)
    }
}

impl<T: IntoBody> IntoBody for Option<T> {
    fn into_member(self) -> Option<BodyValue> {
        self?.into_member()
    }
}

impl<T: IntoBody> IntoBody for Box<T> {
    fn into_member(self) -> Option<BodyValue> {
        T::into_member(*self)
    }
}

/// The components of vectors use [`BodyValue::Numbers`] instead, which is much faster.
impl<T: IntoBody + Send + 'static> IntoBody for Vec<T> {
    fn into_member(self) -> Option<BodyValue> {
        Some(BodyValue::list(self, T::into_body))
    }
}

impl<T: IntoBody> IntoBody for BTreeMap<String, T> {
    fn into_member(self) -> Option<BodyValue> {
        Some(BodyValue::map(self, T::into_body))
    }
}

/// Returns the name of a value of an enum. An empty name means that the value is not set. Returns the number
/// itself if it has no name, which the endpoint then rejects.
pub(super) fn enum_body(number: impl Into<Option<i32>>, names: &[&'static str]) -> Option<BodyValue> {
    let number = number.into()?;
    match usize::try_from(number).ok().and_then(|index| names.get(index)) {
        Some(&"") => None,
        Some(name) => name.into_member(),
        None => i64::from(number).into_member(),
    }
}

/// Decodes each message when the endpoint reads it. An invalid one becomes a text. The endpoint rejects the
/// text, and its error contains it.
pub(super) fn decoded_list<M: Message + Default + IntoBody>(messages: Vec<Bytes>) -> BodyValue {
    BodyValue::list(messages, |bytes| {
        M::decode(ChargedInput(bytes)).map_or_else(|error| error.to_string().into(), M::into_body)
    })
}

/// Omits an empty list.
pub(super) fn non_empty<T>(items: Vec<T>) -> Option<Vec<T>> {
    (!items.is_empty()).then_some(items)
}

/// Replaces an absent message by an empty one.
pub(super) fn or_default<T: Default>(message: Option<T>) -> T {
    message.unwrap_or_default()
}
