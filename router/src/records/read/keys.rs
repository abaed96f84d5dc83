//! Converts the keys in a request to those of the stored records. All notations of a UUID are one key, in
//! every API.
//!
//! In a collection with [`KeyRule::Canonical`], this needs no call. In one with [`KeyRule::AnyNotation`], the
//! router first reads the notations of each UUID. If several of them exist, each of these records keeps its
//! own notation as its key. The router reports such duplicates, and never merges them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotilla_model::ids::KeyRule;
use flotilla_model::limits::{BATCH_MAX, CONFLICTS_MAX};
use flotilla_model::record::Key;
use flotilla_proto::api_error::invalid;
use flotilla_proto::convert::{decode_key, key_to_wire, with_key};
use flotilla_proto::shard::write_request::Command;
use flotilla_proto::v1;
use flotilla_proto::v1::filter::Kind;
use tonic::Status;

use super::get_once;
use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::CallError;
use crate::nodes::read_options::ReadOptions;
use crate::request::read_context::ReadContext;
use crate::request::scope::ScopedRequest;

/// Receives each key that is a UUID, and can return another key for it.
type KeyVisitor<'a> = dyn FnMut(Key, KeyRole) -> Option<Key> + 'a;

/// The meaning of a key in a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyRole {
    Record,
    /// The first key of a scan. Its record can be deleted.
    ScanStart,
}

/// A request, or a part of one, that can contain keys.
pub(crate) trait ContainsKeys {
    /// Skips invalid parts, which the checks of the request reject.
    fn visit_uuids(&mut self, visit: &mut KeyVisitor<'_>);
}

/// Converts the keys of a read. Returns a warning for each UUID with several records. If the request contains
/// a UUID, replaces an alias by the name of the collection that the keys belong to.
pub(crate) async fn convert_read(
    router: &Router,
    request: &mut (impl ContainsKeys + ScopedRequest),
    options: &ReadOptions,
    deadline: Deadline,
) -> Result<Vec<String>, Status> {
    let mut has_uuids = false;
    request.visit_uuids(&mut |_, _| {
        has_uuids = true;
        None
    });
    let Some(name) = request.collection_name_mut().filter(|_| has_uuids) else { return Ok(Vec::new()) };
    // Boxed, so that requests without UUIDs do not reserve space for the calls.
    let placement = Box::pin(router.placement.pinned(name, deadline)).await?;
    name.clone_from(&placement.spec.name);
    convert(ReadContext { router, placement: &placement, options, deadline }, request).await
}

/// Converts the keys of a message. Returns a warning for each UUID with several records.
pub(crate) async fn convert(
    context: ReadContext<'_>,
    message: &mut impl ContainsKeys,
) -> Result<Vec<String>, Status> {
    if KeyRule::of(context.placement.id) == KeyRule::Canonical {
        message.visit_uuids(&mut |key, _| (!key.is_canonical()).then(|| key.canonical()));
        return Ok(Vec::new());
    }
    let mut keys = BTreeSet::new();
    message.visit_uuids(&mut |key, _| {
        keys.insert(key);
        None
    });
    if keys.is_empty() {
        return Ok(Vec::new());
    }
    let records = Box::pin(StoredNotations::read(context, keys.into_iter().collect())).await?;
    message
        .visit_uuids(&mut |key, role| Some(records.stored_key(&key, role)).filter(|stored| *stored != key));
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
        let mut placements = context.router.placement.sequence_after(context.placement, context.deadline);
        let mut placement = context.placement.clone();
        for uuids in uuids.chunks(BATCH_MAX) {
            let keys: Vec<Key> = uuids.iter().flat_map(Key::notations).collect();
            let request =
                v1::GetRequest { keys: keys.iter().map(key_to_wire).collect(), ..Default::default() };
            let response = loop {
                match get_once(ReadContext { placement: &placement, ..context }, &request, &keys).await {
                    Ok(response) => break response,
                    Err(CallError::StalePlacement) => placement = placements.next().await?,
                    Err(CallError::Failed(status)) => return Err(status),
                }
            };
            for record in response.records {
                let key = decode_key("record", &record).map_err(invalid)?;
                found.entry(key.canonical()).or_default().insert(key);
            }
        }
        Ok(StoredNotations(found))
    }

