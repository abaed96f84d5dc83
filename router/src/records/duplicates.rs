//! Finds UUIDs that have several records, each in another notation.

use std::collections::BTreeSet;

use flotilla_model::ids::KeyRule;
use flotilla_model::limits::{BATCH_MAX, CONFLICTS_MAX};
use flotilla_model::record::Key;
use flotilla_proto::api_error::invalid;
use flotilla_proto::convert::{decode_key, key_to_wire};
use flotilla_proto::v1;
use tonic::Status;

use super::read::keys::{StoredNotations, describe_duplicate};
use super::read::scan;
use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::placement::CollectionView;
use crate::nodes::read_options::ReadOptions;
use crate::request::read_context::ReadContext;

/// Adds the UUIDs with several records to `response`. Reads all text keys of a collection with [`KeyRule::AnyNotation`].
pub(crate) async fn find_duplicates(
    router: &Router,
    view: &CollectionView,
    response: &mut v1::VerifyResponse,
    deadline: Deadline,
) -> Result<(), Status> {
    if KeyRule::of(view.id) == KeyRule::Canonical {
        return Ok(());
    }
    let context = ReadContext { router, view, options: &ReadOptions::default(), deadline };
    let mut request = v1::ScanRequest {
        collection: view.spec.name.clone(),
        limit: BATCH_MAX as u32,
        // All notations sort after this character.
        from_key: Some(key_to_wire(&"/".into())),
        ..Default::default()
    };
    loop {
        let page = scan::scan(router, request.clone(), deadline).await?;
        let keys = page.records.iter().map(|record| decode_key("record", record));
        let mut keys: Vec<Key> = keys.collect::<Result<_, _>>().map_err(invalid)?;
        keys.retain(|key| !key.is_canonical());
        let records = StoredNotations::read(context, keys.clone()).await?;
        // Counts each UUID once: in the page with the first of its other notations.
        let is_first = |duplicate: &&BTreeSet<Key>| {
            duplicate
                .iter()
                .find(|key| !key.is_canonical())
                .is_some_and(|key| keys.binary_search(key).is_ok())
        };
        for duplicate in records.duplicates().filter(is_first) {
            response.duplicate_key_count += 1;
            if response.duplicate_keys.len() < CONFLICTS_MAX {
                response.duplicate_keys.push(describe_duplicate(duplicate));
            }
        }
        if page.next.is_empty() {
            return Ok(());
        }
        request.next = page.next;
    }
}
