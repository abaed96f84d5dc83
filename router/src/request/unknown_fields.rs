//! Warnings about fields that neither the schema nor any record has. Such a name is usually misspelled. A
//! condition on it silently matches no record, or every record if it is negated.
//!
//! Only undeclared fields need a search in the partitions. The router caches the names that a record has, so
//! most requests need no search. An unknown name needs a new search each time, because a write can add it. If
//! many requests use such a name, the router pauses between the searches, and repeats the last result in the
//! meantime. Warnings are best effort: if a partition does not answer in time, the response contains none.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use flotilla_meter as meter;
use flotilla_model::filter::Filter;
use flotilla_model::ids::CollectionId;
use flotilla_model::limits::UNKNOWN_FIELDS_MAX;
use flotilla_model::schema::{CollectionSpec, FieldType, check_path};
use flotilla_model::similar_names::most_similar;
use flotilla_port::schedule;
use flotilla_proto::shard;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::{CallError, Fanout, PartitionCall, ReplicaSelector, run_all_or_fail};
use crate::nodes::placement::PinnedPlacement;
use crate::nodes::read_options::ReadOptions;
use crate::request::{datetime_warning, pattern_warning};

/// Maximum time for the calls to the partitions.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of cached names.
const CACHED_MAX: usize = 1 << 14;
/// Each search for a field requires a pause of this time, and of a multiple of its duration.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_FACTOR: u32 = 20;
/// Searches start without a pause until the required pauses add up to more than this time.
const PAUSES_MAX: Duration = Duration::from_secs(20);

/// The fields that a request names.
#[derive(Clone, Debug, Default)]
pub(crate) struct RequestFields<'a> {
    /// The paths, and whether a negated condition uses them.
    paths: BTreeMap<&'a str, bool>,
    filters: Vec<&'a Filter>,
    /// About an implausible datetime in an aggregation.
    pub(crate) bound_warning: Option<String>,
}

