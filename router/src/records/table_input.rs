//! Converts the Arrow tables of writes to records and patches, and the positions in their errors back.

use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::action::{Change, PatchBatch};
use flotilla_model::limits::{BATCH_MAX, MESSAGE_BYTES_MAX};
use flotilla_model::record::Record;
use flotilla_model::schema::{CollectionSpec, check_max};
use flotilla_port::budget::Reservation;
use flotilla_port::schedule;
use flotilla_proto::api_error::invalid;
use flotilla_proto::checked_records::PayloadAllowance;
use flotilla_proto::convert::record_to_encoded;
use flotilla_table::{Decoder, TableRows};
use tonic::Status;
use tonic_types::StatusExt as _;

/// A write of a stream ends with the row that exceeds this size.
const WRITE_BYTES: usize = 8 << 20;
/// The memory of a decoded patch, relative to its size.
const PATCH_MEMORY_FACTOR: usize = 4;

/// A record batch.
struct Batch {
    /// Its position in the table.
    number: u64,
    rows: TableRows,
    len: usize,
    next_row: usize,
}

/// Consecutive rows of the present write.
struct RowRange {
    batch: u64,
    first_row: usize,
    /// The position of the first row in the write.
    first_item: usize,
}

/// The state of the tables of one call.
#[derive(Default)]
pub(crate) struct TableInput {
    decoder: Decoder,
    /// Messages that are not decoded yet.
    unread: Bytes,
    batch: Option<Batch>,
    ranges: Vec<RowRange>,
    /// The first records of the present write, so that its check need not decode them.
    decoded: Vec<Record>,
    allowance: Option<PayloadAllowance>,
    /// Of the batch, the dictionaries, and the items of the present write.
    memory: Reservation,
}

impl TableInput {
    /// Adds whole IPC messages. The rows of the earlier ones must be taken.
    pub(crate) fn push(&mut self, messages: Bytes) {
        debug_assert!(self.unread.is_empty());
        self.unread = messages;
    }

    /// Returns the number of record batches without further rows.
    pub(crate) fn finished_batches(&self) -> u64 {
        self.decoder.batches()
            - u64::from(self.batch.as_ref().is_some_and(|batch| batch.next_row < batch.len))
    }

    /// Whether the added messages can contain further rows.
    pub(crate) fn has_more(&self) -> bool {
        !self.unread.is_empty() || self.finished_batches() < self.decoder.batches()
    }

    /// See [`Write::decoded`](super::write::Write::decoded).
    pub(crate) fn take_decoded(&mut self) -> Vec<Record> {
        std::mem::take(&mut self.decoded)
    }

    /// Rejects a table that is cut off.
    pub(crate) fn check_end(&self) -> Result<(), Status> {
        self.decoder.check_end().map_err(invalid)
    }

    /// Starts the next write.
    async fn begin(&mut self) -> Result<(), Status> {
        schedule::prepare(usize::MAX).await;
        self.ranges.clear();
        self.decoded.clear();
        self.allowance = Some(PayloadAllowance::smallest());
        self.memory = Reservation::empty();
        // The library copies the buffers that are not aligned.
        Ok(self.memory.grow(self.decoder.bytes() + self.unread.len())?)
    }

    /// Converts the next row, which becomes the item `position` of the write. Returns `None` after the last
    /// one.
    fn next_item<T>(
        &mut self,
        spec: &CollectionSpec,
        position: usize,
        convert: impl FnOnce(&TableRows, usize) -> Result<T, Violation>,
    ) -> Result<Option<T>, Status> {
        let batch = loop {
            if let Some(batch) = self.batch.as_mut().filter(|batch| batch.next_row < batch.len) {
                break batch;
            }
            let number = self.decoder.batches();
            let Some(decoded) = self.decoder.next_batch(&mut self.unread).map_err(invalid)? else {
                return Ok(None);
            };
            let rows = TableRows::new(&decoded, spec).map_err(invalid)?;
            self.batch = Some(Batch { number, rows, len: decoded.num_rows(), next_row: 0 });
        };
        if self.ranges.last().is_none_or(|range| range.batch != batch.number) {
            self.ranges.push(RowRange {
                batch: batch.number,
                first_row: batch.next_row,
                first_item: position,
            });
        }
        let item = convert(&batch.rows, batch.next_row);
        let item = item.map_err(|error| invalid(locate(error, &batch.rows, batch.number, batch.next_row)))?;
        batch.next_row += 1;
        Ok(Some(item))
    }

