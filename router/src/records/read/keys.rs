//! Converts the keys in a request to those of the stored records. All notations of a UUID are one key, in
//! every API.
//!
//! In a collection with [`KeyRule::Canonical`], this needs no call. In one with [`KeyRule::AnyNotation`], the
//! router first reads the notations of each UUID. If several of them exist, each of these records keeps its
//! own notation as its key. The router reports such duplicates, and never merges them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use flotilla_meter as meter;
use flotilla_model::Violation;
use flotilla_model::action::{Count, Get, RecordContent, Scan};
use flotilla_model::filter::Filter;
use flotilla_model::ids::KeyRule;
use flotilla_model::limits::{BATCH_MAX, CONFLICTS_MAX};
use flotilla_model::record::Key;
use flotilla_model::restriction::Restriction;
use flotilla_port::schedule;
use flotilla_proto::api_error::invalid;
use flotilla_proto::convert::{decode_key, with_key};
use tonic::Status;

use super::get_for_step;
use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::request::read_context::ReadContext;
use crate::request::record_request::{Action, KeyRole, KeyVisitor, RecordRequest};

/// Converts the keys of a read. Returns a warning for each UUID with several records. If the request contains
/// a UUID, replaces an alias by the name of the collection that the keys belong to.
pub(crate) async fn convert_read(
    router: &Router,
    request: &mut RecordRequest<dyn Action>,
    deadline: Deadline,
) -> Result<Vec<String>, Status> {
    let mut has_uuids = false;
    visit_request(request, &mut |_, _| {
        has_uuids = true;
        None
    });
    if !has_uuids {
        return Ok(Vec::new());
    }
    // Boxed, so that requests without UUIDs do not reserve space for the calls.
    let placement = Box::pin(router.placement.pinned(&request.collection, deadline)).await?;
    request.collection.clone_from(&placement.spec.name);
    let options = &request.read.clone();
    convert(ReadContext { router, placement: &placement, options, deadline }, request).await
}

/// Converts the keys of a request. Returns a warning for each UUID with several records.
pub(crate) async fn convert(
    context: ReadContext<'_>,
    request: &mut RecordRequest<dyn Action>,
) -> Result<Vec<String>, Status> {
    if KeyRule::of(context.placement.id) == KeyRule::Canonical {
        visit_request(request, &mut |key, _| (!key.is_canonical()).then(|| key.canonical()));
        return Ok(Vec::new());
    }
    let mut keys = BTreeSet::new();
    visit_request(request, &mut |key, _| {
        keys.insert(key);
        None
    });
    if keys.is_empty() {
        return Ok(Vec::new());
    }
    let work = 1_000 * keys.len();
    let records = Box::pin(StoredNotations::read(context, keys.into_iter().collect())).await?;
    schedule::prepare(work).await;
    visit_request(request, &mut |key, role| {
        Some(records.stored_key(&key, role)).filter(|stored| *stored != key)
    });
    let warnings: Vec<String> = records.duplicates().take(CONFLICTS_MAX).map(describe_duplicate).collect();
    if let Some(warning) = warnings.first()
        && context.router.logged_duplicates.lock().insert(context.placement.id)
    {
        tracing::warn!(
            collection = context.placement.spec.name,
            "{warning}; `flotilla verify` lists all such keys"
        );
    }
    Ok(warnings)
}

/// The keys of the existing records of some UUIDs, by their canonical key.
pub(crate) struct StoredNotations(BTreeMap<Key, BTreeSet<Key>>);

impl StoredNotations {
    pub(crate) async fn read(context: ReadContext<'_>, uuids: Vec<Key>) -> Result<StoredNotations, Status> {
        let mut found: BTreeMap<Key, BTreeSet<Key>> = BTreeMap::new();
        let mut placement = context.placement.clone();
        for uuids in uuids.chunks(BATCH_MAX) {
            meter::charge(1_000 * uuids.len());
            let keys: Vec<Key> = uuids.iter().flat_map(Key::notations).collect();
            let get = Get { keys, content: RecordContent::default() };
            for record in get_for_step(context, &mut placement, &get).await? {
                let key = decode_key("record", &record).map_err(invalid)?;
                found.entry(key.canonical()).or_default().insert(key);
            }
        }
        Ok(StoredNotations(found))
    }