impl<'a> RequestFields<'a> {
    /// Returns the fields of a checked filter.
    pub(crate) fn of_filter(filter: Option<&'a Filter>) -> RequestFields<'a> {
        filter.into_iter().fold(RequestFields::default(), RequestFields::and_filter)
    }

    pub(crate) fn and_filter(mut self, filter: &'a Filter) -> RequestFields<'a> {
        self.filters.push(filter);
        self.add_filter(filter, false);
        self
    }

    /// Adds these dotted paths; empty ones have no effect.
    pub(crate) fn and(mut self, paths: impl IntoIterator<Item = &'a String>) -> RequestFields<'a> {
        paths.into_iter().for_each(|path| self.add(path, false));
        self
    }

    /// Returns a warning if a condition contains an implausible datetime.
    pub(crate) fn datetime_warning(&self, spec: &CollectionSpec) -> Option<String> {
        let in_filter = self.filters.iter().find_map(|filter| datetime_warning::find(spec, filter));
        in_filter.or_else(|| self.bound_warning.clone())
    }

    /// Rejects a read of a moment if these fields, or the vectors of the filters, have changed since.
    pub(crate) fn check_moment(&self, placement: &PinnedPlacement) -> Result<(), tonic::Status> {
        placement.check_former_fields(&|path, _| self.paths.contains_key(path))?;
        let rejection = |part: &Filter| match part {
            Filter::HasVector(name) => placement.check_former_vector(name).err(),
            _ => None,
        };
        self.filters.iter().find_map(|filter| filter.find_map(&rejection)).map_or(Ok(()), Err)
    }

    /// Returns a warning if a pattern probably uses the syntax of another language.
    pub(crate) fn pattern_warning(&self) -> Option<String> {
        self.filters.iter().find_map(|filter| pattern_warning::find(filter))
    }

    fn add(&mut self, path: &'a str, is_negated: bool) {
        meter::charge(50);
        if !path.is_empty() {
            *self.paths.entry(path).or_default() |= is_negated;
        }
    }

    fn add_filter(&mut self, filter: &'a Filter, is_negated: bool) {
        match filter {
            Filter::Not(part) => self.add_filter(part, !is_negated),
            leaf if leaf.parts().is_empty() => self.add(leaf.field().unwrap_or_default(), is_negated),
            _ => filter.parts().iter().for_each(|part| self.add_filter(part, is_negated)),
        }
    }
}

/// Finds unknown fields, and caches the results.
#[derive(Debug, Default)]
pub(crate) struct FieldChecker {
    searched: Mutex<HashMap<(CollectionId, String), SearchedField>>,
}

/// The undeclared fields of a request that may be unknown.
#[derive(Debug, Default)]
pub(crate) struct UncheckedFields {
    /// The fields to search for, and whether each is negated.
    pub(crate) to_search: BTreeMap<String, bool>,
    /// Warnings about fields that need no search now.
    pub(crate) warnings: Vec<String>,
}

/// The searches for an undeclared field.
#[derive(Debug)]
struct SearchedField {
    presence: FieldPresence,
    /// End of the pauses that all searches so far require.
    pause_end: Instant,
}

/// The result of the last search for a field.
#[derive(Debug, PartialEq, Eq)]
enum FieldPresence {
    /// No search was successful yet, or the collection had no records.
    Unclear,
    /// A record has the field.
    Known,
    /// No record has the field.
    Unknown {
        /// The most similar name of another field.
        similar: Option<String>,
    },
}

impl FieldChecker {
    /// Returns the fields that are neither declared nor known, at most [`UNKNOWN_FIELDS_MAX`].
    pub(crate) fn unchecked(
        &self,
        placement: &PinnedPlacement,
        fields: &RequestFields<'_>,
    ) -> UncheckedFields {
        let undeclared = fields.paths.iter().filter(|(name, _)| !is_declared(&placement.spec.fields, name));
        let mut undeclared = undeclared.peekable();
        let UncheckedFields { mut to_search, mut warnings } = UncheckedFields::default();
        if undeclared.peek().is_some() {
            let now = Instant::now();
            for (name, is_negated) in undeclared.filter(|(name, _)| check_path("fields", name).is_ok()) {
                if to_search.len() + warnings.len() >= UNKNOWN_FIELDS_MAX {
                    break;
                }
                let key = (placement.id, (*name).to_owned());
                // The loop charges, so it must not keep the lock.
                let mut searched = self.searched.lock();
                if searched.len() >= CACHED_MAX && !searched.contains_key(&key) {
                    searched.clear();
                }
                let field = searched.entry(key).or_insert_with(|| SearchedField::new(now));
                if field.presence != FieldPresence::Known && field.start_search(now) {
                    to_search.insert((*name).to_owned(), *is_negated);
                } else {
                    warnings.extend(field.warning(name, *is_negated));
                }
            }
        }
        UncheckedFields { to_search, warnings }
    }

    /// Searches for the fields. Returns a warning for each that no record has; none if the collection has no
    /// records. Calls the replicas that `options` allows.
    pub(crate) async fn search(
        &self,
        fanout: &Fanout,
        placement: &PinnedPlacement,
        options: &ReadOptions,
        deadline: Deadline,
        to_search: BTreeMap<String, bool>,
    ) -> Vec<String> {
        let started = Instant::now();
        // The request itself must not time out because of a warning.
        let deadline = deadline.capped(TIMEOUT.min(deadline.remaining() / 2));
        let calls =
            call_partitions(fanout, placement, options, deadline, to_search.keys().cloned().collect());
        let responses = tokio::time::timeout_at(deadline.at(), calls).await.ok().and_then(Result::ok);
        let now = Instant::now();
        let mut warnings = Vec::new();
        for (name, is_negated) in to_search {
            schedule::prepare(0).await;
            let key = (placement.id, name.clone());
            let presence = responses
                .as_ref()
                .map(|responses| FieldPresence::new(&name, responses, &placement.spec.fields));
            let mut searched = self.searched.lock();
            let field = searched.entry(key).or_insert_with(|| SearchedField::new(now));
            field.add_pause(now, (now - started) * PAUSE_FACTOR);
            if let Some(presence) = presence {
                field.presence = presence;
                warnings.extend(field.warning(&name, is_negated));
            }
        }
        warnings
    }
}

async fn call_partitions(
    fanout: &Fanout,
    placement: &PinnedPlacement,
    options: &ReadOptions,
    deadline: Deadline,
    fields: Vec<String>,
) -> Result<Vec<shard::UnknownFieldsResponse>, CallError> {
    let request = shard::UnknownFieldsRequest { target: None, fields };
    let calls = placement.partitions.iter().map(|partition| -> BoxFuture<'_, _> {
        let replicas = ReplicaSelector::AllowedBy(options, None);
        let call = PartitionCall {
            operation: "unknown_fields",
            placement,
            partition: partition.id,
            replicas,
            deadline,
        };
        Box::pin(fanout.call(call, |shard, call| shard.unknown_fields(call, request.clone())))
    });
    let results = run_all_or_fail(calls.collect(), false).await?;
    Ok(results.into_iter().flatten().map(|response| response.value).collect())
}

/// Returns those of these undeclared fields that no record has now, each with the most similar name.
pub(crate) async fn find_unknown(
    fanout: &Fanout,
    placement: &PinnedPlacement,
    fields: &[String],
    deadline: Deadline,
) -> Result<BTreeMap<String, Option<String>>, CallError> {
    let mut unknown = BTreeMap::new();
    for fields in fields.chunks(UNKNOWN_FIELDS_MAX) {
        let responses =
            call_partitions(fanout, placement, &ReadOptions::default(), deadline, fields.to_vec()).await?;
        unknown.extend(fields.iter().filter_map(|name| {
            match FieldPresence::new(name, &responses, &placement.spec.fields) {
                FieldPresence::Known => None,
                FieldPresence::Unclear => Some((name.clone(), None)),
                FieldPresence::Unknown { similar } => Some((name.clone(), similar)),
            }
        }));
    }
    Ok(unknown)
}

impl SearchedField {
    fn new(now: Instant) -> SearchedField {
        SearchedField { presence: FieldPresence::Unclear, pause_end: now }
    }

    /// Returns whether another search may start now, and counts it.
    fn start_search(&mut self, now: Instant) -> bool {
        let may_start = self.pause_end <= now + PAUSES_MAX;
        if may_start {
            self.add_pause(now, PAUSE_MIN);
        }
        may_start
    }

    fn add_pause(&mut self, now: Instant, pause: Duration) {
        self.pause_end = self.pause_end.max(now) + pause;
    }

    fn warning(&self, name: &str, is_negated: bool) -> Option<String> {
        match &self.presence {
            FieldPresence::Unknown { similar } => Some(warning(name, is_negated, similar.as_deref())),
            FieldPresence::Unclear | FieldPresence::Known => None,
        }
    }
}

impl FieldPresence {
    /// Combines the responses of all partitions.
    fn new(
        name: &str,
        responses: &[shard::UnknownFieldsResponse],
        declared: &BTreeMap<String, FieldType>,
    ) -> FieldPresence {
        if !responses.iter().any(|response| response.has_records) {
            return FieldPresence::Unclear;
        }
        let unknown =
            responses.iter().map(|response| response.unknown.iter().find(|other| other.field == name));
        let Some(unknown) = unknown.collect::<Option<Vec<&shard::UnknownField>>>() else {
            return FieldPresence::Known;
        };
        let similar = unknown.iter().map(|field| field.similar.as_str()).filter(|name| !name.is_empty());
        let similar = most_similar(name, similar.chain(declared.keys().map(String::as_str)));
        FieldPresence::Unknown { similar: similar.map(str::to_owned) }
    }
}

/// Returns whether the collection declares the field or a field within it.
pub(crate) fn is_declared(declared: &BTreeMap<String, FieldType>, name: &str) -> bool {
    if declared.contains_key(name) {
        return true;
    }
    meter::charge(200);
    let start = format!("{name}.");
    declared.range::<String, _>(&start..).next().is_some_and(|(path, _)| path.starts_with(&start))
}

fn warning(name: &str, is_negated: bool, similar: Option<&str>) -> String {
    let effect = if is_negated { ", so its negated condition matches every record" } else { "" };
    let hint = similar.map(|similar| format!("; did you mean `{similar}`?")).unwrap_or_default();
    format!("unknown field `{name}`: neither the schema nor any record has it{effect}{hint}")
}

#[cfg(test)]
mod tests {
    use flotilla_model::filter::text;

    use super::*;

    #[test]
    fn request_fields_include_nested_conditions() {
        let filter =
            text::parse("a = 1 and not (b.c > 2 or not d ~ 'x*') and e != 1 and key in (1) and exists f")
                .unwrap();
        let paths = ["g", "", "e"].map(str::to_owned);
        let fields = RequestFields::of_filter(Some(&filter)).and(&paths);
        let expected = [("a", false), ("b.c", true), ("d", false), ("e", true), ("f", false), ("g", false)];
        assert_eq!(fields.paths, expected.into());
    }

    #[test]
    fn frequent_searches_require_pauses() {
        let start = Instant::now();
        let mut field = SearchedField::new(start);
        let count = |field: &mut SearchedField, now| (0..100).filter(|_| field.start_search(now)).count();
        assert_eq!(count(&mut field, start), 21, "the first searches need no pause");
        assert_eq!(count(&mut field, start + PAUSE_MIN * 3), 3);
        field.add_pause(start + PAUSE_MIN * 3, TIMEOUT * PAUSE_FACTOR);
        assert_eq!(
            count(&mut field, start + TIMEOUT * PAUSE_FACTOR),
            0,
            "a slow search requires a long pause"
        );
        assert_eq!(count(&mut field, start + TIMEOUT * PAUSE_FACTOR * 2), 21);
    }

    #[test]
    fn warnings_name_the_effect_and_a_similar_field() {
        assert_eq!(
            warning("stadtt", true, Some("stadt")),
            "unknown field `stadtt`: neither the schema nor any record has it, so its negated condition matches every \
             record; did you mean `stadt`?"
        );
        assert_eq!(warning("x", false, None), "unknown field `x`: neither the schema nor any record has it");
    }
}
