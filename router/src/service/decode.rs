//! Decodes the public messages to [`RecordRequest`]s. [`accept`] does not depend on the collection.

mod aggregate;
mod filter;
mod search;

use std::sync::Arc;

use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::action::{Change, Count, Get, PatchBatch, RecordContent, Scan, TableOptions, WriteMode};
use flotilla_model::limits::BATCH_MAX;
use flotilla_model::record::Key;
use flotilla_model::restriction::Restriction;
use flotilla_model::schema::{check_key, check_max, check_ttl};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::content_hash::{ReplacementHash, hash_message};
use flotilla_proto::convert::{
    WireEnum as _, change_from_wire, edit_from_wire, key_from_wire, patch_from_wire, scan_order_from_wire,
};
use flotilla_proto::v1::{delete_request, patch_request};
use flotilla_proto::{passed, v1};

pub use self::aggregate::Aggregate;
use self::filter::FilterDecoder;
pub(super) use self::search::SearchAction;
pub use self::search::{QueryMessage, SearchMessage};
use crate::nodes::read_options::ReadOptions;
use crate::records::replace::ReplaceBatch;
use crate::records::write::Write;
use crate::request::record_request::{Action, RecordRequest};
use crate::request::router::Decoded;
use crate::request::scope::ScopedRequest;

/// A message that requests the action `T`.
pub(super) trait Decode<T>: ScopedRequest {
    fn decode(self, filters: &mut FilterDecoder) -> Result<RecordRequest<T>, ApiError>;
}

/// Returns the request of an authorized message.
///
/// Every read and write of records passes this function once, from each API, and also within a batch or a
/// stream. So rules for all requests belong here.
pub(super) fn accept<T: Action>(
    message: impl Decode<T>,
    restriction: Option<&Arc<Restriction>>,
) -> Decoded<RecordRequest<T>> {
    let mut filters = FilterDecoder::default();
    let mut request = message.decode(&mut filters)?;
    if let Some(restriction) = restriction {
        request.restrict(restriction)?;
    }
    Ok((request, filters.memory))
}

/// Decodes the filter of a call without a restricted caller.
pub(super) fn decode_filter(
    filter: Option<v1::Filter>,
) -> Decoded<Option<Arc<flotilla_model::filter::Filter>>> {
    let mut filters = FilterDecoder::default();
    Ok((filters.decode(filter)?, filters.memory))
}

/// Another API has decoded the request.
impl<T: Action> Decode<T> for RecordRequest<T> {
    fn decode(self, _: &mut FilterDecoder) -> Result<RecordRequest<T>, ApiError> {
        Ok(self)
    }
}

impl Decode<Get> for v1::GetRequest {
    fn decode(self, _: &mut FilterDecoder) -> Result<RecordRequest<Get>, ApiError> {
        let v1::GetRequest { collection, keys, with_payload, with_vectors, read, fields } = self;
        let action =
            Get { keys: checked_keys(keys)?, content: RecordContent { with_payload, with_vectors, fields } };
        Ok(RecordRequest { collection, filter: None, read: ReadOptions::new(read.as_ref())?, action })
    }
}

impl Decode<Count> for v1::CountRequest {
    fn decode(self, filters: &mut FilterDecoder) -> Result<RecordRequest<Count>, ApiError> {
        let read = ReadOptions::new(self.read.as_ref())?;
        Ok(RecordRequest {
            collection: self.collection,
            filter: filters.decode(self.filter)?,
            read,
            action: Count,
        })
    }
}

impl Decode<Aggregate> for v1::AggregateRequest {
    fn decode(self, filters: &mut FilterDecoder) -> Result<RecordRequest<Aggregate>, ApiError> {
        let read = ReadOptions::new(self.read.as_ref())?;
        let action = Aggregate(self.aggregations);
        Ok(RecordRequest { collection: self.collection, filter: filters.decode(self.filter)?, read, action })
    }
}