    fn stored_key(&self, key: &Key, role: KeyRole) -> Key {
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

fn visit_key(key: &mut v1::Key, role: KeyRole, visit: &mut KeyVisitor<'_>) {
    if let Some(v1::key::Kind::Text(text)) = &key.kind
        && flotilla_model::record::parse_uuid(text).is_some()
        && let Some(stored) = visit(Key::Text(text.clone()), role)
    {
        *key = key_to_wire(&stored);
    }
}

impl ContainsKeys for v1::Key {
    fn visit_uuids(&mut self, visit: &mut KeyVisitor<'_>) {
        visit_key(self, KeyRole::Record, visit);
    }
}

/// An encoded record.
impl ContainsKeys for Bytes {
    fn visit_uuids(&mut self, visit: &mut KeyVisitor<'_>) {
        if let Ok(key) = decode_key("record", self)
            && key.uuid().is_some()
            && let Some(stored) = visit(key, KeyRole::Record)
            && let Ok(record) = with_key("record", self, &stored)
        {
            *self = record.into();
        }
    }
}

impl<T: ContainsKeys> ContainsKeys for Vec<T> {
    fn visit_uuids(&mut self, visit: &mut KeyVisitor<'_>) {
        self.iter_mut().for_each(|item| item.visit_uuids(visit));
    }
}

impl<T: ContainsKeys> ContainsKeys for Option<T> {
    fn visit_uuids(&mut self, visit: &mut KeyVisitor<'_>) {
        self.iter_mut().for_each(|item| item.visit_uuids(visit));
    }
}

impl ContainsKeys for v1::Filter {
    fn visit_uuids(&mut self, visit: &mut KeyVisitor<'_>) {
        match &mut self.kind {
            Some(Kind::Keys(list)) => list.keys.visit_uuids(visit),
            Some(Kind::All(list) | Kind::Any(list)) => list.filters.visit_uuids(visit),
            Some(Kind::AtLeast(list)) => list.filters.visit_uuids(visit),
            Some(Kind::Not(filter)) => filter.visit_uuids(visit),
            _ => {}
        }
    }
}

impl ContainsKeys for v1::Example {
    fn visit_uuids(&mut self, visit: &mut KeyVisitor<'_>) {
        if let Some(v1::example::Kind::Key(key)) = &mut self.kind {
            key.visit_uuids(visit);
        }
    }
}

/// Implements the trait for messages, each with its fields that can contain keys.
macro_rules! impl_contains_keys {
    ($($message:ident { $($field:ident),* }),* $(,)?) => {
        $(impl ContainsKeys for v1::$message {
            fn visit_uuids(&mut self, visit: &mut KeyVisitor<'_>) {
                $(self.$field.visit_uuids(visit);)*
            }
        })*
    };
}

impl_contains_keys!(
    AggregateRequest { filter },
    CountRequest { filter },
    GetRequest { keys },
    Patch { key },
    QueryRequest { stage },
    Recommend { positive, negative },
    Rescore { by, filter },
    SearchRequest { filter, recommend, statistics_filter },
);

impl ContainsKeys for v1::ScanRequest {
    fn visit_uuids(&mut self, visit: &mut KeyVisitor<'_>) {
        self.filter.visit_uuids(visit);
        if let Some(key) = &mut self.from_key {
            visit_key(key, KeyRole::ScanStart, visit);
        }
    }
}

impl ContainsKeys for v1::QueryStage {
    fn visit_uuids(&mut self, visit: &mut KeyVisitor<'_>) {
        use v1::query_stage::Kind;
        self.filter.visit_uuids(visit);
        self.statistics_filter.visit_uuids(visit);
        match &mut self.kind {
            Some(Kind::Source(source)) => source.visit_uuids(visit),
            Some(Kind::Rescore(rescore)) => rescore.visit_uuids(visit),
            Some(Kind::Formula(formula)) => {
                formula.conditions.values_mut().for_each(|filter| filter.visit_uuids(visit))
            }
            _ => {}
        }
        self.inputs_mut().iter_mut().for_each(|input| input.visit_uuids(visit));
    }
}

impl ContainsKeys for v1::Source {
    fn visit_uuids(&mut self, visit: &mut KeyVisitor<'_>) {
        let Some(v1::source::Kind::Examples(examples)) = &mut self.kind else { return };
        match &mut examples.objective {
            Some(v1::examples::Objective::Recommend(recommend)) => recommend.visit_uuids(visit),
            Some(v1::examples::Objective::Discover(discover)) => {
                discover.target.visit_uuids(visit);
                for pair in &mut discover.context {
                    pair.positive.visit_uuids(visit);
                    pair.negative.visit_uuids(visit);
                }
            }
            None => {}
        }
    }
}

impl ContainsKeys for Command {
    fn visit_uuids(&mut self, visit: &mut KeyVisitor<'_>) {
        match self {
            Command::Upsert(batch) => batch.records.visit_uuids(visit),
            Command::UpsertIf(batch) | Command::UpsertMatching(batch) => {
                batch.records.visit_uuids(visit);
                batch.condition.visit_uuids(visit);
            }
            Command::Delete(list) => list.keys.visit_uuids(visit),
            Command::DeleteFilter(filter) => filter.visit_uuids(visit),
            Command::Patch(list) | Command::Change(list) => {
                list.patches.visit_uuids(visit);
                list.condition.visit_uuids(visit);
            }
            Command::PatchMatching(matching) => matching.filter.visit_uuids(visit),
            // A replacement converts its filter and its records before it creates steps.
            Command::Replace(_) => {}
        }
    }
}
