//! How results of endpoints become messages.

use prost::Message;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// A message that contains the result of an endpoint.
pub(super) trait ResponseMessage: Message {
    /// The type of the result in JSON.
    type Result: DeserializeOwned;

    /// Creates the message. `time` is the processing time in seconds.
    fn from_result(result: Self::Result, time: f64) -> Self;
}

/// Returns the number of a value of an enum. Returns `None` if `name` is not a text or has no number.
pub(super) fn enum_number(name: &Value, names: &[&str]) -> Option<i32> {
    let name = name.as_str()?;
    names.iter().position(|other| *other == name).and_then(|index| i32::try_from(index).ok())
}