    fn next_record(&mut self, spec: &CollectionSpec, position: usize) -> Result<Option<Bytes>, Status> {
        let Some(record) = self.next_item(spec, position, TableRows::record)? else { return Ok(None) };
        let encoded = record_to_encoded(&record);
        self.memory.grow(encoded.capacity() + encoded.len())?;
        if self.allowance.as_mut().is_some_and(|allowance| allowance.take(&record.payload)) {
            self.decoded.push(record);
        }
        Ok(Some(encoded.into()))
    }

    /// Returns the records of the next write of a stream, all from one batch. Returns none if it needs more
    /// messages.
    pub(crate) async fn next_records(&mut self, spec: &CollectionSpec) -> Result<Vec<Bytes>, Status> {
        self.begin().await?;
        let mut records = Vec::new();
        let mut bytes = 0;
        while let Some(record) = self.next_record(spec, records.len())? {
            bytes += record.len();
            records.push(record);
            if records.len() == BATCH_MAX
                || bytes >= WRITE_BYTES
                || self.finished_batches() == self.decoder.batches()
            {
                break;
            }
        }
        Ok(records)
    }

    /// Adds all rows of a whole table to an upsert or a list of patches.
    pub(crate) async fn fill(
        &mut self,
        change: &mut Change,
        table: Bytes,
        spec: &CollectionSpec,
    ) -> Result<(), Status> {
        self.push(table);
        self.begin().await?;
        let mut bytes = 0;
        for position in 0.. {
            bytes += match change {
                Change::Upsert { records, .. } => {
                    let Some(record) = self.next_record(spec, position)? else { break };
                    records.push_mut(record).len()
                }
                Change::Patch(PatchBatch { patches, .. }) => {
                    let Some((patch, bytes)) = self.next_item(spec, position, TableRows::patch)? else {
                        break;
                    };
                    self.memory.grow(PATCH_MEMORY_FACTOR * bytes)?;
                    patches.push(patch);
                    bytes
                }
                _ => return Err(Status::internal("only upserts and patches have a table")),
            };
            if position == BATCH_MAX {
                let rows = self.batch.as_ref().map_or(0, |batch| position + 1 + batch.len - batch.next_row);
                return Err(invalid(Violation::new(
                    "table",
                    format!("has at least {rows} rows, the limit of a call is {BATCH_MAX}"),
                )));
            }
            check_max("table", "bytes of records", MESSAGE_BYTES_MAX, bytes).map_err(invalid)?;
        }
        self.check_end()
    }

    /// Replaces the position of a record or a patch in an error by its position in the table. `first_item` is
    /// the position that the errors give to the first item of the present write.
    pub(crate) fn locate(&self, status: Status, first_item: usize) -> Status {
        let located = status.get_details_bad_request().and_then(|details| {
            let error = details.field_violations.into_iter().next()?;
            let rest = error.field.strip_prefix("records[").or(error.field.strip_prefix("patches["))?;
            let (position, path) = rest.split_once(']')?;
            let position = position.parse::<usize>().ok()?.checked_sub(first_item)?;
            let range = self.ranges.iter().rfind(|range| range.first_item <= position)?;
            let error = Violation::new(path.trim_start_matches('.'), error.description);
            Some(locate(
                error,
                &self.batch.as_ref()?.rows,
                range.batch,
                range.first_row + position - range.first_item,
            ))
        });
        located.map_or(status, invalid)
    }
}

fn locate(mut error: Violation, rows: &TableRows, batch: u64, row: usize) -> Violation {
    if let Some(column) = rows.column_of(&error.field) {
        error.description = format!("{} (column `{column:.255}`)", error.description);
    }
    error.with_prefix(format!("table.batches[{batch}].rows[{row}]"))
}
