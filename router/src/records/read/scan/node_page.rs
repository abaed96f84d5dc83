//! Requests and checks the pages of records of one partition.

use std::collections::VecDeque;

use bytes::Bytes;
use flotilla_meter as meter;
use flotilla_model::Violation;
use flotilla_model::record::Key;
use flotilla_proto::convert::{decode_key, key_to_wire};
use flotilla_proto::shard;

use crate::nodes::merge::FetchedRecords;

/// The position of a record in the sort order. All records of one scan use the same variant.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RecordPosition {
    /// The record's key, in a scan by key.
    Key(Key),
    /// The opaque sort position that the nodes return, in a scan by a field.
    Opaque(Vec<u8>),
}

/// Checks a node's page after `last`. A page out of order would lose records, and an empty page that is not
/// the last one would cause an endless loop: both are rejected.
pub(crate) fn check_page(
    response: shard::ScanResponse,
    last: Option<&RecordPosition>,
    is_ordered: bool,
) -> Result<FetchedRecords<RecordPosition, Bytes>, Violation> {
    meter::charge(100 * response.records.len());
    let mut run =
        FetchedRecords { records: VecDeque::with_capacity(response.records.len()), more: response.more };
    let mut positions = response.positions.into_iter();
    for record in response.records {
        let key = decode_key("record.key", &record)?;
        let position = if is_ordered {
            RecordPosition::Opaque(
                positions.next().ok_or_else(|| Violation::new("page", "has fewer positions than records"))?,
            )
        } else {
            RecordPosition::Key(key)
        };
        if run.records.back().map(|(position, _)| position).or(last).is_some_and(|before| *before >= position)
        {
            let key = decode_key("record.key", &record)?;
            return Err(Violation::new("page", format!("key `{key}` is out of order")));
        }
        run.records.push_back((position, record));
    }
    if run.more && run.records.is_empty() {
        return Err(Violation::new("page", "is empty, but is not the last one"));
    }
    Ok(run)
}

/// Returns the request for the records after `last`.
pub(crate) fn starting_after(
    mut request: shard::ScanRequest,
    last: Option<&RecordPosition>,
) -> shard::ScanRequest {
    match last {
        Some(RecordPosition::Key(key)) => request.after = Some(key_to_wire(key)),
        Some(RecordPosition::Opaque(position)) => request.after_position.clone_from(position),
        None => {}
    }
    request
}

#[cfg(test)]
mod tests {
    use flotilla_proto::v1;
    use prost::Message as _;

    use super::*;

    fn page(keys: &[u64], more: bool) -> shard::ScanResponse {
        let record = |key: &u64| {
            let key = Some(key_to_wire(&Key::Number(*key)));
            Bytes::from(v1::Record { key, ..Default::default() }.encode_to_vec())
        };
        shard::ScanResponse {
            records: keys.iter().map(record).collect(),
            more,
            log_index: 1,
            ..Default::default()
        }
    }

    #[test]
    fn invalid_node_page_is_rejected() {
        let last = RecordPosition::Key(Key::Number(4));
        let check = |page| check_page(page, Some(&last), false);
        assert_eq!(check(page(&[5, 7], true)).unwrap().records.len(), 2);
        assert!(!check(page(&[], false)).unwrap().more);
        for invalid in [page(&[4, 5], true), page(&[6, 5], false), page(&[5, 5], false), page(&[], true)] {
            assert!(check(invalid).is_err());
        }
    }
}
