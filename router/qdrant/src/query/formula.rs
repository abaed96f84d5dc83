//! Formulas: compute the score of a point from the scores of its prefetches and from its payload.

mod expression;

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_model::cancellation;
use flotilla_model::formula::{Expression, ScoredRecord};
use flotilla_model::limits::{BATCH_MAX, PROJECTION_MAX};
use flotilla_model::record::{Key, Payload, Record};
use flotilla_model::schema::CollectionSpec;
use flotilla_proto::convert::record_from_encoded;
use flotilla_proto::v1;
use serde_json::Value;

use self::expression::ExpressionParser;
use super::candidate::{Candidate, RecordReader};
use super::fusion::RankedList;
use crate::failure::Failure;
use crate::payload::PayloadJson;

/// By key: the oldest version of a point, and its scores with the indexes of their prefetches.
type PrefetchedPoints = BTreeMap<Key, (u64, Vec<(usize, f32)>)>;

/// A formula.
pub(super) struct Formula {
    expression: Expression,
    /// Values for points without a score or a field, by the name of the variable.
    defaults: Payload,
    /// Whether the formula reads payloads.
    needs_payload: bool,
    /// The fields that the formula reads; empty: all fields.
    fields: Vec<String>,
}

impl Formula {
    /// Parses a formula.
    pub(super) fn new(
        formula: &Value,
        defaults: Option<PayloadJson>,
        spec: &CollectionSpec,
    ) -> Result<Formula, Failure> {
        let mut parser = ExpressionParser::new(spec);
        let expression = parser.parse(formula)?;
        let ExpressionParser { fields, has_conditions, .. } = parser;
        let needs_payload = has_conditions || !fields.is_empty();
        let has_selection = !has_conditions && fields.len() <= PROJECTION_MAX;
        let fields = if has_selection { fields.into_iter().collect() } else { Vec::new() };
        Ok(Formula { expression, defaults: defaults.unwrap_or_default().0, needs_payload, fields })
    }

    /// Computes the scores of all points in the lists.
    pub(super) async fn score(
        self: &Arc<Self>,
        reader: RecordReader<'_>,
        lists: Vec<RankedList>,
    ) -> Result<Vec<Candidate>, Failure> {
        let mut points: PrefetchedPoints = BTreeMap::new();
        for (index, list) in lists.into_iter().enumerate() {
            for Candidate { key, score, version } in list.points {
                let (oldest, scores) = points.entry(key).or_insert_with(|| (version, Vec::new()));
                *oldest = version.min(*oldest);
                scores.push((index, score));
            }
        }
        let keys: Vec<Key> = points.keys().cloned().collect();
        let points = Arc::new(points);
        let fields = self.fields.clone();
        let parts = v1::GetRequest { with_payload: fields.is_empty(), fields, ..Default::default() };
        let mut scored = Vec::with_capacity(keys.len());
        for keys in keys.chunks(BATCH_MAX) {
            let records: Vec<Record> = if self.needs_payload {
                let encoded = reader.records(keys, &parts).await?;
                let decoded =
                    encoded.iter().map(|record| record_from_encoded(|| "record".to_owned(), record));
                decoded.collect::<Result<_, _>>().map_err(Failure::internal)?
            } else {
                keys.iter().cloned().map(Record::new).collect()
            };
            // The conditions of a formula can take seconds for a single large payload.
            let formula = self.clone();
            let points = points.clone();
            scored.extend(reader.backend.compute(move || formula.score_records(records, &points)).await??);
        }
        Ok(scored)
    }

    /// Computes the scores of these records. Omits records after a cancellation.
    fn score_records(
        &self,
        records: Vec<Record>,
        points: &PrefetchedPoints,
    ) -> Result<Vec<Candidate>, Failure> {
        let mut scored = Vec::with_capacity(records.len());
        for record in records.into_iter().take_while(|_| !cancellation::is_requested()) {
            let Some((oldest, scores)) = points.get(&record.key) else { continue };
            let version = if self.needs_payload { record.version } else { *oldest };
            let score = self.evaluate(&record, scores)?;
            scored.push(Candidate { key: record.key, score, version });
        }
        Ok(scored)
    }

    fn evaluate(&self, record: &Record, scores: &[(usize, f32)]) -> Result<f32, Failure> {
        let point = ScoredRecord { record, scores, defaults: &self.defaults };
        let score = self.expression.value(&point).map(|score| score as f32);
        match score {
            Ok(score) if score.is_finite() => Ok(score),
            Ok(_) => {
                Err(Failure::bad_input(format!("formula: the score of point {} is not finite", record.key)))
            }
            Err(reason) => Err(Failure::bad_input(format!("formula: point {}: {reason}", record.key))),
        }
    }
}

#[cfg(test)]
mod tests;
