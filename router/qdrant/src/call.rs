//! A call of the REST API: its path, its parameters and its body. The gRPC API makes the same calls.

use std::marker::PhantomData;
use std::sync::{Arc, Mutex, PoisonError};

use axum::body::Body;
use axum::http::{HeaderMap, StatusCode};
use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_model::parse_memory::{DecodingLimit, PARSED_BASE_BYTES, with_reservations};
use flotilla_port::decoded_size::CATALOGUE_CHANGE_COPIES;
use flotilla_port::schedule;
use flotilla_proto::access::Right;
use percent_encoding::percent_decode_str;
use serde::de::{DeserializeOwned, DeserializeSeed, Error, IgnoredAny};
use serde::{Deserialize, Deserializer, Serialize};

use crate::backend::Backend;
use crate::body::JsonBody;
use crate::body_value::BodyValue;
use crate::failure::Failure;
use crate::filter::FilterJson;
use crate::list_encoder::{ListForm, ListFormat, MessageEncoder};
use crate::metered::{Metered, reserve};
use crate::state::SharedState;
use crate::strict_mode::check_limit;
use crate::target::TargetCollection;

/// A call of an identified caller that may use the endpoint.
pub(crate) struct RestCall {
    pub(crate) backend: Backend,
    /// The variable parts of the path, for example the name of the collection.
    pub(crate) path: Vec<String>,
    pub(crate) parameters: Parameters,
    /// All parameters, as in the URL.
    pub(crate) query: String,
    pub(crate) state: Arc<SharedState>,
    pub(crate) headers: HeaderMap,
    /// In a mutex, because other threads must not share a body. Nothing waits for it.
    pub(crate) body: Mutex<CallBody>,
    /// The right that the endpoint requires.
    pub(crate) right: Right,
    /// For a gRPC call: encodes points without JSON.
    pub(crate) messages: Option<&'static MessageEncoder>,
}

/// The body of a call.
pub(crate) enum CallBody {
    /// In JSON.
    Json(Body),
    /// From a gRPC message of this size in bytes.
    Message(BodyValue, usize),
}

impl RestCall {
    /// Returns a variable part of the path.
    pub(crate) fn path_part(&self, index: usize) -> &str {
        self.path.get(index).map_or("", String::as_str)
    }

    /// Returns the decoded value of a parameter that only some endpoints have.
    pub(crate) fn parameter(&self, name: &str) -> Option<String> {
        let value = self.query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))?;
        Some(percent_decode_str(value).decode_utf8_lossy().into_owned())
    }

    /// Opens the collection that the path names.
    pub(crate) async fn collection(&self) -> Result<TargetCollection, Failure> {
        let collection = TargetCollection::open(&self.backend, self.path_part(0)).await?;
        if self.right != Right::Admin {
            check_limit("timeout", self.parameters.timeout, collection.strict_mode.max_timeout)?;
        }
        Ok(collection)
    }

    /// Applies the strict mode to a read with this filter and limit.
    pub(crate) fn admit_read(
        &self,
        collection: &TargetCollection,
        filter: Option<&FilterJson>,
        limit: Option<usize>,
    ) -> Result<(), Failure> {
        let cost = collection.strict_mode.check_read(collection, filter, limit)?;
        self.state.usage.charge_read(collection, cost)
    }

    /// Receives the body of a call that writes no vectors.
    pub(crate) fn body(&mut self) -> impl Future<Output = Result<ReceivedBody, Failure>> {
        self.body_within(MESSAGE_BYTES_MAX)
    }

    /// Receives a body of at most `bytes_max` bytes, and at most the configured size. Waits until the request
    /// may parse it, so that other requests do not wait for a large body.
    pub(crate) async fn body_within(&mut self, bytes_max: usize) -> Result<ReceivedBody, Failure> {
        let (size, content) = match self.take_body() {
            CallBody::Json(body) => {
                let json = self.state.reader.read(&self.headers, body, bytes_max).await?;
                (json.len, BodyContent::Json(json))
            }
            CallBody::Message(value, size) => (size, BodyContent::Message(value)),
        };
        let (copies, reserve): (usize, fn(usize)) = if self.right == Right::Admin {
            (CATALOGUE_CHANGE_COPIES, |bytes| reserve(CATALOGUE_CHANGE_COPIES * bytes))
        } else {
            (1, reserve)
        };
        let limit = DecodingLimit::new(PARSED_BASE_BYTES / copies, size / copies);
        Ok(schedule::process(size, || ReceivedBody { content, limit, reserve }).await)
    }

    pub(crate) fn take_body(&mut self) -> CallBody {
        let body = self.body.get_mut().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(body, CallBody::Message(BodyValue::Null, 0))
    }

    pub(crate) fn list_format(&self, form: ListForm) -> ListFormat {
        ListFormat { form, messages: self.messages }
    }

    /// The result of a write.
    pub(crate) fn written(&self) -> UpdateResult {
        UpdateResult::new(self.parameters.waits)
    }
}

/// A complete body. Parsing is a separate step, so that no async code is compiled for each type of body.
pub(crate) struct ReceivedBody {
    content: BodyContent,
    limit: DecodingLimit,
    reserve: fn(usize),
}

