//! Reads the points of an upsert. Each point is checked and encoded when it is read, because the encoded
//! points take much less memory than their parsed JSON values.

use flotilla_model::action::WriteMode;
use flotilla_model::parse_memory::{take_memory, with_temporary_memory};
use flotilla_model::record::Record;
use flotilla_proto::convert::{record_from_encoded, record_to_encoded};
use serde::de::{DeserializeSeed, Error, IgnoredAny, MapAccess, SeqAccess};
use serde::{Deserialize, Deserializer};

use crate::call::NoShardKey;
use crate::failure::{Failure, INVALID_BODY};
use crate::filter::{FilterJson, IndexedPaths};
use crate::ids::PointId;
use crate::maps::inserted;
use crate::metered::MemberName;
use crate::payload::{PayloadJson, written_payload};
use crate::target::TargetCollection;
use crate::vectors::{Document, VectorInputs, VectorJson};
use crate::visitor::{impl_deserialize, impl_seed};
use crate::write::{PointDocument, PointWrite, RecordBatch};

/// An unknown member is an error: with a misspelled `payload`, the upsert would remove the stored one.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct PointJson {
    id: PointId,
    /// Optional if the collection has a derived vector.
    #[serde(alias = "vectors")]
    vector: Option<VectorInputs>,
    #[serde(default, deserialize_with = "written_payload")]
    payload: Option<PayloadJson>,
    // The other members of a point from a scroll or a search.
    #[serde(default, rename = "version")]
    _version: IgnoredAny,
    #[serde(default, rename = "score")]
    _score: IgnoredAny,
    #[serde(default, rename = "order_value")]
    _order_value: IgnoredAny,
    #[serde(default, rename = "shard_key")]
    _shard_key: IgnoredAny,
}

/// Points in columns.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ColumnsJson {
    ids: Vec<PointId>,
    vectors: VectorColumns,
    payloads: Option<Vec<Option<EncodedPayload>>>,
}

/// A payload as an encoded record. Many nested payloads would take much more memory in their parsed form.
#[derive(Debug)]
struct EncodedPayload(Vec<u8>);

impl<'de> Deserialize<'de> for EncodedPayload {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<EncodedPayload, D::Error> {
        let encoded = with_temporary_memory(|| {
            let PayloadJson(payload) = written_payload(deserializer)?;
            Ok::<_, D::Error>(record_to_encoded(&Record { payload, ..Record::new(0) }))
        })?;
        take_memory(encoded.capacity());
        Ok(EncodedPayload(encoded))
    }
}

impl EncodedPayload {
    fn decode(self) -> Result<PayloadJson, String> {
        let record = record_from_encoded(|| "batch".to_owned(), &self.0);
        record.map(|record| PayloadJson(record.payload)).map_err(|violation| violation.to_string())
    }
}

/// The vectors of all points, or those of each name.
#[derive(Debug)]
enum VectorColumns {
    Unnamed(Vec<VectorJson>),
    Named(Vec<(String, Vec<VectorJson>)>),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum UpdateMode {
    #[default]
    Upsert,
    InsertOnly,
    UpdateOnly,
}

/// Reads an upsert. The inner error is that of the first invalid point.
pub(super) struct UpsertSeed(pub(super) TargetCollection);

impl_seed! {
    UpsertSeed => Result<PointWrite, Failure>, by deserialize_map,
    "an object with the member `points` or `batch`";

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut encoder = PointEncoder {
            indexed_paths: IndexedPaths::of(&self.0),
            collection: self.0,
            batches: Vec::new(),
            documents: Vec::new(),
            count: 0,
            failure: None,
        };
        let mut mode = UpdateMode::default();
        let mut has_points = false;
        let mut condition = None;
        while let Some(name) = map.next_key::<MemberName>()? {
            match &*name {
                "points" => map.next_value_seed(&mut encoder)?,
                "batch" => encoder.add_columns(map.next_value()?).map_err(A::Error::custom)?,
                "update_mode" => mode = map.next_value::<Option<UpdateMode>>()?.unwrap_or_default(),
                "update_filter" => {
                    let filter = map.next_value::<Option<FilterJson>>()?.unwrap_or_default();
                    match filter.convert(&encoder.collection) {
                        Ok(filter) => condition = filter,
                        Err(failure) => encoder.failure = encoder.failure.take().or(Some(failure)),
                    }
                }
                "shard_key" => {
                    map.next_value::<NoShardKey>()?;
                }
                other => skip_parameter(other, &mut map)?,
            }
            has_points |= matches!(&*name, "points" | "batch");
        }
        if !has_points {
            return Err(A::Error::missing_field("points"));
        }
        if encoder.count == 0 {
            encoder.failure.get_or_insert_with(Failure::empty_update);
        }
        let mode = match mode {
            UpdateMode::Upsert => WriteMode::Upsert,
            UpdateMode::InsertOnly => WriteMode::InsertOnly,
            UpdateMode::UpdateOnly => WriteMode::UpdateOnly,
        };
        let PointEncoder { batches, documents, failure, .. } = encoder;
        Ok(failure.map_or(Ok(PointWrite::Upsert { mode, batches, documents, condition }), Err))
    }
}

/// Skips a parameter of the URL that a client has put into the body. Any other member could be a misspelled
/// condition.
pub(super) fn skip_parameter<'de, A: MapAccess<'de>>(name: &str, map: &mut A) -> Result<(), A::Error> {
    match name {
        "wait" | "ordering" | "timeout" | "collection_name" => map.next_value::<IgnoredAny>().map(drop),
        _ => Err(A::Error::custom(format!("unknown field `{name:.255}`: correct its name, or remove it"))),
    }
}

