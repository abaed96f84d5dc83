//! Converts "the record matches the row filter after a patch" to a condition on the record before it (a
//! precondition, as in Hoare logic). The partition tests that condition atomically with the patch, so its log
//! needs no further command.
//!
//! A condition on a field that the patch leaves alone stays. One on an overwritten field becomes true or
//! false. If the result depends on both the patch and the record, the condition counts as violated.

use super::{Restriction, is_within, overlap, shared_field, tested_path};
use crate::Violation;
use crate::filter::{CompiledFilter, Filter};
use crate::patch::{PayloadEdit, ValueUpdates};
use crate::payload_change::PayloadChange;
use crate::record::{Key, Payload};
use crate::schema::CollectionSpec;

/// The fields that a patch can change.
#[derive(Debug)]
pub struct PatchEffect<'a> {
    change: Option<&'a PayloadChange>,
    edit: &'a PayloadEdit,
    /// Dotted paths that the patch sets or removes as a whole.
    overwritten: Vec<&'a str>,
    /// Dotted paths with a result that depends on the record.
    modified: Vec<String>,
}

impl<'a> PatchEffect<'a> {
    /// `change` applies before `edit`.
    pub fn new(change: Option<&'a PayloadChange>, edit: &'a PayloadEdit) -> PatchEffect<'a> {
        let mut overwritten: Vec<&str> = edit.set.keys().chain(&edit.unset).map(String::as_str).collect();
        let mut modified = Vec::new();
        match change {
            None | Some(PayloadChange::Replace(_)) => {}
            Some(PayloadChange::Merge { path: None, entries }) => {
                overwritten.extend(entries.keys().map(String::as_str));
            }
            // A merge replaces each value on its path that has another type than the path requires.
            Some(PayloadChange::Merge { path: Some(path), .. }) => modified.push(path.first_field().into()),
            Some(PayloadChange::Remove(paths)) => {
                modified.extend(paths.iter().map(|path| path.without_brackets()));
            }
        }
        flotilla_meter::charge(10 * overwritten.len() + 200 * modified.len());
        PatchEffect { change, edit, overwritten, modified }
    }

    /// Adds the counters and lists that the patch changes.
    pub fn with_updates(mut self, updates: &ValueUpdates) -> PatchEffect<'a> {
        self.modified.extend(updates.paths().inspect(|_| flotilla_meter::charge(200)).cloned());
        self
    }

    /// Rejects a patch that can change a hidden field.
    pub fn check(&self, restriction: &Restriction) -> Result<(), Violation> {
        if self.replaces_all() && restriction.has_hidden_fields() {
            return Err(Violation::new(
                "change.replace",
                "would remove the hidden fields: set single fields",
            ));
        }
        restriction.check_fields(&self.overwritten)?;
        restriction.check_fields(&self.modified)
    }

    /// Returns a condition on a record that implies `filter` after the patch, or `None` if there is none.
    pub fn precondition(&self, filter: &Filter, spec: &CollectionSpec) -> Option<Filter> {
        Some(self.substitute(filter, spec, false)).filter(|condition| *condition != constant(false))
    }

    fn replaces_all(&self) -> bool {
        matches!(self.change, Some(PayloadChange::Replace(_)))
    }

    fn substitute(&self, filter: &Filter, spec: &CollectionSpec, is_negated: bool) -> Filter {
        // Copies and comparisons of the result take time for each value of a claim.
        flotilla_meter::charge(if let Filter::In(_, values) = filter { 100 * values.len() } else { 100 });
        let parts = filter.parts().iter().map(|part| self.substitute(part, spec, is_negated));
        match filter {
            Filter::All(_) => join(parts, Filter::All, false),
            Filter::Any(_) => join(parts, Filter::Any, true),
            Filter::AtLeast(count, _) => Filter::AtLeast(*count, parts.collect()),
            Filter::Not(part) => match self.substitute(part, spec, !is_negated) {
                part if part == constant(true) => constant(false),
                part if part == constant(false) => constant(true),
                part => Filter::Not(Box::new(part)),
            },
            leaf => match tested_path(leaf).filter(|field| self.affects(field)) {
                Some(field) => constant(self.result(leaf, &field, spec).unwrap_or(is_negated)),
                None => leaf.clone(),
            },
        }
    }

    fn affects(&self, field: &str) -> bool {
        let mut paths = self.modified.iter().map(String::as_str).chain(self.overwritten.iter().copied());
        self.replaces_all() || paths.any(|path| overlap(path, field))
    }

    /// Returns the result of a condition on an affected field, if it is the same for all records.
    fn result(&self, leaf: &Filter, field: &str, spec: &CollectionSpec) -> Option<bool> {
        if self.modified.iter().any(|path| overlap(path, field))
            || self.overwritten.iter().any(|path| *path != field && is_within(path, field))
        {
            return None;
        }
        let mut payload = Payload::new();
        if let Some(change) = self.change {
            // Charges the work of the copy.
            change.bytes().ok()?;
            change.apply(&mut payload).ok()?;
        }
        self.edit.apply(&mut payload).ok()?;
        if shared_field(leaf, &payload).is_some() {
            return None;
        }
        let holds = CompiledFilter::new(leaf, spec).ok()?.matches(&Key::Number(0), &payload);
        // A record can keep further values of `a.b`, because it can have both a map `a` and a field `a.b`.
        let has_all_values = self.replaces_all() || !field.contains('.');
        let has_witness = holds && matches!(leaf, Filter::Equal(..) | Filter::In(..) | Filter::Range(..));
        (has_all_values || has_witness).then_some(holds)
    }
}

fn constant(value: bool) -> Filter {
    if value { Filter::All(Vec::new()) } else { Filter::Any(Vec::new()) }
}

/// One part with the value `decisive` determines the result.
fn join(parts: impl Iterator<Item = Filter>, list: fn(Vec<Filter>) -> Filter, decisive: bool) -> Filter {
    let parts: Vec<Filter> = parts.filter(|part| *part != constant(!decisive)).collect();
    if parts.contains(&constant(decisive)) { constant(decisive) } else { list(parts) }
}