enum BodyContent {
    Json(JsonBody),
    Message(BodyValue),
}

impl ReceivedBody {
    pub(crate) fn parse<T: DeserializeOwned>(self) -> Result<T, Failure> {
        self.parse_with(PhantomData, JsonBody::parse_joined)
    }

    /// Releases the memory of a large body while it is parsed.
    pub(crate) fn parse_large<S, T>(self, seed: S) -> Result<T, Failure>
    where
        S: for<'de> DeserializeSeed<'de, Value = T>,
    {
        self.parse_with(seed, JsonBody::parse_blocks)
    }

    fn parse_with<S, T>(
        self,
        seed: S,
        parse_json: fn(JsonBody, S) -> Result<T, Failure>,
    ) -> Result<T, Failure>
    where
        S: for<'de> DeserializeSeed<'de, Value = T>,
    {
        with_reservations(self.limit, self.reserve, || match self.content {
            BodyContent::Json(json) => parse_json(json, seed),
            BodyContent::Message(value) => Ok(seed.deserialize(Metered(value))?),
        })
        .map_err(Failure::bad_input)?
    }
}

/// A shard key in a request. It must be absent or null, because Flotilla has no shard keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct NoShardKey;

impl<'de> Deserialize<'de> for NoShardKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<NoShardKey, D::Error> {
        match Option::<IgnoredAny>::deserialize(deserializer)? {
            None => Ok(NoShardKey),
            Some(_) => Err(D::Error::custom("Flotilla does not support `shard_key`")),
        }
    }
}

/// A filter under a name that other interfaces use, such as the arguments of the Python client. Unknown
/// members have no effect, as in Qdrant, so the request would apply to all points.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct NoMisnamedFilter;

impl<'de> Deserialize<'de> for NoMisnamedFilter {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<NoMisnamedFilter, D::Error> {
        match Option::<IgnoredAny>::deserialize(deserializer)? {
            None => Ok(NoMisnamedFilter),
            Some(_) => Err(D::Error::custom("the member for a filter has the name `filter`")),
        }
    }
}

/// The result of a write. Flotilla always commits a write before it responds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct UpdateResult {
    operation_id: u64,
    status: &'static str,
}

impl UpdateResult {
    /// `is_completed`: whether the client asked for a completed write. Clients check this status.
    pub(crate) fn new(is_completed: bool) -> UpdateResult {
        UpdateResult { operation_id: 0, status: if is_completed { "completed" } else { "acknowledged" } }
    }
}

/// The parameters after the path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Parameters {
    /// Whether the client waits until a write is completed.
    pub(crate) waits: bool,
    /// In seconds.
    pub(crate) timeout: Option<u64>,
}

impl Parameters {
    /// Parses the parameters. Only checks `ordering` and `consistency`, because Flotilla always provides the
    /// strongest of them.
    pub(crate) fn parse(query: &str) -> Result<Parameters, Failure> {
        let mut parameters = Parameters::default();
        for (name, value) in query.split('&').filter_map(|parameter| parameter.split_once('=')) {
            match name {
                "wait" => {
                    parameters.waits =
                        value.parse().map_err(|_| invalid_parameter(name, value, "true or false"))?
                }
                "timeout" => match value.parse::<u64>() {
                    Err(_) => return Err(invalid_parameter(name, value, "a number of seconds")),
                    Ok(0) => {
                        let text = "Validation error in query parameters: [timeout: value 0 invalid, must be 1 or larger]";
                        return Err(Failure::new(StatusCode::UNPROCESSABLE_ENTITY, text));
                    }
                    Ok(seconds) => parameters.timeout = Some(seconds),
                },
                "ordering" if !matches!(value, "weak" | "medium" | "strong") => {
                    return Err(invalid_parameter(name, value, "weak, medium or strong"));
                }
                "consistency"
                    if !matches!(value, "majority" | "quorum" | "all")
                        && !matches!(value.parse::<u64>(), Ok(1..)) =>
                {
                    return Err(invalid_parameter(name, value, "majority, quorum, all or a number from 1"));
                }
                _ => {}
            }
        }
        Ok(parameters)
    }
}

pub(crate) fn invalid_parameter(name: &str, value: &str, expected: &str) -> Failure {
    let text = format!("Deserialize error in query parameters: {name}: expected {expected}, got {value:?}");
    Failure::new(StatusCode::BAD_REQUEST, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_parsed() {
        let parsed = |query| Parameters::parse(query).map_err(|failure| failure.code.as_u16());
        assert_eq!(parsed(""), Ok(Parameters::default()));
        assert_eq!(
            parsed("wait=true&ordering=weak&timeout=5"),
            Ok(Parameters { waits: true, timeout: Some(5) })
        );
        assert_eq!(parsed("wait=false&consistency=majority&x"), Ok(Parameters::default()));
        assert_eq!(
            (parsed("wait=yes"), parsed("timeout=-1"), parsed("timeout=0")),
            (Err(400), Err(400), Err(422))
        );
    }
}
