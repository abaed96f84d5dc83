//! Sends the writes of the model to a server, and converts responses and records back.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use flotilla_proto::v1;
use flotilla_proto::v1::filter::Kind;
use flotilla_tests::api::{self, Api};
use flotilla_tests::wait::eventually;
use futures::{Stream, stream};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tonic::{Code, Status};

use super::endpoint::DerivedVector;
use super::model::{Content, Counts, Edit, Item, Predicate, StoredRecord, Write};
use crate::tables;

/// Timeout of each wait. Other tests may keep the machine busy.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Whether the server or the connection has failed in a way that a retry can cure.
pub fn is_transient(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::ResourceExhausted)
        || status.source().is_some()
}

/// Repeats a call after transient errors. Panics after other ones.
pub async fn with_retries<T>(name: &str, mut call: impl AsyncFnMut() -> Result<T, Status>) -> T {
    let mut last_error = None;
    let result = eventually(name, TIMEOUT, async || match call().await {
        Ok(response) => Some(response),
        Err(status) => {
            assert!(is_transient(&status), "{name}: {status:?}");
            last_error = Some(status);
            None
        }
    });
    result.await.unwrap_or_else(|error| panic!("{error}: {last_error:?}"))
}

/// A write with its address. Each attempt sends the same request id.
#[derive(Clone, Debug)]
pub struct WriteRequest {
    pub collection: String,
    pub id: v1::RequestId,
    pub write: Write,
}

impl WriteRequest {
    pub async fn send(&self, client: &Api) -> Result<Counts, Status> {
        use v1::{delete_request, patch_request};
        let collection = self.collection.clone();
        let request = Some(self.id);
        match &self.write {
            Write::Upsert { mode, condition, records } => {
                let (records, table) = self.records_or_table(records.iter().map(record_to_wire).collect());
                let condition = condition.as_ref().map(filter_to_wire);
                let mode = (*mode).into();
                let upsert = v1::UpsertRequest {
                    collection,
                    records,
                    request,
                    mode,
                    ttl_ms: 0,
                    condition,
                    sync_term: 0,
                    defer_embedding: false,
                    undo_step: 0,
                    table,
                };
                let response = client.upsert(upsert).await?;
                Ok(counts(
                    &[("written", response.upserted), ("inserted", response.inserted)],
                    &response.conflicts,
                ))
            }
            Write::Patch { condition, patches } => {
                let patches = patches.iter().map(patch_to_wire).collect();
                let list = v1::PatchList {
                    patches,
                    condition: condition.as_ref().map(filter_to_wire),
                    change: None,
                };
                self.patch(client, patch_request::Target::Patches(list)).await
            }
            Write::PatchMatching(filter, edit) => {
                let v1::Patch { set, unset, .. } = edit_to_wire(edit);
                let matching = v1::PatchMatching { filter: Some(filter_to_wire(filter)), set, unset };
                self.patch(client, patch_request::Target::Matching(matching)).await
            }
            Write::Delete(keys) => {
                let keys = keys.iter().copied().map(api::number_key).collect();
                self.delete(client, delete_request::Target::Keys(v1::KeyList { keys })).await
            }
            Write::DeleteMatching(filter) => {
                self.delete(client, delete_request::Target::Filter(filter_to_wire(filter))).await
            }
            Write::Replace(..) => replace(client, stream::iter(self.replace_messages())).await,
        }
    }

    /// Every second request contains its records as a table, unless they have versions.
    fn records_or_table(&self, records: Vec<v1::Record>) -> (Vec<v1::Record>, Bytes) {
        if self.id.serial.is_multiple_of(2) || records.iter().any(|record| record.version != 0) {
            return (records, Bytes::new());
        }
        (Vec::new(), tables::encode(&records, 3).concat().into())
    }

    async fn patch(&self, client: &Api, target: v1::patch_request::Target) -> Result<Counts, Status> {
        let collection = self.collection.clone();
        let patch = v1::PatchRequest {
            undo_step: 0,
            sync_term: 0,
            collection,
            target: Some(target),
            request: Some(self.id),
        };
        let response = client.patch(patch).await?;
        assert_eq!(response.conflict_count, response.conflicts.len() as u64);
        Ok(counts(&[("written", response.patched)], &response.conflicts))
    }