impl Decode<Scan> for v1::ScanRequest {
    fn decode(self, filters: &mut FilterDecoder) -> Result<RecordRequest<Scan>, ApiError> {
        let v1::ScanRequest { limit, next, with_payload, with_vectors, fields, key_prefix, .. } = self;
        let read = ReadOptions::new(self.read.as_ref())?;
        let filter = filters.decode(self.filter)?;
        let order = scan_order_from_wire(&self.order_by, self.descending, self.order_from, &self.then_by)?;
        let from_key = self.from_key.map(|key| checked_key("from_key", key)).transpose()?;
        let before_key = self.before_key.map(|key| checked_key("before_key", key)).transpose()?;
        let table = self.table.map(|v1::TableOptions { schema, sorted, pin, split_rows }| TableOptions {
            schema,
            is_sorted: sorted,
            is_pinned: pin,
            split_rows,
        });
        let content = RecordContent { with_payload, with_vectors, fields };
        let action = Scan { limit, next, content, order, key_prefix, from_key, before_key, table };
        Ok(RecordRequest { collection: self.collection, filter, read, action })
    }
}

impl Decode<Write> for passed::UpsertRequest {
    fn decode(mut self, filters: &mut FilterDecoder) -> Result<RecordRequest<Write>, ApiError> {
        let mode =
            WriteMode::from_wire(self.mode).ok_or_else(|| Violation::range("mode", 0, 4, self.mode))?;
        check_ttl(self.ttl_ms)?;
        let table = checked_table(self.table, &self.records)?;
        let filter = filters.decode_for_hash(self.condition.as_mut())?;
        let sent_hash = self.condition.as_ref().map_or(0, hash_message);
        let write = Write::new(Change::Upsert { records: self.records, mode, ttl_ms: self.ttl_ms });
        let write = Write {
            id: self.request,
            sent_hash,
            sync_term: self.sync_term,
            undo_step: self.undo_step,
            table,
            embed_until: self.defer_embedding.then(tokio::time::Instant::now),
            ..write
        };
        Ok(RecordRequest::new(self.collection, filter, write))
    }
}

impl Decode<Write> for v1::DeleteRequest {
    fn decode(self, filters: &mut FilterDecoder) -> Result<RecordRequest<Write>, ApiError> {
        let (filter, sent_hash, change) = match self.target {
            None => return Err(Violation::new("target", "is missing: set keys or a filter").into()),
            Some(delete_request::Target::Keys(list)) => {
                // Only a write with an id needs the hash, and a longer list is invalid.
                let hashed = list.keys.iter().take(if self.request.is_some() { BATCH_MAX } else { 0 });
                let sent_hash = hashed.map(hash_message).fold(0, u64::wrapping_add);
                (None, sent_hash, Change::Delete(checked_keys(list.keys)?))
            }
            Some(delete_request::Target::Filter(mut sent)) => {
                let filter = filters.decode_for_hash(Some(&mut sent))?;
                (filter, hash_message(&sent), Change::DeleteMatching)
            }
        };
        let write = Write {
            id: self.request,
            sent_hash,
            sync_term: self.sync_term,
            undo_step: self.undo_step,
            ..Write::new(change)
        };
        Ok(RecordRequest::new(self.collection, filter, write))
    }
}