    fn stored_key(&self, key: &Key, role: KeyRole) -> Key {
        meter::charge(1_000);
        let canonical = key.canonical();
        let existing = self.0.get(&canonical);
        let stored =
            existing.and_then(|existing| key.notations().into_iter().find(|key| existing.contains(key)));
        stored.unwrap_or_else(|| match role {
            KeyRole::Record => canonical,
            // The page can repeat records, but does not skip any.
            KeyRole::ScanStart => canonical.min(key.clone()),
        })
    }

    /// Returns the keys of each UUID with several records.
    pub(crate) fn duplicates(&self) -> impl Iterator<Item = &BTreeSet<Key>> {
        self.0.values().filter(|keys| keys.len() > 1)
    }
}

pub(crate) fn describe_duplicate(keys: &BTreeSet<Key>) -> String {
    let quoted: Vec<String> = keys.iter().map(|key| format!("`{key}`")).collect();
    format!(
        "the keys {} are the same UUID, but have separate records: delete all but one, each by its exact key",
        quoted.join(" and ")
    )
}

fn visit_request(request: &mut RecordRequest<dyn Action>, visit: &mut KeyVisitor<'_>) {
    request.filter.iter_mut().for_each(|filter| visit_filter(filter, visit));
    request.action.visit_uuids(visit);
}

pub(crate) fn visit_key(key: &mut Key, role: KeyRole, visit: &mut KeyVisitor<'_>) {
    meter::charge(50);
    if key.uuid().is_some()
        && let Some(stored) = visit(key.clone(), role)
    {
        *key = stored;
    }
}

pub(crate) fn visit_filter(filter: &mut Arc<Filter>, visit: &mut KeyVisitor<'_>) {
    // The slow-query log shares the filter, so a change copies it.
    if filter.has_uuid_key() {
        Arc::make_mut(filter).visit_keys(&mut |key| visit_key(key, KeyRole::Record, visit));
    }
}

pub(crate) fn visit_records(records: &mut [Bytes], visit: &mut KeyVisitor<'_>) {
    for record in records {
        if let Ok(key) = decode_key("record", record)
            && key.uuid().is_some()
            && let Some(stored) = visit(key, KeyRole::Record)
            && let Ok(changed) = with_key("record", record, &stored)
        {
            *record = changed.into();
        }
    }
}

impl Action for Count {
    fn check_fields(&mut self, _: &Restriction) -> Result<(), Violation> {
        Ok(())
    }
}

impl Action for Get {
    fn check_fields(&mut self, restriction: &Restriction) -> Result<(), Violation> {
        restriction.check_projection(&self.content.fields)
    }

    fn visit_uuids(&mut self, visit: &mut KeyVisitor<'_>) {
        self.keys.iter_mut().for_each(|key| visit_key(key, KeyRole::Record, visit));
    }
}

impl Action for Scan {
    fn check_fields(&mut self, restriction: &Restriction) -> Result<(), Violation> {
        if self.table.as_ref().is_some_and(|table| table.is_pinned) {
            return Err(Violation::new(
                "table.pin",
                "moments are not available with a row filter or hidden fields",
            ));
        }
        restriction.check_fields(self.order.fields())?;
        restriction.check_projection(&self.content.fields)
    }

    fn visit_uuids(&mut self, visit: &mut KeyVisitor<'_>) {
        // Both ends have the same rule, so that adjacent ranges neither overlap nor leave a gap.
        self.from_key
            .iter_mut()
            .chain(&mut self.before_key)
            .for_each(|key| visit_key(key, KeyRole::ScanStart, visit));
    }
}
