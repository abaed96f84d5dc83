//! Rejects a write whose filter or condition matches a record only because it negates a field that no record
//! has. Such a name is usually misspelled, and its condition then protects nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_meter as meter;
use flotilla_model::Violation;
use flotilla_model::action::{Change, PatchBatch};
use flotilla_model::filter::Filter;
use flotilla_model::json_path::JsonPath;
use flotilla_model::patch::PayloadEdit;
use flotilla_model::payload_change::PayloadChange;
use flotilla_model::record::{Key, Payload, visit_values};
use flotilla_model::similar_names::is_typo;
use flotilla_port::schedule;
use flotilla_proto::api_error::invalid;
use tonic::{Code, Status};

use super::read::count_matches;
use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::CallError;
use crate::nodes::read_options::ReadOptions;
use crate::request::restriction::{decode, denied};
use crate::request::unknown_fields::{find_unknown, is_declared};

/// Fields that no record has, each with the most similar name.
type UnknownFields = BTreeMap<String, Option<String>>;

/// The effect of a change on the records that it matches.
#[derive(Default)]
struct Effect {
    /// Those of the listed records.
    keys: Vec<Key>,
    /// The unknown fields that the change neither sets nor removes.
    untouched: BTreeSet<String>,
    /// The changed paths.
    paths: BTreeSet<String>,
    /// Whether it can also overwrite data outside of these paths.
    is_unbounded: bool,
}

impl Effect {
    async fn of(change: Option<&Change>, unknown: &UnknownFields) -> Result<Effect, Status> {
        let mut effect = Effect { untouched: unknown.keys().cloned().collect(), ..Effect::default() };
        schedule::prepare(usize::MAX).await;
        match change {
            Some(Change::PatchMatching(edit)) => effect.edit(edit, Payload::new()),
            Some(Change::Patch(PatchBatch { patches, change, .. })) => {
                let mut payload = Payload::new();
                change.iter().for_each(|change| _ = change.apply(&mut payload));
                effect.set(&payload);
                if let Some(PayloadChange::Merge { path, entries }) = change {
                    let start = path.as_ref().map(|path| path.without_brackets() + ".").unwrap_or_default();
                    effect.paths.extend(entries.keys().map(|name| format!("{start}{name}")));
                } else {
                    effect.is_unbounded = change.is_some();
                }
                for patch in patches {
                    let mut payload = Payload::new();
                    _ = patch.updates.apply(&mut payload, None);
                    effect.edit(&patch.edit, payload);
                    effect.paths.extend(patch.updates.paths().cloned());
                    effect.is_unbounded |= !patch.vectors.is_empty() || !patch.unset_vectors.is_empty();
                    effect.keys.push(patch.key.clone());
                }
            }
            Some(Change::Upsert { records, .. }) => {
                effect.is_unbounded = true;
                for bytes in records {
                    let record = decode(bytes).await?;
                    effect.set(&record.payload);
                    effect.keys.push(record.key);
                }
            }
            Some(Change::Delete(_) | Change::DeleteMatching) | None => effect.is_unbounded = true,
        }
        Ok(effect)
    }

    fn edit(&mut self, edit: &PayloadEdit, mut payload: Payload) {
        _ = edit.apply(&mut payload);
        self.set(&payload);
        // The first attempt of this request can have removed the field from all records.
        edit.unset.iter().for_each(|path| _ = self.untouched.remove(path));
        self.paths.extend(edit.paths().cloned());
    }

    fn set(&mut self, payload: &Payload) {
        self.untouched.retain(|field| {
            meter::charge(200);
            !visit_values(payload, &Vec::from_iter(field.split('.').map(str::to_owned)), &mut |_| true)
        });
    }
}

/// A write with a filter or a condition.
pub(super) struct FilterWrite<'a> {
    /// Contains the row filter of the caller.
    pub filter: &'a Filter,
    pub change: Option<&'a Change>,
    /// Whether the caller has listed the records, so that the filter is a condition.
    pub has_own_keys: bool,
    pub read: &'a ReadOptions,
}

