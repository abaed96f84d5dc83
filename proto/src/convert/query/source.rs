//! Converts the sources of a query.

use flotilla_model::Violation;
use flotilla_model::limits::{
    EF_MAX, EXAMPLES_MAX, MODEL_QUERY_BYTES_MAX, OVERSAMPLING_MAX, PICTURE_QUERY_BYTES_MAX,
};
use flotilla_model::query::examples::{Example, Examples, Objective};
use flotilla_model::query::{Effort, Source, VectorField};
use flotilla_model::record::Vector;
use flotilla_model::schema::{
    CollectionSpec, Datatype, TargetRecall, VectorForm, VectorSpec, check_key, check_max, check_range,
    picture_start,
};

use super::within;
use crate::convert::order::scan_order_from_wire;
use crate::convert::record::{key_from_wire, vector_from_wire};
use crate::v1;

pub(super) fn nearest_from_wire(wire: &v1::Nearest, spec: &CollectionSpec) -> Result<Source, Violation> {
    let effort = effort_from_wire(wire.effort.as_ref())?;
    if wire.text.is_empty() {
        let field = vector_field(&wire.vector_name, effort, spec)?;
        let vector = checked_vector("vector", wire.vector.as_ref(), &field.spec)?;
        return Ok(Source::Nearest(field, vector));
    }
    if wire.vector.is_some() {
        return Err(Violation::new("text", "cannot be combined with vector: set only one of them"));
    }
    check_model_query("text", &wire.text)?;
    Ok(Source::NearText(derived_field(&wire.vector_name, effort, spec)?, wire.text.clone()))
}

/// Rejects the text of a query for a model if it is blank or too long.
pub fn check_model_query(location: &str, text: &str) -> Result<(), Violation> {
    if text.trim().is_empty() {
        return Err(Violation::new(location, "is blank, but a model needs a text"));
    }
    let bytes_max =
        if picture_start(text) == Some(0) { PICTURE_QUERY_BYTES_MAX } else { MODEL_QUERY_BYTES_MAX };
    check_max(location, "bytes", bytes_max, text.len())
}

/// Returns the vector for a search by text.
pub(super) fn derived_field(
    name: &str,
    effort: Effort,
    spec: &CollectionSpec,
) -> Result<VectorField, Violation> {
    let name = if name.is_empty() { spec.default_derived_vector()? } else { name };
    let field = vector_field(name, effort, spec)?;
    if !spec.embeddings.contains_key(name) {
        let reason = format!("vector `{name}` is not derived from text fields, so a search needs a vector");
        return Err(Violation::new("vector_name", reason));
    }
    Ok(field)
}

/// Resolves an empty name for a stage that compares only stored vectors. It follows a change of the model,
/// like a search by text.
pub(super) fn stored_vector_name<'a>(name: &'a str, spec: &'a CollectionSpec) -> &'a str {
    if !name.is_empty() || spec.vector("").is_ok_and(|(name, _)| !spec.embeddings.contains_key(name)) {
        return name;
    }
    spec.default_derived_vector().unwrap_or(name)
}

/// Returns the vector for a search by these examples.
pub(super) fn examples_field<'a>(
    name: &str,
    mut examples: impl Iterator<Item = &'a v1::Example>,
    effort: Effort,
    spec: &CollectionSpec,
) -> Result<VectorField, Violation> {
    let has_vector = examples.any(|example| matches!(example.kind, Some(v1::example::Kind::Vector(_))));
    vector_field(if has_vector { name } else { stored_vector_name(name, spec) }, effort, spec)
}

pub(super) fn scan_from_wire(wire: &v1::ScanOrder, spec: &CollectionSpec) -> Result<Source, Violation> {
    let order =
        scan_order_from_wire(&wire.order_by, wire.descending, wire.order_from.clone(), &wire.then_by)?;
    order.check(spec)?;
    Ok(Source::Scan(order))
}

/// Converts the examples at `path` in the request.
pub(super) fn examples_from_wire(
    wire: &v1::Examples,
    path: &str,
    spec: &CollectionSpec,
) -> Result<Source, Violation> {
    let given: Vec<&v1::Example> = match &wire.objective {
        None => Vec::new(),
        Some(v1::examples::Objective::Recommend(wire)) => {
            wire.positive.iter().chain(&wire.negative).collect()
        }
        Some(v1::examples::Objective::Discover(wire)) => {
            let pairs = wire.context.iter().flat_map(|pair| pair.positive.iter().chain(&pair.negative));
            pairs.chain(&wire.target).collect()
        }
    };
    let effort = effort_from_wire(wire.effort.as_ref())?;
    let field = examples_field(&wire.vector_name, given.into_iter(), effort, spec)?;
    let examples = match &wire.objective {
        None => return Err(Violation::new("", "is empty: set recommend or discover")),
        Some(v1::examples::Objective::Recommend(recommend)) => recommend_from_wire(recommend, &field.spec)?,
        Some(v1::examples::Objective::Discover(discover)) => discover_from_wire(discover, &field.spec)?,
    };
    Ok(Source::Examples(field, Examples { path: format!("{path}.{}", examples.path), ..examples }))
}

pub(super) fn vector_field(
    requested: &str,
    effort: Effort,
    spec: &CollectionSpec,
) -> Result<VectorField, Violation> {
    let (name, vector) = spec.vector(requested)?;
    if requested.is_empty() {
        spec.check_unnamed_vector("vector_name", name)?;
    }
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
    Ok(vector.pooled())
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
    effort.map_err(within("effort"))
}

pub(super) fn checked_candidates(ef: u32, oversampling: Option<f32>) -> Result<Effort, Violation> {
    check_range("ef", 0, EF_MAX, ef)?;
    check_range("oversampling", 1.0, OVERSAMPLING_MAX, oversampling.unwrap_or(1.0))?;
    Ok(Effort::Candidates { ef, oversampling })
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
        let example = example_from_wire(&name, example, spec).map_err(within(path))?;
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
