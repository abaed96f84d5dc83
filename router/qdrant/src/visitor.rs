//! Reads types with several forms in JSON. An untagged enum would buffer the value, and hide the reason why
//! it is invalid.

/// Implements `Deserialize` with these methods of a visitor. `by` precedes the method of the deserializer,
/// and the text describes the valid forms in errors.
macro_rules! impl_deserialize {
    ($type:ident $(<$item:ident>)? by $method:ident, $expected:expr; $($visit:item)+) => {
        impl<'de $(, $item: serde::Deserialize<'de>)?> serde::Deserialize<'de> for $type $(<$item>)? {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                struct FormVisitor<V>(std::marker::PhantomData<V>);
                impl<'de $(, $item: serde::Deserialize<'de>)?> serde::de::Visitor<'de>
                    for FormVisitor<$type $(<$item>)?>
                {
                    type Value = $type $(<$item>)?;

                    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                        f.write_str($expected)
                    }

                    $($visit)+
                }
                deserializer.$method(FormVisitor::<Self>(std::marker::PhantomData))
            }
        }
    };
}

/// Like [`impl_deserialize`], for a seed that is its own visitor.
macro_rules! impl_seed {
    ($seed:ty => $value:ty, by $method:ident, $expected:expr; $($visit:item)+) => {
        impl<'de> serde::de::DeserializeSeed<'de> for $seed {
            type Value = $value;

            fn deserialize<D: serde::Deserializer<'de>>(self, deserializer: D) -> Result<$value, D::Error> {
                deserializer.$method(self)
            }
        }

        impl<'de> serde::de::Visitor<'de> for $seed {
            type Value = $value;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str($expected)
            }

            $($visit)+
        }
    };
}

pub(crate) use {impl_deserialize, impl_seed};
