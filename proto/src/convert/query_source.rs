//! Converts the sources of a query.

use flotilla_model::Violation;
use flotilla_model::limits::{EF_MAX, EXAMPLES_MAX, OVERSAMPLING_MAX};
use flotilla_model::query::examples::{Example, Examples, Objective};
use flotilla_model::query::{Effort, ScanOrder, Source, VectorField};
use flotilla_model::record::Vector;
use flotilla_model::schema::{
    CollectionSpec, Datatype, TargetRecall, VectorForm, VectorSpec, check_key, check_max,
};

use super::record::{key_from_wire, value_from_wire, vector_from_wire};
use crate::v1;

pub(super) fn nearest_from_wire(wire: &v1::Nearest, spec: &CollectionSpec) -> Result<Source, Violation> {
    let field = vector_field(&wire.vector_name, effort_from_wire(wire.effort.as_ref())?, spec)?;
    let vector = checked_vector("vector", wire.vector.as_ref(), &field.spec)?;
    Ok(Source::Nearest(field, vector))
}

pub(super) fn scan_from_wire(wire: &v1::ScanOrder, spec: &CollectionSpec) -> Result<Source, Violation> {
    let start = wire.order_from.clone().map(|value| value_from_wire("order_from", value)).transpose()?;
    super::scan_order_from_wire(
        &wire.order_by,
        wire.descending,
        wire.order_from.clone(),
        &wire.then_by,
        spec,
    )?;
    let then_by = wire.then_by.iter().map(|sort| (sort.field.clone(), sort.descending)).collect();
    Ok(Source::Scan(ScanOrder {
        field: wire.order_by.clone(),
        is_descending: wire.descending,
        start,
        then_by,
    }))
}

/// Converts the examples at `path` in the request.
pub(super) fn examples_from_wire(
    wire: &v1::Examples,
    path: &str,
    spec: &CollectionSpec,
) -> Result<Source, Violation> {
    let field = vector_field(&wire.vector_name, effort_from_wire(wire.effort.as_ref())?, spec)?;
    let examples = match &wire.objective {
        None => return Err(Violation::new("", "is empty: set recommend or discover")),
        Some(v1::examples::Objective::Recommend(recommend)) => recommend_from_wire(recommend, &field.spec)?,
        Some(v1::examples::Objective::Discover(discover)) => discover_from_wire(discover, &field.spec)?,
    };
    Ok(Source::Examples(field, Examples { path: format!("{path}.{}", examples.path), ..examples }))
}

pub(super) fn vector_field(
    name: &str,
    effort: Effort,
    spec: &CollectionSpec,
) -> Result<VectorField, Violation> {
    let (name, vector) = spec.vector(name)?;
    Ok(VectorField {
        name: name.to_owned(),
        spec: *vector,
        effort,
        sums_squares: false,
        statistics_filter: None,
    })
}

pub(super) fn checked_vector(
    location: &str,
    wire: Option<&v1::Vector>,
    spec: &VectorSpec,
) -> Result<Vector, Violation> {
    let vector = vector_from_wire(location, wire.cloned())?;
    spec.check_vector(location, &vector)?;
    Ok(vector)
}

fn effort_from_wire(wire: Option<&v1::Effort>) -> Result<Effort, Violation> {
    let effort = match wire.and_then(|wire| wire.kind) {
        None | Some(v1::effort::Kind::Exact(false)) => Ok(Effort::Candidates { ef: 0, oversampling: None }),
        Some(v1::effort::Kind::Exact(true)) => Ok(Effort::Exact),
        Some(v1::effort::Kind::Candidates(candidates)) => {
            checked_candidates(candidates.ef, candidates.oversampling)
        }
        Some(v1::effort::Kind::TargetRecall(share)) => {
            TargetRecall::from_field("target_recall", share).map(|_| Effort::TargetRecall(share))
        }
    };
    effort.map_err(|violation| violation.with_prefix("effort"))
}

