//! The order of a scroll by a field. Flotilla returns a record once, at its first value. Qdrant returns it at
//! each of its values.

use bytes::Bytes;
use flotilla_meter as meter;
use flotilla_model::filter::Scalar;
use flotilla_port::budget::RequestAccount;
use flotilla_proto::convert::record_from_encoded;
use tonic::Status;

use crate::failure::Failure;
use crate::selection::OrderField;

/// An encoded record at one of its values.
type Occurrence = (Scalar, Bytes);

/// Merges the further values of records into the pages of a sorted scan.
#[derive(Default)]
pub(crate) struct ValueOrder {
    /// Sorted. Records of later pages can precede them.
    pending: Vec<Occurrence>,
}

impl ValueOrder {
    /// Adds a page, and returns the occurrences that precede all later pages. `limit` is the number that the
    /// response still needs.
    pub(crate) fn merge(
        &mut self,
        field: &OrderField,
        page: Vec<Bytes>,
        is_last_page: bool,
        limit: usize,
    ) -> Result<Vec<Occurrence>, Failure> {
        let mut page_end = None;
        for mut encoded in page {
            meter::charge(200 + encoded.len());
            let record = record_from_encoded(|| "record".to_owned(), &encoded).map_err(Failure::internal)?;
            let mut values = field.values_of(&record)?;
            values.truncate(limit);
            if values.len() > 1 {
                let bytes = encoded.len() + 2 * values.len() * size_of::<Occurrence>();
                RequestAccount::reserve_for_request(bytes).map_err(Status::from)?;
                // A slice would keep the whole page in memory.
                encoded = Bytes::copy_from_slice(&encoded);
            }
            page_end = values.first().cloned().or(page_end);
            self.pending.extend(values.into_iter().map(|value| (value, encoded.clone())));
        }
        self.pending.sort_by(|(value, _), (other, _)| field.compare(value, other));
        self.pending.truncate(limit);
        let count = self.pending.partition_point(|(value, _)| {
            is_last_page || page_end.as_ref().is_some_and(|end| field.compare(value, end).is_le())
        });
        Ok(self.pending.drain(..count).collect())
    }
}
