//! Compares the texts of an undeclared field with a datetime by time. By bytes, `08:00:00.500Z` would precede
//! `08:00:00Z`.
//!
//! The operands and the values both become [sortable](sortable_datetime). So other texts keep their order,
//! and no number counts as a time.

use flotilla_meter as meter;

use super::{CompiledFilter, Filter, Predicate, Scalar};
use crate::record::Value;
use crate::schema::sortable_datetime;

impl Filter {
    /// Returns the field, if this single condition compares it with a text that has a date and a time.
    pub fn field_compared_with_time(&self) -> Option<&str> {
        let has_time = match self {
            Filter::Equal(_, value) => is_time(value),
            Filter::In(_, values) | Filter::Except(_, values) => values.iter().any(is_time),
            Filter::Range(_, bounds) => bounds.set().any(|(_, value)| is_time(value)),
            _ => false,
        };
        self.field().filter(|_| has_time)
    }
}

/// Returns whether an operand is a text with a date and a time.
pub(crate) fn is_time(value: &Value) -> bool {
    meter::charge(5);
    matches!(value, Value::Text(text) if text.contains(':') && sortable_datetime(text).is_some())
}

/// Changes the tests of one compiled condition.
pub(super) fn compare_by_time(filter: &mut CompiledFilter) {
    match filter {
        CompiledFilter::All(parts) | CompiledFilter::Any(parts) => parts.iter_mut().for_each(compare_by_time),
        CompiledFilter::Not(part) => compare_by_time(part),
        CompiledFilter::Leaf(leaf) if leaf.test != Predicate::Exists => {
            leaf.test = Predicate::ByTime(Box::new(with_sortable_operands(&leaf.test)));
        }
        _ => {}
    }
}

fn with_sortable_operands(test: &Predicate) -> Predicate {
    let operand = |scalar: &Scalar| match scalar {
        Scalar::Text(text) => Scalar::Text(sortable_datetime(text).unwrap_or_else(|| text.clone())),
        other => other.clone(),
    };
    let bound = |(scalar, is_inclusive): &(Scalar, bool)| (operand(scalar), *is_inclusive);
    match test {
        Predicate::In(values) => Predicate::one_of(values.iter().map(operand).collect()),
        Predicate::Range { from, to } => {
            Predicate::Range { from: from.as_ref().map(bound), to: to.as_ref().map(bound) }
        }
        Predicate::NoneOf(tests) => Predicate::NoneOf(tests.iter().map(with_sortable_operands).collect()),
        other => other.clone(),
    }
}
