//! Formulas: compute the score of a point from the scores of its prefetches and from its payload.

mod expression;

use std::collections::BTreeMap;

use flotilla_proto::convert::record_from_encoded;
use flotilla_proto::formula::{Expression, ScoredRecord};
use flotilla_proto::limits::{BATCH_MAX, PROJECTION_MAX};
use flotilla_proto::record::{Key, Payload, Record};
use flotilla_proto::schema::CollectionSpec;
use flotilla_proto::v1;
use serde_json::Value;

use self::expression::ExpressionParser;
use super::candidate::{Candidate, RecordReader};
use super::fusion::RankedList;
use crate::failure::Failure;
use crate::payload::PayloadJson;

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
        &self,
        reader: RecordReader<'_>,
        lists: Vec<RankedList>,
    ) -> Result<Vec<Candidate>, Failure> {
        let mut points: BTreeMap<Key, (u64, Vec<(usize, f32)>)> = BTreeMap::new();
        for (index, list) in lists.into_iter().enumerate() {
            for Candidate { key, score, version } in list.points {
                let (oldest, scores) = points.entry(key).or_insert_with(|| (version, Vec::new()));
                *oldest = version.min(*oldest);
                scores.push((index, score));
            }
        }
        let keys: Vec<Key> = points.keys().cloned().collect();
        let mut scored = Vec::with_capacity(keys.len());
        let mut add = |record: Record| -> Result<(), Failure> {
            let Some((oldest, scores)) = points.get(&record.key) else { return Ok(()) };
            let version = if self.needs_payload { record.version } else { *oldest };
            let score = self.evaluate(&record, scores)?;
            scored.push(Candidate { key: record.key, score, version });
            Ok(())
        };
        if !self.needs_payload {
            keys.into_iter().try_for_each(|key| add(Record::new(key)))?;
            return Ok(scored);
        }
        let fields = self.fields.clone();
        let parts = v1::GetRequest { with_payload: fields.is_empty(), fields, ..Default::default() };
        for keys in keys.chunks(BATCH_MAX) {
            for record in reader.records(keys, &parts).await? {
                add(record_from_encoded(|| "record".to_owned(), &record).map_err(Failure::internal)?)?;
            }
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