    async fn delete(&self, client: &Api, target: v1::delete_request::Target) -> Result<Counts, Status> {
        let collection = self.collection.clone();
        let delete = v1::DeleteRequest {
            permanent: false,
            sync_term: 0,
            undo_step: 0,
            collection,
            target: Some(target),
            request: Some(self.id),
        };
        Ok(counts(&[("removed", client.delete(delete).await?.deleted)], &[]))
    }

    /// Returns the stream of a replacement, with half of the records in each message.
    pub fn replace_messages(&self) -> [v1::ReplaceRequest; 2] {
        let Write::Replace(filter, records) = &self.write else { panic!("{self:?} is not a replacement") };
        let mut records: Vec<_> = records.iter().map(record_to_wire).collect();
        let (rest, table) = self.records_or_table(records.split_off(records.len().div_ceil(2)));
        let second = v1::ReplaceRequest { records: rest, table, ..Default::default() };
        let collection = self.collection.clone();
        let filter = Some(filter_to_wire(filter));
        [
            v1::ReplaceRequest { collection, filter, request: Some(self.id), records, table: Bytes::new() },
            second,
        ]
    }

    /// Sends an upsert through the REST API of Qdrant, which returns no counts.
    pub async fn send_to_qdrant(&self, address: SocketAddr) -> Result<(), Status> {
        let Write::Upsert { records, .. } = &self.write else { panic!("{self:?} is not an upsert") };
        let points = records.iter().map(|Item { key, change, .. }| {
            json!({"id": key, "vector": change.vectors, "payload": change.payload})
        });
        let body = json!({"points": Value::from_iter(points)}).to_string();
        let head =
            format!("PUT /collections/{}/points?wait=true HTTP/1.0\r\nHost: {address}", self.collection);
        let request = format!(
            "{head}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        // The client of the harness blocks, and has a timeout that a held request can exceed.
        let mut response = String::new();
        let exchange = async {
            let mut connection = tokio::net::TcpStream::connect(address).await?;
            connection.write_all(request.as_bytes()).await?;
            connection.read_to_string(&mut response).await
        };
        exchange.await.map_err(|error| Status::unavailable(error.to_string()))?;
        match response.split(' ').nth(1) {
            Some("200") => Ok(()),
            None | Some("408" | "429" | "503" | "504") => Err(Status::unavailable(response)),
            Some(_) => Err(Status::internal(response)),
        }
    }
}

pub async fn replace(
    client: &Api,
    messages: impl Stream<Item = v1::ReplaceRequest> + Send + 'static,
) -> Result<Counts, Status> {
    let response = client.replace(messages).await?;
    let v1::ReplaceResponse { written, inserted, removed, unchanged, kept, coverage, .. } = response;
    let warnings = coverage.unwrap().warnings;
    assert_eq!(kept > 0, warnings.iter().any(|warning| warning.contains("kept")), "{warnings:?}");
    Ok(counts(
        &[
            ("written", written),
            ("inserted", inserted),
            ("removed", removed),
            ("unchanged", unchanged),
            ("kept", kept),
        ],
        &[],
    ))
}

fn counts(numbers: &[(&str, u64)], conflicts: &[v1::Conflict]) -> Counts {
    let mut counts: Counts = numbers.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect();
    for conflict in conflicts {
        *counts.entry(format!("conflict {}", key_from_wire(conflict.key.as_ref()))).or_default() += 1;
    }
    counts
}

pub fn filter_to_wire(predicate: &Predicate) -> v1::Filter {
    match predicate {
        Predicate::Between(field, range) => {
            api::between(field, Some(api::int(range.start)), Some(api::int(range.end)))
        }
        Predicate::TitleWord(word) => api::filter(Kind::Match(v1::filter::Match {
            field: "title".into(),
            query: (*word).into(),
            any: false,
        })),
        Predicate::Exists(field) => api::exists(field),
        Predicate::HasVector(name) => {
            api::filter(Kind::HasVector(v1::filter::HasVector { name: (*name).into() }))
        }
        Predicate::Keys(keys) => api::filter(Kind::Keys(v1::filter::Keys {
            keys: keys.iter().copied().map(api::number_key).collect(),
        })),
        Predicate::Not(inner) => api::not(filter_to_wire(inner)),
        Predicate::All(parts) => api::all(parts.iter().map(filter_to_wire).collect()),
    }
}

fn content_to_wire(content: &Content) -> v1::Record {
    let payload = content.payload.iter().map(|(field, value)| {
        (field.clone(), value.as_i64().map_or_else(|| api::text(value.as_str().unwrap()), api::int))
    });
    v1::Record {
        payload: payload.collect(),
        vectors: content
            .vectors
            .iter()
            .map(|(name, values)| (name.clone(), api::dense(values.clone())))
            .collect(),
        expires_at_ms: content.expires_at_ms,
        ..Default::default()
    }
}

fn record_to_wire(item: &Item<Content>) -> v1::Record {
    let key = Some(api::number_key(item.key));
    v1::Record { key, version: item.version.unwrap_or(0), ..content_to_wire(&item.change) }
}

fn edit_to_wire(edit: &Edit) -> v1::Patch {
    let v1::Record { payload, vectors, .. } = content_to_wire(&edit.set);
    v1::Patch {
        set: payload,
        vectors,
        unset: edit.unset.iter().map(ToString::to_string).collect(),
        unset_vectors: edit.unset_vectors.iter().map(ToString::to_string).collect(),
        ..Default::default()
    }
}

fn patch_to_wire(item: &Item<Edit>) -> v1::Patch {
    v1::Patch { key: Some(api::number_key(item.key)), if_version: item.version, ..edit_to_wire(&item.change) }
}

pub fn key_from_wire(key: Option<&v1::Key>) -> u64 {
    match key.and_then(|key| key.kind.as_ref()) {
        Some(v1::key::Kind::Number(number)) => *number,
        other => panic!("no write had the key {other:?}"),
    }
}

/// Returns all records of a collection, by key.
pub async fn scan(client: &Api, collection: &str) -> BTreeMap<u64, StoredRecord> {
    let mut records = BTreeMap::new();
    for record in with_retries("scan", async || scan_with_table(client, collection).await).await {
        let key = key_from_wire(record.key.as_ref());
        assert!(records.insert(key, record_from_wire(record)).is_none(), "key {key} occurs twice");
    }
    records
}

/// Also checks that a table contains the same records, unless they change meanwhile.
async fn scan_with_table(client: &Api, collection: &str) -> Result<Vec<v1::Record>, Status> {
    let records = client.scan_all(collection, None).await?;
    let mut rows = match tables::scan(client, tables::whole(collection), &tables::spec_of(&records)).await {
        Err(status) if status.code() == Code::Aborted => return Ok(records),
        rows => rows?,
    };
    rows.sort_by_key(|row| key_from_wire(row.key.as_ref()));
    let expected = tables::without_versions(records.clone());
    if rows != expected && client.scan_all(collection, None).await? == records {
        assert_eq!(rows, expected, "the table differs from the records");
    }
    Ok(records)
}

pub fn record_from_wire(record: v1::Record) -> StoredRecord {
    let mut content = Content { expires_at_ms: record.expires_at_ms, ..Default::default() };
    for (field, value) in record.payload {
        let value = match value.kind {
            Some(v1::value::Kind::Integer(number)) => json!(number),
            Some(v1::value::Kind::Text(text)) => json!(text),
            other => panic!("no write had the value {other:?}"),
        };
        content.payload.insert(field, value);
    }
    let mut derived = BTreeMap::new();
    for (name, vector) in record.vectors {
        match DerivedVector::from_name(&name) {
            Some(name) => derived.insert(name, vector.values),
            None => content.vectors.insert(name, vector.values),
        };
    }
    StoredRecord { content, derived, version: record.version }
}
