//! A small interface to the JSON parser: a [`Consumer`] receives a scalar, a list or an object.

use std::borrow::Cow;
use std::fmt;

use flotilla_meter as meter;
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

/// Floats below this number are exact integers if they have no fraction.
const EXACT_FLOAT_MAX: f64 = (1_u64 << 53) as f64;

/// The start of a JSON value.
#[derive(Clone, Copy, Debug, PartialEq, derive_more::Display)]
pub(super) enum Token<'a> {
    #[display("null")]
    Null,
    Bool(bool),
    Integer(i128),
    #[display("{_0:?}")]
    Float(f64),
    #[display("\"{_0:.64}\"")]
    Text(&'a str),
    #[display("a list")]
    List,
    #[display("an object")]
    Object,
}

impl Token<'_> {
    pub fn to_integer(self) -> Option<i128> {
        match self {
            Token::Integer(number) => Some(number),
            Token::Float(number) if number.fract() == 0.0 && number.abs() < EXACT_FLOAT_MAX => {
                Some(number as i128)
            }
            Token::Text(text) => text.parse().ok(),
            _ => None,
        }
    }

    pub fn to_f64(self) -> Option<f64> {
        match self {
            Token::Integer(number) => Some(number as f64),
            Token::Float(number) => Some(number),
            _ => None,
        }
    }

    pub fn to_f32(self) -> Option<f32> {
        self.to_f64().map(|number| number as f32).filter(|number| number.is_finite())
    }
}

/// A name in an object. It is only copied if it contains an escape.
#[derive(Deserialize)]
pub(super) struct Name<'a>(#[serde(borrow)] pub Cow<'a, str>);

/// Receives one JSON value. By default, each method rejects it.
pub(super) trait Consumer: Sized {
    type Output;

    /// Describes the valid values, such as "a list".
    fn expected(&self) -> String;

    fn mismatch<E: Error>(&self, token: Token) -> E {
        E::custom(format_args!("must be {}, got {token}", self.expected()))
    }

    fn scalar<E: Error>(self, token: Token) -> Result<Self::Output, E> {
        Err(self.mismatch(token))
    }

    fn list<'de, A: SeqAccess<'de>>(self, _: A) -> Result<Self::Output, A::Error> {
        Err(self.mismatch(Token::List))
    }

    fn object<'de, A: MapAccess<'de>>(self, _: A) -> Result<Self::Output, A::Error> {
        Err(self.mismatch(Token::Object))
    }
}

/// Passes the next value of the parser to a consumer.
pub(super) struct Seed<C>(pub C);

impl<'de, C: Consumer> DeserializeSeed<'de> for Seed<C> {
    type Value = C::Output;

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<C::Output, D::Error> {
        parser.deserialize_any(self)
    }
}

impl<'de, C: Consumer> Visitor<'de> for Seed<C> {
    type Value = C::Output;

    fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str(&self.0.expected())
    }

    fn visit_unit<E: Error>(self) -> Result<C::Output, E> {
        // The other values charge with their output.
        meter::charge(20);
        self.0.scalar(Token::Null)
    }

    fn visit_bool<E: Error>(self, flag: bool) -> Result<C::Output, E> {
        self.0.scalar(Token::Bool(flag))
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<C::Output, E> {
        self.0.scalar(Token::Integer(number.into()))
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<C::Output, E> {
        self.0.scalar(Token::Integer(number.into()))
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<C::Output, E> {
        self.0.scalar(Token::Float(number))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<C::Output, E> {
        self.0.scalar(Token::Text(text))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<C::Output, A::Error> {
        meter::charge(20);
        self.0.list(list)
    }

    fn visit_map<A: MapAccess<'de>>(self, object: A) -> Result<C::Output, A::Error> {
        meter::charge(20);
        self.0.object(object)
    }
}
