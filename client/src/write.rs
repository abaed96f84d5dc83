//! Conditional writes and patches.

use std::time::Duration;

use arrow_array::RecordBatch;
use flotilla_model::filter::Filter;
use flotilla_model::record::{Key, Record};
use flotilla_proto::convert::{
    edit_to_wire, filter_to_wire, key_from_wire, patch_to_wire, record_to_encoded,
};
pub use flotilla_proto::v1::WriteMode;
use flotilla_proto::v1::patch_request::Target;
use flotilla_proto::{passed, v1};
use flotilla_table::ipc;

use crate::services::{self, rpc};
use crate::{Client, Error, ErrorKind, Patch, PayloadEdit, Result, Tokens, UpsertResult};

/// A record that a write left unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The key of the record.
    pub key: Key,
    /// Version of the stored record; 0 if it does not exist.
    pub version: u64,
    /// Why the record was not written.
    pub reason: String,
    /// Index of the record in the request, from 0.
    pub index: usize,
}

/// Response of an acknowledged patch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PatchResult {
    /// Number of records changed.
    pub patched: u64,
    /// Records left unchanged, at most 1,000. For patches by key, [`Conflict::index`] is the index of the
    /// patch.
    pub conflicts: Vec<Conflict>,
    /// Total number of records left unchanged.
    pub conflict_count: u64,
    /// Warnings about fields of the filter that neither the schema nor any record has, and about implausible
    /// datetimes.
    pub warnings: Vec<String>,
    /// Commit tokens: a read with these tokens sees this write on any replica.
    pub tokens: Tokens,
    /// The moment before a patch by filter, for [`Client::undo`]; empty if there is none.
    pub undo: String,
}

impl Client {
    /// The upserts of the returned client do not wait for models. Searches by a derived vector miss their
    /// records until the server has embedded them in the background.
    pub fn with_deferred_embedding(mut self) -> Client {
        self.defers_embedding = true;
        self
    }

    /// Writes the records that meet the condition of `mode`. Accepts at most 1,000 records and checks them in
    /// order. The others are not an error; [`UpsertResult::conflicts`] contains them. With
    /// [`WriteMode::IfVersion`], each record carries the version that it replaces; 0 means that the key must
    /// not exist.
    ///
    /// ```no_run
    /// # use flotilla_client::{Client, Get, RecordParts, WriteMode};
    /// # async fn example(client: Client) -> Result<(), flotilla_client::Error> {
    /// let mut current = client.get("vms", Get::new(["vm-1"]).with(RecordParts::ALL)).await?;
    /// if let Some(record) = current.records.pop() {
    ///     let changed = record.field("state", "on");
    ///     let result = client.upsert_with("vms", vec![changed], WriteMode::IfVersion).await?;
    ///     println!("{}", if result.conflicts.is_empty() { "written" } else { "changed by another writer" });
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn upsert_with(
        &self,
        collection: &str,
        records: Vec<Record>,
        mode: WriteMode,
    ) -> Result<UpsertResult> {
        self.upsert_with_ttl(collection, records, mode, Duration::ZERO).await
    }

    /// Like [`Client::upsert_with`]. Records without their own expiry time expire `ttl` after the write, by
    /// the server's clock; zero means never. Expired records may remain visible for a few seconds.
    pub async fn upsert_with_ttl(
        &self,
        collection: &str,
        records: impl AsRef<[Record]>,
        mode: WriteMode,
        ttl: Duration,
    ) -> Result<UpsertResult> {
        self.upsert_despite_overload(collection, records, mode, ttl, |_| false).await
    }

    /// Like [`Client::upsert_with_ttl`], but repeats the request while the server is overloaded and `waits`
    /// returns true for its error. All attempts have the same request id, so the result counts each record
    /// only once, even if an earlier attempt wrote it.
    pub async fn upsert_despite_overload(
        &self,
        collection: &str,
        records: impl AsRef<[Record]>,
        mode: WriteMode,
        ttl: Duration,
        waits: impl Fn(&Error) -> bool,
    ) -> Result<UpsertResult> {
        let reserved = self.request_ids.reserve();
        let request = upsert_request(collection, records.as_ref(), reserved.id);
        drop(records);
        self.send_upsert(collection, request, mode, ttl, waits).await
    }

    /// Like [`Client::upsert_despite_overload`], for at most 1,000 rows with the columns of
    /// [`Client::scan_table`]. Null omits a field or a vector.
    ///
    /// # Errors
    /// [`ErrorKind::FixRequest`] if a row is invalid, or if the server is too old for tables. No row is
    /// written then.
    pub async fn upsert_table(
        &self,
        collection: &str,
        rows: &RecordBatch,
        mode: WriteMode,
        ttl: Duration,
        waits: impl Fn(&Error) -> bool,
    ) -> Result<UpsertResult> {
        let reserved = self.request_ids.reserve();
        let table =
            ipc::encode_stream(rows).map_err(|error| Error::new(ErrorKind::FixRequest, error.to_string()))?;
        let request =
            passed::UpsertRequest { table: table.into(), ..upsert_request(collection, &[], reserved.id) };
        let result = self.send_upsert(collection, request, mode, ttl, waits).await?;
        if rows.num_rows() > 0 && result.upserted == 0 && result.conflicts.is_empty() {
            return Err(Error::new(ErrorKind::FixRequest, "the server does not accept tables; upgrade it"));
        }
        Ok(result)
    }

