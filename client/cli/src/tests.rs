use flotilla_model::record::Payload;

use crate::json;

/// Parses the arguments of one command like the real command line.
pub(crate) fn parsed<T: clap::Args>(arguments: &[String]) -> anyhow::Result<T> {
    let command = T::augment_args(clap::Command::new("flotilla").no_binary_name(true));
    Ok(T::from_arg_matches(&command.try_get_matches_from(arguments)?)?)
}

/// Parses a payload from a JSON object.
pub(crate) fn payload(text: &str) -> Payload {
    let serde_json::Value::Object(fields) = serde_json::from_str(text).unwrap() else { panic!("{text}") };
    json::payload_from(fields)
}