impl FilterWrite<'_> {
    /// `names` are the collections or moments in which the filter selects records.
    pub async fn check(&self, router: &Router, names: &[&str], deadline: Deadline) -> Result<(), Status> {
        let negates = |part: &Filter| matches!(part, Filter::Not(_) | Filter::ValueCount { min: 0, .. });
        if self.filter.find_map(&|part| negates(part).then_some(())).is_none() {
            return Ok(());
        }
        schedule::prepare(usize::MAX).await;
        let mut certain = self.filter.clone();
        let mut fields = BTreeSet::new();
        self.exclude_absent(&mut certain, false, &mut |path| {
            fields.insert(path.to_owned());
            false
        });
        let mut unknown: UnknownFields = fields.into_iter().map(|field| (field, None)).collect();
        for name in names {
            unknown = self.unknown_in(router, name, unknown, deadline).await?;
        }
        if unknown.is_empty() {
            return Ok(());
        }
        let mut effect = Effect::of(self.change, &unknown).await?;
        let mut doubtful = vec![self.filter.clone()];
        if self.has_own_keys {
            // The caller has named the records, and at times no record has a lock or a mark of deletion.
            unknown.retain(|field, similar| similar.as_ref().is_some_and(|known| is_typo(field, known)));
            doubtful.push(Filter::Keys(std::mem::take(&mut effect.keys)));
        }
        // A patch can introduce a field, and exclude the records that have it, if it overwrites nothing.
        if effect.untouched.is_empty() && !effect.is_unbounded {
            if let Some(restriction) = &self.read.restriction {
                restriction.check_fields(&effect.paths).map_err(denied)?;
            }
            doubtful.push(Filter::Any(effect.paths.into_iter().map(Filter::Exists).collect()));
        }
        let Some((field, similar)) = unknown.first_key_value() else { return Ok(()) };
        self.exclude_absent(&mut certain, false, &mut |path| unknown.contains_key(path));
        doubtful.push(Filter::Not(Box::new(certain)));
        let doubtful = Arc::new(Filter::All(doubtful));
        for name in names {
            match count_matches(router, name, doubtful.clone(), deadline).await {
                Ok(0) => continue,
                // Twice the filter can exceed a limit.
                Err(status) if status.code() != Code::InvalidArgument => return Err(status),
                Ok(_) | Err(_) => {}
            }
            let hint = similar.as_ref().map(|name| format!(" (did you mean `{name}`?)")).unwrap_or_default();
            let reason = format!(
                "matches records only because it negates the unknown field `{field}`{hint}, which no record has: \
                 correct the name, remove the condition, or declare the field; this filter has changed no record"
            );
            return Err(invalid(Violation::new("filter", reason)));
        }
        Ok(())
    }

    /// Visits the conditions that select a record if it lacks their field. Replaces those with an unknown
    /// field by the constant that selects the fewest records.
    fn exclude_absent(
        &self,
        filter: &mut Filter,
        is_negated: bool,
        is_unknown: &mut dyn FnMut(&str) -> bool,
    ) {
        meter::charge(50);
        let row_filter = self.read.restriction.as_ref().and_then(|restriction| restriction.filter());
        if row_filter.is_some_and(|row_filter| **row_filter == *filter) {
            return;
        }
        let path = match &*filter {
            Filter::ValueAt(selector, _) => {
                JsonPath::parse(&selector.path).ok().map(|path| path.without_brackets())
            }
            other => other.field().map(str::to_owned),
        };
        let selects_absent = is_negated != matches!(filter, Filter::ValueCount { min: 0, .. });
        if selects_absent && path.is_some_and(|path| is_unknown(&path)) {
            *filter = if is_negated { Filter::All(Vec::new()) } else { Filter::Any(Vec::new()) };
            return;
        }
        match filter {
            Filter::Not(part) => self.exclude_absent(part, !is_negated, is_unknown),
            Filter::Element { filter: part, .. } | Filter::ValueAt(_, part) => {
                self.exclude_absent(part, is_negated, is_unknown);
            }
            Filter::All(parts) | Filter::Any(parts) | Filter::AtLeast(_, parts) => {
                parts.iter_mut().for_each(|part| self.exclude_absent(part, is_negated, is_unknown));
            }
            _ => {}
        }
    }

    /// Returns those of `fields` that neither the schema of `name` nor one of its records has.
    async fn unknown_in(
        &self,
        router: &Router,
        name: &str,
        fields: UnknownFields,
        deadline: Deadline,
    ) -> Result<UnknownFields, Status> {
        let mut placements = router.placement.sequence(name, deadline);
        loop {
            let placement = placements.next().await?;
            let undeclared = fields.keys().filter(|field| !is_declared(&placement.spec.fields, field));
            let undeclared: Vec<String> = undeclared.cloned().collect();
            // The result must not depend on the records of others.
            if let Some(restriction) = &self.read.restriction {
                let mut unknown = UnknownFields::new();
                for field in undeclared {
                    let exists = Arc::new(Filter::Exists(field.clone()));
                    let permitted = restriction.and(Some(exists.clone())).unwrap_or(exists);
                    if count_matches(router, name, permitted, deadline).await? == 0 {
                        unknown.insert(field, None);
                    }
                }
                return Ok(unknown);
            }
            match find_unknown(&router.fanout, &placement, &undeclared, deadline).await {
                Ok(unknown) => return Ok(unknown),
                Err(CallError::StalePlacement) => {}
                Err(CallError::Failed(status)) => return Err(status),
            }
        }
    }
}
