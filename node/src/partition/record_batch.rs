//! The records of a write, between their wire form and their stored form.

use bytes::Bytes;
use flotilla_meter as meter;
use flotilla_model::Violation;
use flotilla_model::limits::BATCH_MAX;
use flotilla_model::record::Record;
use flotilla_model::schema::{CollectionSpec, check_max};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::checked_records::{CheckedRecords, PayloadAllowance, record_work};
use flotilla_proto::convert::record_from_encoded;
use flotilla_storage::StoredRow;

use super::Ownership;

/// Records to write.
#[derive(Debug)]
pub struct RecordBatch {
    /// The records to insert or replace. The last ones have an empty payload if `postponed` contains it.
    pub records: Vec<Record>,
    /// The encoded form of the last records, whose decoded payloads would take too much memory together.
    postponed: Vec<Bytes>,
    /// Set if a router in this process has already validated the records. Contains the specification that it
    /// used.
    checked: Option<CheckedRecords>,
}

impl From<Vec<Record>> for RecordBatch {
    fn from(records: Vec<Record>) -> RecordBatch {
        RecordBatch { records, postponed: Vec::new(), checked: None }
    }
}

impl RecordBatch {
    /// Decodes the records, unless a router in this process has already decoded and validated them.
    ///
    /// # Errors
    /// If there are too many records, or one of them cannot be decoded.
    pub fn from_wire(encoded: &[Bytes], checked: Option<CheckedRecords>) -> Result<RecordBatch, Violation> {
        check_max("records", "records", BATCH_MAX, encoded.len())?;
        if let Some(records) = checked.as_ref().and_then(|checked| checked.take(encoded)) {
            return Ok(RecordBatch { records, postponed: Vec::new(), checked });
        }
        let mut batch = RecordBatch::from(Vec::with_capacity(encoded.len()));
        let mut allowance = PayloadAllowance::new(encoded);
        for (n, bytes) in encoded.iter().enumerate() {
            let mut record = decode(n, bytes)?;
            if !allowance.take(&record.payload) {
                record.payload.clear();
                batch.postponed.push(bytes.clone());
            }
            batch.records.push(record);
        }
        Ok(batch)
    }

    /// Returns the rows, in order. Validates the records, unless a router in this process has done it with
    /// `spec`. Rejects keys that the partition does not own.
    pub(super) fn rows(
        &self,
        spec: &CollectionSpec,
        ownership: &Ownership,
    ) -> Result<Vec<StoredRow>, ApiError> {
        check_max("records", "records", BATCH_MAX, self.records.len())?;
        let is_checked = self.checked.as_ref().is_some_and(|checked| checked.spec() == spec);
        let first_postponed = self.records.len() - self.postponed.len();
        let mut rows = Vec::with_capacity(self.records.len());
        for (n, mut record) in self.records.iter().enumerate() {
            let complete;
            if n >= first_postponed {
                let decoded = decode(n, &self.postponed[n - first_postponed])?;
                // The time to live of the request may have set the expiry time.
                complete = Record { expires_at_ms: record.expires_at_ms, ..decoded };
                record = &complete;
            }
            if !is_checked {
                spec.check_record_at(n, record)?;
            }
            let row = StoredRow::from_domain(record, spec)?;
            meter::charge(row.size());
            rows.push(row);
        }
        ownership.check(rows.iter().map(|row| row.key.as_slice()))?;
        Ok(rows)
    }
}

fn decode(n: usize, record: &[u8]) -> Result<Record, Violation> {
    meter::charge(record_work(record));
    record_from_encoded(|| format!("records[{n}]"), record)
}
