//! How messages become calls of endpoints.

use prost::Message;

use crate::body_value::BodyValue;
use crate::call::Parameters;
use crate::messages::ShardKeySelector;

/// The names of the values of `Memory`, by number.
pub(super) const MEMORIES: &[&str] = &["", "cold", "cached", "pinned"];

/// A message that becomes a call of an endpoint.
pub(super) trait RequestMessage: Message + Default {
    fn into_request(self) -> EndpointRequest;
}

/// The content of a call of an endpoint.
pub(super) struct EndpointRequest {
    /// The variable parts of the path.
    pub(super) path: Vec<String>,
    pub(super) parameters: Parameters,
    pub(super) body: BodyValue,
}

impl EndpointRequest {
    /// Creates a request to a collection. `timeout` is in seconds.
    pub(super) fn new(collection: String, timeout: Option<u64>, body: BodyValue) -> EndpointRequest {
        EndpointRequest { path: vec![collection], parameters: Parameters { waits: false, timeout }, body }
    }

    /// Creates a request that concerns no single collection.
    pub(super) fn without_collection() -> EndpointRequest {
        EndpointRequest { path: Vec::new(), parameters: Parameters::default(), body: BodyValue::Null }
    }

    /// Adds the name of a field or of a vector to the path.
    pub(super) fn for_part(mut self, name: String) -> EndpointRequest {
        self.path.push(name);
        self
    }

    /// Sets whether the client waits until a write is completed.
    pub(super) fn waiting(mut self, waits: Option<bool>) -> EndpointRequest {
        self.parameters.waits = waits.unwrap_or(false);
        self
    }
}

/// Returns the name of a value of an enum. Returns the number itself if it has no name, which the endpoint
/// then rejects.
pub(super) fn enum_name(number: i32, names: &[&'static str]) -> BodyValue {
    match usize::try_from(number).ok().and_then(|index| names.get(index)) {
        Some(name) => (*name).into(),
        None => i64::from(number).into(),
    }
}

/// Like [`enum_name`], but an absent value, and the value 0 with an empty name, result in no member.
pub(super) fn enum_body(number: impl Into<Option<i32>>, names: &[&'static str]) -> Option<BodyValue> {
    let number = number.into().filter(|number| *number != 0 || names.first() != Some(&""))?;
    Some(enum_name(number, names))
}

/// Returns the member `shard_key`, which endpoints reject if it has a value.
pub(super) fn shard_key(selector: Option<ShardKeySelector>) -> Option<BodyValue> {
    let selector = selector?;
    let has_key = !selector.shard_keys.is_empty() || selector.fallback.is_some();
    has_key.then(|| true.into())
}
