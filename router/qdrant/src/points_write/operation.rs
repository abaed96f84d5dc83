//! Changes of points in JSON, alone or in a list of operations. An unknown member is an error, because it
//! could be a misspelled condition.

use flotilla_meter as meter;
use flotilla_model::parse_memory::with_temporary_copies;
use flotilla_model::patch::Patch;
use flotilla_model::payload_change::PayloadChange;
use flotilla_model::record::{Payload, Value, Vector};
use flotilla_model::schema::FieldType;
use flotilla_port::decoded_size::PATCH_COPIES;
use serde::de::{Error, IgnoredAny, MapAccess, SeqAccess};
use serde::{Deserialize, Deserializer};

use super::encoder::{UpsertSeed, skip_parameter};
use crate::call::NoShardKey;
use crate::failure::Failure;
use crate::filter::{FilterJson, all};
use crate::ids::PointId;
use crate::json_path::JsonPath;
use crate::maps::inserted;
use crate::metered::MemberName;
use crate::payload::{PayloadJson, written_payload};
use crate::target::TargetCollection;
use crate::vectors::{VectorInputs, VectorJson};
use crate::visitor::impl_seed;
use crate::write::{PointDocument, PointWrite, Target};

/// The points to change: a list of ids, or a filter.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PointSelector {
    points: Option<Vec<PointId>>,
    filter: Option<FilterJson>,
    #[serde(default, rename = "shard_key")]
    _shard_key: NoShardKey,
    #[serde(default, rename = "wait")]
    _wait: IgnoredAny,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SetPayloadJson {
    #[serde(deserialize_with = "changed_payload")]
    payload: PayloadJson,
    /// The map to change; absent: the payload itself.
    key: Option<JsonPath>,
    points: Option<Vec<PointId>>,
    filter: Option<FilterJson>,
    #[serde(default, rename = "shard_key")]
    _shard_key: NoShardKey,
    #[serde(default, rename = "wait")]
    _wait: IgnoredAny,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DeletePayloadJson {
    keys: Vec<JsonPath>,
    points: Option<Vec<PointId>>,
    filter: Option<FilterJson>,
    #[serde(default, rename = "shard_key")]
    _shard_key: NoShardKey,
    #[serde(default, rename = "wait")]
    _wait: IgnoredAny,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DeleteVectorsJson {
    /// Names of vectors.
    #[serde(alias = "vectors")]
    vector: Vec<String>,
    points: Option<Vec<PointId>>,
    filter: Option<FilterJson>,
    #[serde(default, rename = "shard_key")]
    _shard_key: NoShardKey,
    #[serde(default, rename = "wait")]
    _wait: IgnoredAny,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct UpdateVectorsJson {
    points: Vec<PointVectors>,
    update_filter: Option<FilterJson>,
    #[serde(default, rename = "shard_key")]
    _shard_key: NoShardKey,
    #[serde(default, rename = "wait")]
    _wait: IgnoredAny,
}

#[derive(Debug, Deserialize)]
struct PointVectors {
    id: PointId,
    #[serde(alias = "vectors")]
    vector: VectorInputs,
}

fn changed_payload<'de, D: Deserializer<'de>>(deserializer: D) -> Result<PayloadJson, D::Error> {
    with_temporary_copies(PATCH_COPIES, || written_payload(deserializer))
}

/// Returns the points to change. Without a condition, a filter selects all points.
fn target(
    points: Option<Vec<PointId>>,
    filter: Option<FilterJson>,
    collection: &TargetCollection,
) -> Result<Target, Failure> {
    match (points, filter) {
        (Some(_), Some(_)) => Err(Failure::bad_input(
            "the request has both `points` and `filter`: put the ids into the filter, as `has_id`",
        )),
        (Some(ids), None) if ids.is_empty() => Err(Failure::empty_update()),
        (Some(ids), None) => Ok(Target::Ids(ids)),
        (None, Some(filter)) => {
            collection.strict_mode.check_write(collection, &filter)?;
            Ok(Target::Filter(filter.convert(collection)?.unwrap_or_else(|| all(Vec::new()).into())))
        }
        (None, None) => Err(Failure::bad_input("the request needs `points` or `filter`")),
    }
}

/// Returns a payload that only contains these entries at this path, to check their types.
fn nested_payload(collection: &TargetCollection, path: &JsonPath, entries: &Payload) -> Payload {
    let mut entries = entries.clone();
    let kind = path.dotted().and_then(|path| collection.fields.get(&path));
    if kind == Some(&FieldType::Geo) {
        // The request can change a single coordinate.
        for name in ["lat", "lon"] {
            entries.entry(name.to_owned()).or_insert(Value::Int(0));
        }
    }
    path.payload_with(entries)
}

impl PointSelector {
    pub(super) fn target(self, collection: &TargetCollection) -> Result<Target, Failure> {
        target(self.points, self.filter, collection)
    }

    pub(super) fn clear_payload(self, collection: &TargetCollection) -> Result<PointWrite, Failure> {
        PointWrite::change_payload(self.target(collection)?, PayloadChange::Replace(Payload::new()))
    }
}

impl SetPayloadJson {
    pub(super) fn set(self, collection: &TargetCollection) -> Result<PointWrite, Failure> {
        let target = target(self.points, self.filter, collection)?;
        let nested = self.key.as_ref().map(|path| nested_payload(collection, path, &self.payload.0));
        let checked = collection.check_payload("request", nested.as_ref().unwrap_or(&self.payload.0));
        checked.map_err(|violation| collection.violation(&violation))?;
        PointWrite::change_payload(target, PayloadChange::Merge { path: self.key, entries: self.payload.0 })
    }

    pub(super) fn overwrite(self, collection: &TargetCollection) -> Result<PointWrite, Failure> {
        let target = target(self.points, self.filter, collection)?;
        let checked = collection.check_payload("request", &self.payload.0);
        checked.map_err(|violation| collection.violation(&violation))?;
        PointWrite::change_payload(target, PayloadChange::Replace(self.payload.0))
    }
}

impl DeletePayloadJson {
    pub(super) fn prepare(self, collection: &TargetCollection) -> Result<PointWrite, Failure> {
        let target = target(self.points, self.filter, collection)?;
        PointWrite::change_payload(target, PayloadChange::Remove(self.keys))
    }
}

impl DeleteVectorsJson {
    pub(super) fn prepare(self, collection: &TargetCollection) -> Result<PointWrite, Failure> {
        if self.vector.is_empty() {
            return Err(Failure::invalid("vector", "must specify vector names to delete"));
        }
        let target = target(self.points, self.filter, collection)?;
        let stored =
            self.vector.iter().map(|name| collection.vector(name).map(|field| field.stored.to_owned()));
        let names = inserted(stored.collect::<Result<Vec<_>, Failure>>()?);
        Ok(PointWrite::DeleteVectors { target, names })
    }
}

impl UpdateVectorsJson {
    pub(super) fn prepare(self, collection: &TargetCollection) -> Result<PointWrite, Failure> {
        if self.points.is_empty() {
            return Err(Failure::invalid("points", "must specify points to update"));
        }
        let condition = self.update_filter.unwrap_or_default().convert(collection)?;
        let mut patches = Vec::with_capacity(self.points.len());
        let mut documents = Vec::new();
        for (index, PointVectors { id, vector }) in self.points.into_iter().enumerate() {
            meter::charge(200);
            if vector.0.values().all(|vector| *vector == VectorJson::Vector(Vector::Dense(Vec::new()))) {
                let reason = "must specify vectors to update for point";
                return Err(Failure::invalid(&format!("points[{index}].vector"), reason));
            }
            let mut patch = Patch::new(id.0);
            for (name, input) in vector.0 {
                let mut vector = match input {
                    VectorJson::Vector(vector) => vector,
                    VectorJson::Document(document) => {
                        documents.push(PointDocument { point: index, using: name, document });
                        continue;
                    }
                };
                let field = collection.vector(&name)?;
                field.fit(format_args!("points[{index}].vector"), &mut vector)?;
                collection.strict_mode.check_vector(field.stored, &vector)?;
                field.check("vector", &vector)?;
                patch.vectors.insert(field.stored.to_owned(), vector);
            }
            patches.push(patch);
        }
        Ok(PointWrite::UpdateVectors { patches, documents, condition })
    }
}

/// Reads a list of operations. The inner error is that of the first invalid operation.
pub(super) struct OperationsSeed(pub(super) TargetCollection);

/// The checked operations, or the first error.
type Operations = Result<Vec<PointWrite>, Failure>;

impl_seed! {
    OperationsSeed => Operations, by deserialize_map, "an object with the member `operations`";

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Operations, A::Error> {
        let mut operations = None;
        while let Some(name) = map.next_key::<MemberName>()? {
            match &*name {
                "operations" => operations = Some(map.next_value_seed(OperationList(&self.0))?),
                other => skip_parameter(other, &mut map)?,
            }
        }
        operations.ok_or_else(|| A::Error::missing_field("operations"))
    }
}

struct OperationList<'a>(&'a TargetCollection);

impl_seed! {
    OperationList<'_> => Operations, by deserialize_seq, "a list of operations";

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Operations, A::Error> {
        let mut operations: Operations = Ok(Vec::new());
        while let Some(operation) = list.next_element_seed(OperationSeed(self.0))? {
            operations = operations.and_then(|mut operations| {
                operations.push(operation?);
                Ok(operations)
            });
        }
        Ok(operations)
    }
}

/// Reads one operation: an object with a single member, which has the name of its kind.
struct OperationSeed<'a>(&'a TargetCollection);

impl_seed! {
    OperationSeed<'_> => Result<PointWrite, Failure>, by deserialize_map, "an operation";

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let collection = self.0;
        let kind = map.next_key::<MemberName>()?.unwrap_or_default();
        let operation = match &*kind {
            "upsert" => map.next_value_seed(UpsertSeed(collection.clone()))?,
            "delete" => map.next_value::<PointSelector>()?.target(collection).map(PointWrite::Delete),
            "set_payload" => map.next_value::<SetPayloadJson>()?.set(collection),
            "overwrite_payload" => map.next_value::<SetPayloadJson>()?.overwrite(collection),
            "delete_payload" => map.next_value::<DeletePayloadJson>()?.prepare(collection),
            "clear_payload" => map.next_value::<PointSelector>()?.clear_payload(collection),
            "update_vectors" => map.next_value::<UpdateVectorsJson>()?.prepare(collection),
            "delete_vectors" => map.next_value::<DeleteVectorsJson>()?.prepare(collection),
            kind => return Err(A::Error::custom(format!("unknown operation `{kind}`"))),
        };
        match map.next_key::<MemberName>()? {
            None => Ok(operation),
            Some(other) => Err(A::Error::custom(format!("an operation has one member, not also `{other}`"))),
        }
    }
}
