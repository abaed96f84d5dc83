//! Merges the conditions of `should` or `must_not` that test the same field for equality. Applications often
//! send one condition for each permission of a user, and one list is much faster.

use std::collections::BTreeMap;

use flotilla_meter as meter;
use flotilla_model::filter::{Filter, Scalar};
use flotilla_model::limits::FILTER_VALUES_MAX;
use flotilla_model::schema::CollectionSpec;

/// The property that a list of values applies to.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum ListSubject {
    Key,
    /// One value of another type than the index changes how a whole list is compared, so such lists stay
    /// apart.
    Field {
        path: String,
        fits_index: bool,
    },
    /// The values at a JSON path. All lists on such a path select the same types.
    Selected(String, Box<ListSubject>),
}

/// Returns conditions of which one holds exactly if one of `conditions` holds.
pub(super) fn merge_alternatives(conditions: Vec<Filter>, spec: &CollectionSpec) -> Vec<Filter> {
    let mut merged: Vec<Filter> = Vec::new();
    let mut last_positions: BTreeMap<ListSubject, usize> = BTreeMap::new();
    for mut condition in conditions {
        meter::charge(100);
        if let Some(subject) = subject(&condition, spec) {
            if last_positions
                .get(&subject)
                .is_some_and(|last| move_values(&mut condition, &mut merged[*last]))
            {
                continue;
            }
            last_positions.insert(subject, merged.len());
        }
        merged.push(condition);
    }
    merged
}

fn subject(condition: &Filter, spec: &CollectionSpec) -> Option<ListSubject> {
    match condition {
        Filter::Keys(_) => Some(ListSubject::Key),
        Filter::ValueAt(selector, test) if selector.enters_list => {
            Some(ListSubject::Selected(selector.path.clone(), Box::new(subject(test, spec)?)))
        }
        Filter::In(field, values) => {
            let kind = spec.fields.get(field);
            let fits_index = values.iter().all(|value| Scalar::covered_by(value, kind).is_some());
            Some(ListSubject::Field { path: field.clone(), fits_index })
        }
        _ => None,
    }
}

/// Returns whether `to` had room for all values.
fn move_values(from: &mut Filter, to: &mut Filter) -> bool {
    match (from, to) {
        (Filter::In(_, from), Filter::In(_, to)) if from.len() + to.len() <= FILTER_VALUES_MAX => {
            to.append(from)
        }
        (Filter::Keys(from), Filter::Keys(to)) if from.len() + to.len() <= FILTER_VALUES_MAX => {
            to.append(from)
        }
        (Filter::ValueAt(_, from), Filter::ValueAt(_, to)) => return move_values(from, to),
        _ => return false,
    }
    true
}
