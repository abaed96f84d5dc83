//! Merges the conditions of `should` or `must_not` that test the same field for equality. Applications often
//! send one condition for each permission of a user, and one list is much faster.

use std::collections::BTreeMap;

use flotilla_model::filter::Scalar;
use flotilla_model::limits::FILTER_VALUES_MAX;
use flotilla_model::schema::CollectionSpec;
use flotilla_proto::convert::value_from_wire;
use flotilla_proto::v1;
use flotilla_proto::v1::filter::Kind;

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
pub(super) fn merge_alternatives(conditions: Vec<v1::Filter>, spec: &CollectionSpec) -> Vec<v1::Filter> {
    let mut merged: Vec<v1::Filter> = Vec::new();
    let mut last_positions: BTreeMap<ListSubject, usize> = BTreeMap::new();
    for mut condition in conditions {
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

fn subject(condition: &v1::Filter, spec: &CollectionSpec) -> Option<ListSubject> {
    match condition.kind.as_ref()? {
        Kind::Keys(_) => Some(ListSubject::Key),
        Kind::ValueAt(test) if test.enters_list => {
            Some(ListSubject::Selected(test.path.clone(), Box::new(subject(test.filter.as_ref()?, spec)?)))
        }
        Kind::In(v1::filter::In { field, values }) => {
            let kind = spec.fields.get(field);
            let fits_index = values.iter().all(|value| {
                value_from_wire("filter", value.clone())
                    .is_ok_and(|value| Scalar::covered_by(&value, kind).is_some())
            });
            Some(ListSubject::Field { path: field.clone(), fits_index })
        }
        _ => None,
    }
}

/// Returns whether `to` had room for all values.
fn move_values(from: &mut v1::Filter, to: &mut v1::Filter) -> bool {
    match (&mut from.kind, &mut to.kind) {
        (Some(Kind::In(from)), Some(Kind::In(to)))
            if from.values.len() + to.values.len() <= FILTER_VALUES_MAX =>
        {
            to.values.append(&mut from.values);
        }
        (Some(Kind::Keys(from)), Some(Kind::Keys(to)))
            if from.keys.len() + to.keys.len() <= FILTER_VALUES_MAX =>
        {
            to.keys.append(&mut from.keys);
        }
        (Some(Kind::ValueAt(from)), Some(Kind::ValueAt(to))) => {
            return from
                .filter
                .as_mut()
                .zip(to.filter.as_mut())
                .is_some_and(|(from, to)| move_values(from, to));
        }
        _ => return false,
    }
    true
}
