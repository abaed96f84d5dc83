//! Compiles the conditions with lists of values.

use flotilla_meter as meter;

use super::operand::covered_scalars;
use super::{CompiledFilter, Predicate, field_condition, typed_tests};
use crate::Violation;
use crate::limits::EXCEPT_VALUES_MAX;
use crate::record::Value;
use crate::schema::{CollectionSpec, FieldType, check_max};

/// Returns the tests for any of the values. A datetime without a time is a range.
pub(super) fn any_value(
    field: &str,
    test: &str,
    values: &[Value],
    kind: Option<&FieldType>,
) -> Result<Vec<Predicate>, Violation> {
    let mut scalars = Vec::with_capacity(values.len());
    let mut tests = Vec::new();
    for value in values {
        meter::charge(50);
        let (first, last) = covered_scalars(field, test, value, kind)?.into_inner();
        if first == last {
            scalars.push(first);
        } else {
            tests.push(Predicate::Range { from: Some((first, true)), to: Some((last, true)) });
        }
    }
    if !scalars.is_empty() || tests.is_empty() {
        tests.push(Predicate::one_of(scalars));
    }
    Ok(tests)
}

/// Compiles [`Filter::Except`](super::Filter::Except). Indexes decide the records without an excluded value;
/// only the others are read.
pub(super) fn except(
    field: &str,
    values: &[Value],
    spec: &CollectionSpec,
) -> Result<CompiledFilter, Violation> {
    let location = format!("filter.{field}.except");
    check_max(&location, "values", EXCEPT_VALUES_MAX, values.len())?;
    let (kind, tests) = typed_tests(field, spec, |kind| any_value(field, "except", values, kind))?;
    let has_other = CompiledFilter::Leaf(field_condition(field, kind, Predicate::NoneOf(tests.clone())));
    // Each date without a time is another test.
    let Ok([excluded]) = <[Predicate; 1]>::try_from(tests) else { return Ok(has_other) };
    let [exists, excluded] =
        [Predicate::Exists, excluded].map(|test| CompiledFilter::Leaf(field_condition(field, kind, test)));
    let has_only_others = vec![exists, CompiledFilter::Not(Box::new(excluded))];
    Ok(CompiledFilter::Any(vec![CompiledFilter::All(has_only_others), has_other]))
}