    async fn send_upsert(
        &self,
        collection: &str,
        request: passed::UpsertRequest,
        mode: WriteMode,
        ttl: Duration,
        waits: impl Fn(&Error) -> bool,
    ) -> Result<UpsertResult> {
        let message = passed::UpsertRequest {
            mode: mode.into(),
            ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX),
            sync_term: self.sync_term,
            undo_step: self.undo_step,
            defer_embedding: self.defers_embedding,
            ..request
        };
        let response = self
            .call_despite_overload(collection, message, waits, rpc!(services::encoded_records, upsert))
            .await?;
        let (warnings, tokens) = self.finish_write(collection, response.coverage);
        let conflicts = conflicts_from_response(response.conflicts)?;
        Ok(UpsertResult {
            upserted: response.upserted,
            inserted: response.inserted,
            conflicts,
            warnings,
            tokens,
        })
    }

    /// Changes parts of records. Accepts at most 1,000 patches and applies them in order. Missing records and
    /// patches that do not apply are not an error; [`PatchResult::conflicts`] contains them.
    ///
    /// ```no_run
    /// # use flotilla_client::{Client, Patch};
    /// # async fn example(client: Client) -> Result<(), flotilla_client::Error> {
    /// let patch = Patch::new("vm-1").set("power.state", "on").unset("power.since");
    /// let patch = patch.increment("boots", 1).add("tags", ["running"]);
    /// println!("{} changed", client.patch("vms", vec![patch]).await?.patched);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn patch(&self, collection: &str, patches: Vec<Patch>) -> Result<PatchResult> {
        self.patch_despite_overload(collection, patches, |_| false).await
    }

    /// Like [`Client::patch`], but repeats the request while the server is overloaded and `waits` returns
    /// true for its error. All attempts have the same request id, so each patch is applied only once.
    pub async fn patch_despite_overload(
        &self,
        collection: &str,
        patches: Vec<Patch>,
        waits: impl Fn(&Error) -> bool,
    ) -> Result<PatchResult> {
        let patches = patches.into_iter().map(patch_to_wire).collect();
        self.send_patch(collection, Target::Patches(v1::PatchList { patches, ..Default::default() }), waits)
            .await
    }

    /// Changes all records that match `filter`. A partition changes more than 10,000 records in steps, and a
    /// retry starts again. So raise the [timeout](crate::Options::timeout) for a large patch.
    pub async fn patch_filter(
        &self,
        collection: &str,
        filter: &Filter,
        edit: PayloadEdit,
    ) -> Result<PatchResult> {
        let (set, unset) = edit_to_wire(edit);
        let filter = Some(filter_to_wire(filter));
        let target = Target::Matching(v1::PatchMatching { filter, set, unset });
        self.send_patch(collection, target, |_| false).await
    }

    async fn send_patch(
        &self,
        collection: &str,
        target: Target,
        waits: impl Fn(&Error) -> bool,
    ) -> Result<PatchResult> {
        let reserved = self.request_ids.reserve();
        let message = v1::PatchRequest {
            collection: collection.to_owned(),
            target: Some(target),
            request: Some(reserved.id),
            undo_step: self.undo_step,
            sync_term: self.sync_term,
        };
        let response =
            self.call_despite_overload(collection, message, waits, rpc!(services::records, patch)).await?;
        let v1::PatchResponse { patched, conflicts, conflict_count, coverage, undo } = response;
        let conflicts = conflicts_from_response(conflicts)?;
        let (warnings, tokens) = self.finish_write(collection, coverage);
        Ok(PatchResult { patched, conflicts, conflict_count, warnings, tokens, undo })
    }
}

/// Builds an upsert request. Records are encoded only once, even if the client retries the request.
pub(crate) fn upsert_request(
    collection: &str,
    records: &[Record],
    id: v1::RequestId,
) -> passed::UpsertRequest {
    let records = records.iter().map(|record| record_to_encoded(record).into()).collect();
    let collection = collection.to_owned();
    passed::UpsertRequest { collection, records, request: Some(id), ..Default::default() }
}

/// Converts the conflicts of a response.
pub(crate) fn conflicts_from_response(conflicts: Vec<v1::Conflict>) -> Result<Vec<Conflict>> {
    let conflicts = conflicts.into_iter().map(|v1::Conflict { key, version, reason, index }| {
        let key = key_from_wire("conflict.key", key).map_err(Error::invalid_response)?;
        Ok(Conflict { key, version, reason, index: index as usize })
    });
    conflicts.collect()
}