impl Decode<Write> for v1::PatchRequest {
    fn decode(self, filters: &mut FilterDecoder) -> Result<RecordRequest<Write>, ApiError> {
        let mut table = None;
        let (filter, sent_hash, change) = match self.target {
            None => return Err(Violation::new("target", "is missing: set patches or matching").into()),
            Some(patch_request::Target::Table(sent)) => {
                table = Some(sent);
                (None, 0, Change::Patch(PatchBatch::default()))
            }
            Some(patch_request::Target::Patches(v1::PatchList { patches, mut condition, change })) => {
                check_max("patches", "patches", BATCH_MAX, patches.len())?;
                let filter = filters.decode_for_hash(condition.as_mut())?;
                let hashes = condition.iter().map(hash_message).chain(change.iter().map(hash_message));
                let sent_hash = hashes.fold(0, u64::wrapping_add);
                let change = change.map(change_from_wire).transpose()?;
                let mut batch = PatchBatch { change, ..PatchBatch::default() };
                for (n, patch) in patches.into_iter().enumerate() {
                    batch.patches.push(patch_from_wire(&format!("patches[{n}]"), patch)?);
                }
                (filter, sent_hash, Change::Patch(batch))
            }
            Some(patch_request::Target::Matching(mut sent)) => {
                let filter =
                    sent.filter.as_mut().ok_or_else(|| Violation::new("matching.filter", "is missing"))?;
                let filter = filters.decode_for_hash(Some(filter))?;
                let sent_hash = hash_message(&sent);
                (filter, sent_hash, Change::PatchMatching(edit_from_wire("matching", sent.set, sent.unset)?))
            }
        };
        let write = Write {
            id: self.request,
            sent_hash,
            sync_term: self.sync_term,
            undo_step: self.undo_step,
            table,
            ..Write::new(change)
        };
        Ok(RecordRequest::new(self.collection, filter, write))
    }
}

impl Decode<ReplaceBatch> for passed::ReplaceRequest {
    fn decode(mut self, filters: &mut FilterDecoder) -> Result<RecordRequest<ReplaceBatch>, ApiError> {
        let filter = filters.decode_for_hash(self.filter.as_mut())?;
        let hash = self.filter.as_ref().map(ReplacementHash::new);
        let table = checked_table(self.table, &self.records)?;
        let batch = ReplaceBatch { id: self.request, hash, records: self.records, table, is_undo: false };
        Ok(RecordRequest::new(self.collection, filter, batch))
    }
}

fn checked_table(table: Bytes, records: &[Bytes]) -> Result<Option<Bytes>, Violation> {
    if !table.is_empty() && !records.is_empty() {
        return Err(Violation::new("table", "cannot be combined with records"));
    }
    Ok(Some(table).filter(|table| !table.is_empty()))
}

fn checked_key(location: &str, key: v1::Key) -> Result<Key, Violation> {
    let key = key_from_wire(location, Some(key))?;
    check_key(location, &key).map(|()| key)
}

fn checked_keys(keys: Vec<v1::Key>) -> Result<Vec<Key>, Violation> {
    check_max("keys", "keys", BATCH_MAX, keys.len())?;
    let keys = keys.into_iter().enumerate();
    keys.map(|(n, key)| checked_key("", key).map_err(|error| error.with_prefix(format!("keys[{n}]"))))
        .collect()
}

#[cfg(test)]
mod tests {
    use flotilla_model::filter::text;
    use flotilla_proto::convert::filter_to_wire;

    use super::*;

    fn deletion(target: delete_request::Target) -> Write {
        let request = Some(v1::RequestId { client: 1, serial: 1 });
        accept(v1::DeleteRequest { target: Some(target), request, ..Default::default() }, None)
            .unwrap()
            .0
            .action
    }

    /// Nodes store these hashes, and a retry can follow an upgrade.
    #[test]
    fn hash_covers_keys_as_sent_and_expressions_as_parsed() {
        let key = v1::Key { kind: Some(v1::key::Kind::Text("42".into())) };
        let write = deletion(delete_request::Target::Keys(v1::KeyList { keys: vec![key.clone()] }));
        assert!(matches!(write.change, Change::Delete(keys) if keys == [Key::Number(42)]));
        assert_eq!(write.sent_hash, hash_message(&key));

        let expression = v1::Filter { kind: Some(v1::filter::Kind::Expression("a = 1".into())) };
        let write = deletion(delete_request::Target::Filter(expression));
        assert_eq!(write.sent_hash, hash_message(&filter_to_wire(&text::parse("a = 1").unwrap())));
    }
}
