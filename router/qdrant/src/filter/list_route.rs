//! The lists on the path of a condition. Qdrant's paths enter a list only with brackets, and Flotilla's always do. So further
//! conditions test which fields on the path are lists.
//!
//! Payload indexes do not contain this structure. A path with an index needs no such conditions, because they would read payloads.

use std::collections::BTreeSet;

use flotilla_proto::v1;
use flotilla_proto::v1::filter::Kind;

use super::{all, element, not};
use crate::failure::Failure;
use crate::json_path::PathStep;
use crate::list_memory::take_memory;

/// The requirements for the fields on a path, each with its dotted path, the outermost first.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ListRoute(Vec<(String, ListRule)>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ListRule {
    IsList,
    IsNoList,
    /// The rest applies to the element at this position, or to any element.
    Element(Option<u32>),
}

/// Returns the names of the steps, after the dotted path `list`.
pub(super) fn dotted_path(list: Option<&str>, steps: &[PathStep]) -> Result<String, Failure> {
    let names = steps.iter().filter_map(PathStep::name);
    let path = list.into_iter().chain(names).collect::<Vec<_>>().join(".");
    // Each path becomes a condition.
    if take_memory(path.len() + 2 * size_of::<v1::Filter>()) {
        Ok(path)
    } else {
        Err(Failure::bad_input("the paths of the filter are too long"))
    }
}

impl ListRoute {
    /// Returns the route of a path that starts in the elements of `list`. `joins_elements` is for a condition that holds for a missing
    /// field: the field must then be missing in all elements of `[]`.
    pub(super) fn new(
        list: Option<&str>,
        steps: &[PathStep],
        joins_elements: bool,
    ) -> Result<ListRoute, Failure> {
        use PathStep::{Elements, Field, Index};
        let mut rules = Vec::new();
        let mut is_joined = false;
        for position in 0..steps.len() {
            let rule = match &steps[position..] {
                [Field(_), Field(_), ..] if !is_joined => ListRule::IsNoList,
                // Without further rules, this is equivalent to a test of each element, and faster.
                [Elements, Field(_), rest @ ..] if rest.is_empty() || joins_elements => ListRule::IsList,
                [Elements, ..] => ListRule::Element(None),
                [Index(index), ..] => ListRule::Element(Some(u32::try_from(*index).unwrap_or(u32::MAX))),
                _ => continue,
            };
            is_joined |= rule == ListRule::IsList;
            rules.push((dotted_path(list, &steps[..=position])?, rule));
        }
        Ok(ListRoute(rules))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Applies a condition to the values at the end of the route.
    pub(super) fn wrap(&self, condition: v1::Filter) -> v1::Filter {
        let mut parts = vec![condition];
        for (field, rule) in self.0.iter().rev().cloned() {
            match rule {
                ListRule::IsList => parts.push(has_elements(field)),
                ListRule::IsNoList => parts.push(not(has_elements(field))),
                ListRule::Element(index) => parts = vec![element(field, index, all(parts))],
            }
        }
        all(parts)
    }

    /// The inverse of [`ListRoute::wrap`].
    pub(super) fn split(mut condition: v1::Filter) -> (ListRoute, v1::Filter) {
        let mut rules = Vec::new();
        loop {
            condition = match condition.kind {
                Some(Kind::All(mut list)) if list.filters.last().and_then(rule_of).is_some() => {
                    rules.extend(list.filters.pop().as_ref().and_then(rule_of));
                    all(list.filters)
                }
                Some(Kind::Element(test)) => {
                    rules.push((test.field, ListRule::Element(test.index)));
                    *test.filter.unwrap_or_default()
                }
                kind => return (ListRoute(rules), v1::Filter { kind }),
            };
        }
    }
}

/// The field is a list that is not empty.
pub(super) fn has_elements(field: String) -> v1::Filter {
    element(field, None, all(Vec::new()))
}

/// Returns the rule of a condition that only tests for a list.
fn rule_of(condition: &v1::Filter) -> Option<(String, ListRule)> {
    let (test, rule) = match condition.kind.as_ref()? {
        Kind::Not(test) => (test.kind.as_ref()?, ListRule::IsNoList),
        test => (test, ListRule::IsList),
    };
    let Kind::Element(test) = test else { return None };
    (test.index.is_none() && test.filter.as_deref() == Some(&all(Vec::new())))
        .then(|| (test.field.clone(), rule))
}

/// Returns conditions that all hold exactly if all of these hold. They test for each list once.
pub(super) fn merge_requirements(conditions: Vec<v1::Filter>) -> Vec<v1::Filter> {
    let mut merged = Vec::with_capacity(conditions.len());
    for condition in conditions {
        match condition.kind {
            Some(Kind::All(list)) if !list.filters.is_empty() => merged.extend(list.filters),
            kind => merged.push(v1::Filter { kind }),
        }
    }
    let mut rules = BTreeSet::new();
    merged.retain(|condition| rule_of(condition).is_none_or(|rule| rules.insert(rule)));
    merged
}
