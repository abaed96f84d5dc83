//! Intervals, regions and rules of a page, in points.

use super::lines::Rule;

/// Rules within this many points touch each other.
pub const RULE_GAP: f32 = 3.0;

pub type Interval = (f32, f32);
/// Horizontal and vertical.
pub type Region = [Interval; 2];

/// Joins the pieces of each line, and sorts the lines by their positions.
pub fn joined_rules(mut rules: Vec<Rule>) -> Vec<Rule> {
    rules.sort_by(|a, b| a.at.total_cmp(&b.at));
    let mut joined = Vec::new();
    for line in rules.chunk_by_mut(|a, b| b.at - a.at < 1.0) {
        let at = line[0].at;
        line.sort_by(|a, b| a.start.total_cmp(&b.start));
        for rule in line {
            match joined.last_mut() {
                Some(Rule { end, at: own, .. }) if *own == at && rule.start < *end + RULE_GAP => {
                    *end = end.max(rule.end);
                }
                _ => joined.push(Rule { at, ..*rule }),
            }
        }
    }
    joined
}

pub fn overlap(a: Interval, b: Interval) -> bool {
    a.0 < b.1 && b.0 < a.1
}

pub fn hull(intervals: impl IntoIterator<Item = Interval>) -> Interval {
    intervals.into_iter().fold((f32::MAX, f32::MIN), |all, next| (all.0.min(next.0), all.1.max(next.1)))
}

pub fn reaches(rule: &Rule, place: f32) -> bool {
    (rule.start - RULE_GAP..rule.end + RULE_GAP).contains(&place)
}

pub fn touches(a: &Region, b: &Region) -> bool {
    overlap(a[0], b[0]) && overlap(a[1], b[1])
}

pub fn add_region(regions: &mut Vec<Region>, mut new: Region) {
    while let Some(index) = regions.iter().position(|region| touches(region, &new)) {
        let region = regions.swap_remove(index);
        new = [0, 1].map(|axis| hull([region[axis], new[axis]]));
    }
    regions.push(new);
}