struct PointEncoder {
    indexed_paths: IndexedPaths,
    collection: TargetCollection,
    batches: Vec<RecordBatch>,
    documents: Vec<PointDocument>,
    /// Number of encoded points.
    count: usize,
    /// The first error. No further points are encoded after it.
    failure: Option<Failure>,
}

impl_seed! {
    &mut PointEncoder => (), by deserialize_seq, "a list of points";

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        while self.failure.is_none() {
            if list.next_element_seed(PointSeed(self))?.is_none() {
                return Ok(());
            }
        }
        while list.next_element::<IgnoredAny>()?.is_some() {}
        Ok(())
    }
}

/// Reads one point and adds it to the encoder.
struct PointSeed<'a>(&'a mut PointEncoder);

impl<'de> DeserializeSeed<'de> for PointSeed<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        let bytes = with_temporary_memory(|| match PointJson::deserialize(deserializer)? {
            PointJson { vector: None, .. } if self.0.collection.embeddings.is_empty() => {
                Err(D::Error::missing_field("vector"))
            }
            PointJson { id, vector, payload, .. } => Ok(self.0.add(id, vector, payload)),
        });
        // Only the vectors of a point have validation errors. The path has the form of Qdrant's errors.
        take_memory(bytes.map_err(
            |error| match error.to_string().strip_prefix(&format!("{INVALID_BODY}[")) {
                Some(rest) => {
                    D::Error::custom(format!("{INVALID_BODY}[points[{}].vector.?.{rest}", self.0.count))
                }
                None => error,
            },
        )?);
        Ok(())
    }
}

impl PointEncoder {
    /// Returns the memory of the encoded point, in bytes.
    fn add(&mut self, id: PointId, vector: Option<VectorInputs>, payload: Option<PayloadJson>) -> usize {
        let earlier_documents = self.documents.len();
        match self.checked_record(id, vector, payload) {
            Ok(record) => {
                let encoded = record_to_encoded(&record);
                let batch = RecordBatch::open(&mut self.batches);
                batch.push(&encoded);
                batch.warning = batch.warning.take().or_else(|| self.indexed_paths.warning(&record.payload));
                self.count += 1;
                let documents = self.documents[earlier_documents..].iter().map(
                    |PointDocument { using, document, .. }| {
                        size_of::<(PointDocument, Document)>()
                            + using.len()
                            + document.text.len()
                            + document.model.len()
                    },
                );
                encoded.len() + size_of::<usize>() + documents.sum::<usize>()
            }
            Err(failure) => {
                self.failure = self.failure.take().or(Some(failure));
                0
            }
        }
    }

    fn checked_record(
        &mut self,
        id: PointId,
        vector: Option<VectorInputs>,
        payload: Option<PayloadJson>,
    ) -> Result<Record, Failure> {
        let mut record = Record::new(id.0);
        for (name, input) in vector.unwrap_or_default().0 {
            let mut vector = match input {
                VectorJson::Vector(vector) => vector,
                VectorJson::Document(document) => {
                    self.documents.push(PointDocument { point: self.count, using: name, document });
                    continue;
                }
            };
            let field = self.collection.vector(&name)?;
            field.fit(format_args!("points[{}].vector", self.count), &mut vector)?;
            self.collection.strict_mode.check_vector(field.stored, &vector)?;
            record.vectors.insert(field.stored.to_owned(), vector);
        }
        record.payload = payload.unwrap_or_default().0;
        let checked = self.collection.check_record_at(self.count, &record);
        checked.map_err(|violation| self.collection.violation(&violation))?;
        Ok(record)
    }

    /// Adds points in columns.
    ///
    /// # Errors
    /// The text of the validation error, if the columns have different lengths.
    fn add_columns(&mut self, columns: ColumnsJson) -> Result<(), String> {
        let ColumnsJson { ids, vectors, payloads } = columns;
        let count = ids.len();
        let mut columns = match vectors {
            VectorColumns::Unnamed(vectors) => vec![(String::new(), vectors.into_iter())],
            VectorColumns::Named(columns) => {
                columns.into_iter().map(|(name, vectors)| (name, vectors.into_iter())).collect()
            }
        };
        columns.iter().try_for_each(|(_, vectors)| check_length("vectors", vectors.len(), count))?;
        payloads.as_ref().map_or(Ok(()), |payloads| check_length("payloads", payloads.len(), count))?;
        let mut payloads = payloads.unwrap_or_default().into_iter();
        for id in ids {
            if self.failure.is_some() {
                break;
            }
            let vectors =
                columns.iter_mut().filter_map(|(name, vectors)| Some((name.clone(), vectors.next()?)));
            let vector = Some(VectorInputs(inserted(vectors)));
            let payload = payloads.next().flatten().map(EncodedPayload::decode).transpose()?;
            take_memory(self.add(id, vector, payload));
        }
        Ok(())
    }
}

fn check_length(column: &str, len: usize, count: usize) -> Result<(), String> {
    if len == count {
        return Ok(());
    }
    Err(format!("{INVALID_BODY}[batch.{column}: expected {count} elements, as in `ids`, got {len}]"))
}

impl_deserialize! {
    VectorColumns by deserialize_any, "a list of vectors, or an object with such lists by name";

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<VectorColumns, A::Error> {
        let mut vectors = Vec::new();
        while let Some(vector) = list.next_element()? {
            vectors.push(vector);
        }
        Ok(VectorColumns::Unnamed(vectors))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<VectorColumns, A::Error> {
        let mut columns = Vec::new();
        while let Some(column) = map.next_entry()? {
            columns.push(column);
        }
        Ok(VectorColumns::Named(columns))
    }
}