pub(super) fn checked_candidates(ef: u32, oversampling: Option<f32>) -> Result<Effort, Violation> {
    if ef > EF_MAX {
        return Err(Violation::range("ef", 0, EF_MAX, ef));
    }
    // The range does not contain NaN.
    match oversampling.filter(|times| !(1.0..=OVERSAMPLING_MAX).contains(times)) {
        Some(times) => Err(Violation::range("oversampling", 1, OVERSAMPLING_MAX, times)),
        None => Ok(Effort::Candidates { ef, oversampling }),
    }
}

pub(super) fn recommend_from_wire(wire: &v1::Recommend, spec: &VectorSpec) -> Result<Examples, Violation> {
    use v1::RecommendStrategy::{AverageVector, BestScore, SumScores, Unspecified};
    let objective = match v1::RecommendStrategy::try_from(wire.strategy) {
        Ok(Unspecified | AverageVector) => Objective::Average(wire.positive.len()),
        Ok(BestScore) => Objective::BestScore(wire.positive.len()),
        Ok(SumScores) => Objective::SumScores(wire.positive.len()),
        Err(_) => return Err(Violation::range("recommend.strategy", 0, 3, wire.strategy)),
    };
    let count = wire.positive.len() + wire.negative.len();
    check_max("recommend", "examples", EXAMPLES_MAX, count)?;
    if count == 0 || objective == Objective::Average(0) {
        return Err(Violation::new("recommend.positive", "at least 1 example is required, got 0"));
    }
    if matches!(objective, Objective::Average(_))
        && spec.form == VectorForm::Dense(Datatype::Bit)
        && count > 1
    {
        return Err(Violation::new(
            "recommend",
            format!("bit vectors have no average: at most 1 example, got {count}"),
        ));
    }
    let mut examples = Vec::with_capacity(count);
    for (name, list) in [("positive", &wire.positive), ("negative", &wire.negative)] {
        for (index, example) in list.iter().enumerate() {
            examples.push((format!("{name}[{index}]"), Some(example)));
        }
    }
    checked_examples("recommend", objective, examples, spec)
}

fn discover_from_wire(wire: &v1::Discover, spec: &VectorSpec) -> Result<Examples, Violation> {
    let count = usize::from(wire.target.is_some()) + 2 * wire.context.len();
    if !(1..=EXAMPLES_MAX).contains(&count) {
        return Err(Violation::range("discover", 1, format!("{EXAMPLES_MAX} examples"), count));
    }
    let mut examples: Vec<_> = wire.target.iter().map(|target| ("target".to_owned(), Some(target))).collect();
    for (index, pair) in wire.context.iter().enumerate() {
        examples.push((format!("context[{index}].positive"), pair.positive.as_ref()));
        examples.push((format!("context[{index}].negative"), pair.negative.as_ref()));
    }
    let objective = if wire.target.is_some() { Objective::Discovery } else { Objective::Context };
    checked_examples("discover", objective, examples, spec)
}

/// Converts the examples in the field `path`. Each has its path within that field.
fn checked_examples(
    path: &str,
    objective: Objective,
    wire: Vec<(String, Option<&v1::Example>)>,
    spec: &VectorSpec,
) -> Result<Examples, Violation> {
    let mut examples = Vec::with_capacity(wire.len());
    for (name, example) in wire {
        let example =
            example_from_wire(&name, example, spec).map_err(|violation| violation.with_prefix(path))?;
        examples.push((name, example));
    }
    Ok(Examples { path: path.to_owned(), objective, examples })
}

fn example_from_wire(
    location: &str,
    wire: Option<&v1::Example>,
    spec: &VectorSpec,
) -> Result<Example, Violation> {
    match wire.and_then(|wire| wire.kind.as_ref()) {
        Some(v1::example::Kind::Key(key)) => {
            let key = key_from_wire(location, Some(key.clone()))?;
            check_key(location, &key)?;
            Ok(Example::Key(key))
        }
        Some(v1::example::Kind::Vector(vector)) => {
            checked_vector(location, Some(vector), spec).map(Example::Vector)
        }
        None => Err(Violation::new(location, "is empty: set a key or a vector")),
    }
}
