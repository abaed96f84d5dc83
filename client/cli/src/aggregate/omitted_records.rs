//! The notes below a table of groups: the records that its rows do not count.

use flotilla_client::AggregationResult;
use flotilla_model::limits::GROUP_BYTES_MAX;

use super::result_cell::format_group;
use super::{Grouping, GroupingKind};
use crate::shell;

/// Records that the groups of one level do not show.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct OmittedRecords {
    /// Records in groups beyond the limit.
    over_limit: u64,
    /// Records in groups of texts that are too long.
    long_text: u64,
    /// Records without a group.
    missing: u64,
    /// Whether a record is in several groups of this level, because it has several values.
    has_overlaps: bool,
    /// Whether a record is in several of the outer groups. All counts then include it repeatedly.
    is_within_overlaps: bool,
}

impl OmittedRecords {
    /// Adds the result of a grouping of `records` records, with at most `limit` groups.
    pub(super) fn add(&mut self, groups: &AggregationResult, records: u64, limit: usize) {
        let AggregationResult::Buckets { buckets, other_count, missing_count, .. } = groups else {
            return;
        };
        let is_full = buckets.len() >= limit;
        *(if is_full { &mut self.over_limit } else { &mut self.long_text }) += other_count;
        self.missing += missing_count;
        let shown: u64 = buckets.iter().map(|bucket| bucket.count).sum();
        self.has_overlaps |= shown + other_count + missing_count > records;
    }

    /// Returns the counts of an inner level. They are sums over the groups of the level `outer`.
    pub(super) fn within(self, outer: OmittedRecords) -> OmittedRecords {
        OmittedRecords { is_within_overlaps: outer.has_overlaps, ..self }
    }

    /// Describes the omitted records of a grouping. `scope` is empty or limits the records to those of the
    /// outer groups.
    pub(super) fn notes(self, grouping: &Grouping, scope: &str) -> Vec<String> {
        let field = &grouping.field;
        let (value, step) = match grouping.kind {
            GroupingKind::Values | GroupingKind::Prefix(_) => ("value", None),
            GroupingKind::Every(step) => ("number", Some(step)),
            GroupingKind::Date(_) => ("datetime", None),
        };
        let mut notes = Vec::new();
        if self.over_limit > 0 {
            let hidden = self.counted(scope, self.over_limit, self.has_overlaps, ["is", "are"]);
            let groups = if scope.is_empty() { "groups" } else { "subgroups" };
            notes.push(format!("{hidden} in {groups} not shown; increase --limit"));
        }
        if self.missing > 0 {
            let missing = self.counted(scope, self.missing, false, ["has", "have"]);
            // The server does not distinguish missing numbers from those that are too large for the step.
            let in_steps = step.map(|step| format!(" in steps of {}", format_group(&step.into())));
            let in_steps = in_steps.unwrap_or_default();
            notes.push(format!("{missing} no {value} in `{field}` to group by{in_steps}"));
        }
        if self.long_text > 0 {
            let long = self.counted(scope, self.long_text, self.has_overlaps, ["has", "have"]);
            notes.push(format!(
                "{long} a text of more than {GROUP_BYTES_MAX} bytes in `{field}`, which forms no group; use {}",
                shell::field_option("--by", field, "prefix=N")
            ));
        }
        if self.has_overlaps && self.over_limit + self.long_text > 0 {
            notes.push(format!("a record with several values in `{field}` is a member of several groups"));
        }
        notes
    }

    fn counted(self, scope: &str, count: u64, is_repeated: bool, [singular, plural]: [&str; 2]) -> String {
        let unit = if is_repeated || self.is_within_overlaps { "membership" } else { "record" };
        match count {
            1 => format!("1 {unit}{scope} {singular}"),
            _ => format!("{count} {unit}s{scope} {plural}"),
        }
    }
}
