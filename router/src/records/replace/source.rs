//! The messages of a replacement, and the records in them.

use std::time::Duration;

use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::schema::CollectionSpec;
use flotilla_proto::api_error::invalid;
use flotilla_proto::content_hash::ReplacementHash;
use flotilla_proto::v1;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use tonic::Status;

use crate::nodes::deadline::deadline_exceeded;
use crate::records::read::keys;
use crate::records::table_input::TableInput;
use crate::request::record_request::{Action, KeyVisitor, RecordRequest};

/// Maximum pause between two messages of the client.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(300);

/// One message of a replacement. Only the first one has a collection, a filter and an id.
#[derive(Default)]
pub(crate) struct ReplaceBatch {
    pub(crate) id: Option<v1::RequestId>,
    /// The hash of the filter as the client has sent it.
    pub(crate) hash: Option<ReplacementHash>,
    pub(crate) records: Vec<Bytes>,
    /// Instead of records: messages of an Arrow IPC stream.
    pub(crate) table: Option<Bytes>,
    /// Whether the records were stored before, so that their vectors count as they are.
    pub(crate) is_undo: bool,
}

impl Action for ReplaceBatch {
    fn adds_records(&self) -> bool {
        true
    }

    fn visit_uuids(&mut self, visit: &mut KeyVisitor<'_>) {
        keys::visit_records(&mut self.records, visit);
    }
}

pub(super) type ReplaceStream<'a> = BoxStream<'a, Result<RecordRequest<ReplaceBatch>, Status>>;

/// Returns the next message of the client, or an error after [`MESSAGE_TIMEOUT`].
pub(super) async fn next(
    messages: &mut ReplaceStream<'_>,
) -> Result<Option<RecordRequest<ReplaceBatch>>, Status> {
    match tokio::time::timeout(MESSAGE_TIMEOUT, messages.next()).await {
        Ok(message) => message.transpose(),
        Err(_) => Err(deadline_exceeded(&format!("no message arrived for {} s", MESSAGE_TIMEOUT.as_secs()))),
    }
}

/// The new set.
pub(super) struct RecordSource<'a> {
    /// The records of the first message, until they are taken.
    first: Option<Vec<Bytes>>,
    messages: ReplaceStream<'a>,
    tables: TableInput,
    /// The number of returned records.
    count: usize,
    /// If the last returned records are rows of a table: the number of records before them.
    table_start: Option<usize>,
}

impl<'a> RecordSource<'a> {
    pub(super) fn new(
        records: Vec<Bytes>,
        table: Option<Bytes>,
        messages: ReplaceStream<'a>,
    ) -> RecordSource<'a> {
        let mut tables = TableInput::default();
        tables.push(table.unwrap_or_default());
        RecordSource { first: Some(records), messages, tables, count: 0, table_start: None }
    }

    /// Returns the records of the next message, or the next rows of a table.
    pub(super) async fn next(&mut self, spec: &CollectionSpec) -> Result<Option<Vec<Bytes>>, Status> {
        self.table_start = None;
        let records = if let Some(first) = self.first.take() {
            first
        } else if self.tables.has_more() {
            self.table_start = Some(self.count);
            self.tables.next_records(spec).await?
        } else {
            let Some(message) = next(&mut self.messages).await? else {
                return self.tables.check_end().map(|()| None);
            };
            if message.filter.is_some() || !message.collection.is_empty() || message.action.id.is_some() {
                let reason = "is only allowed in the first message, like `filter` and `request`";
                return Err(invalid(Violation::new("collection", reason)));
            }
            self.tables.push(message.action.table.unwrap_or_default());
            message.action.records
        };
        self.count += records.len();
        Ok(Some(records))
    }

    /// Adds the position in the table to an error about one of the last returned records.
    pub(super) fn locate(&self, status: Status) -> Status {
        match self.table_start {
            Some(start) => self.tables.locate(status, start),
            None => status,
        }
    }
}
