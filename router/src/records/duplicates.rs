//! Finds UUIDs that have several records, each in another notation.

use flotilla_model::action::Scan;
use flotilla_model::ids::KeyRule;
use flotilla_model::limits::{BATCH_MAX, CONFLICTS_MAX};
use flotilla_model::record::Key;
use flotilla_proto::api_error::invalid;
use flotilla_proto::convert::decode_key;
use flotilla_proto::v1;
use tonic::Status;

use super::read::keys::{StoredNotations, describe_duplicate};
use super::read::scan;
use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::placement::PinnedPlacement;
use crate::nodes::read_options::ReadOptions;
use crate::request::read_context::ReadContext;
use crate::request::record_request::RecordRequest;

/// Adds the UUIDs with several records to `response`. Reads all text keys of a collection with
/// [`KeyRule::AnyNotation`].
pub(crate) async fn find_duplicates(
    router: &Router,
    placement: &PinnedPlacement,
    response: &mut v1::VerifyResponse,
    deadline: Deadline,
) -> Result<(), Status> {
    if KeyRule::of(placement.id) == KeyRule::Canonical {
        return Ok(());
    }
    let context = ReadContext { router, placement, options: &ReadOptions::default(), deadline };
    // All notations sort after this character.
    let text_keys = Scan { limit: BATCH_MAX as u32, from_key: Some("/".into()), ..Scan::default() };
    let mut request = RecordRequest::new(&placement.spec.name, None, text_keys);
    loop {
        let page = scan::scan(router, request.clone(), deadline).await?;
        let keys = page.records.iter().map(|record| decode_key("record", record));
        let mut keys: Vec<Key> = keys.collect::<Result<_, _>>().map_err(invalid)?;
        keys.retain(|key| !key.is_canonical());
        let records = StoredNotations::read(context, keys.clone()).await?;
        // Counts each UUID once: in the page with the first of its other notations.
        for duplicate in records.duplicates() {
            let first = duplicate.iter().find(|key| !key.is_canonical());
            if first.is_none_or(|key| keys.binary_search(key).is_err()) {
                continue;
            }
            response.duplicate_key_count += 1;
            if response.duplicate_keys.len() < CONFLICTS_MAX {
                response.duplicate_keys.push(describe_duplicate(duplicate));
            }
        }
        if page.next.is_empty() {
            return Ok(());
        }
        request.action.next = page.next;
    }
}
