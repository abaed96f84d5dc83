//! Atomic replacement of all records that match a filter.

use flotilla_model::filter::Filter;
use flotilla_model::record::Record;
use flotilla_proto::convert::{filter_to_wire, record_to_encoded};
use flotilla_proto::{passed, v1};
use futures::{Stream, StreamExt as _, stream};

use crate::services::{self, rpc};
use crate::{Client, Result, Tokens, request_id};

/// Response of an acknowledged replacement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplaceResult {
    /// Number of new or changed records written.
    pub written: u64,
    /// Number of written records with a new key. The others replaced a record.
    pub inserted: u64,
    /// Number of old records that matched the filter and are not in the new set.
    pub removed: u64,
    /// Number of records of the set that equal the stored ones. They are not written, and keep their
    /// versions.
    pub unchanged: u64,
    /// Number of records that were neither overwritten nor removed, because another call wrote them during
    /// the replacement.
    pub kept: u64,
    /// Warnings about kept records, unknown fields of the filter, and implausible datetimes.
    pub warnings: Vec<String>,
    /// Commit tokens: a read with these tokens sees this write on any replica.
    pub tokens: Tokens,
    /// The moment before the call, for [`Client::undo`]; empty if there is none.
    pub undo: String,
}

impl Client {
    /// Atomically replaces all records that match `filter` with the streamed set. Readers see either the old
    /// or the new set. Each batch contains at most 1,000 records, and each record must match `filter`. The
    /// end of the stream commits the set. If the future is dropped or an error occurs, nothing changes.
    /// Records that other calls write during the stream are kept.
    ///
    /// ```no_run
    /// # use flotilla_client::{Client, Record, filter};
    /// # async fn example(client: Client, records: Vec<Record>) -> Result<(), flotilla_client::Error> {
    /// let batches: Vec<Vec<Record>> = records.chunks(1_000).map(<[Record]>::to_vec).collect();
    /// let old_records = filter::eq("vcenter", 17);
    /// let result = client.replace("vms", old_records, futures::stream::iter(batches)).await?;
    /// println!("{} written, {} removed", result.written, result.removed);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn replace(
        &self,
        collection: &str,
        filter: Filter,
        batches: impl Stream<Item = Vec<Record>> + Send + 'static,
    ) -> Result<ReplaceResult> {
        let first = passed::ReplaceRequest {
            collection: collection.to_owned(),
            filter: Some(filter_to_wire(&filter)),
            request: Some(v1::RequestId { serial: 1, ..request_id::new_client_id() }),
            ..Default::default()
        };
        let messages = stream::iter([first]).chain(batches.map(|records| {
            let records = records.iter().map(|record| record_to_encoded(record).into()).collect();
            passed::ReplaceRequest { records, ..Default::default() }
        }));
        let response = self.call_with_stream(messages, rpc!(services::encoded_records, replace)).await?;
        let (warnings, tokens) = self.finish_write(collection, response.coverage);
        let v1::ReplaceResponse { written, inserted, removed, unchanged, kept, undo, .. } = response;
        Ok(ReplaceResult { written, inserted, removed, unchanged, kept, warnings, tokens, undo })
    }
}
