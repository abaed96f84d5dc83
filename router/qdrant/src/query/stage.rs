//! A translated part of a query: a stage of Flotilla's query tree, and how its scores relate to those of
//! Qdrant.

use flotilla_model::limits::LIMIT_MAX;
use flotilla_proto::convert::StageDraft;
use flotilla_proto::v1::query_stage::Kind;
use flotilla_proto::{passed, v1};

use super::examples::{Example, ExampleQuery, LookupLocation};
use super::reader::RecordReader;
use crate::failure::Failure;
use crate::target::VectorField;

/// The score in Qdrant for a score in Flotilla.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum ScoreForm {
    Same,
    /// Qdrant returns distances: the least one is the best.
    Negated,
    /// All points have this score.
    Constant(f32),
}

impl ScoreForm {
    pub(super) fn of(field: VectorField<'_>) -> ScoreForm {
        if field.has_distances() { ScoreForm::Negated } else { ScoreForm::Same }
    }

    /// Converts a score of Flotilla to that of Qdrant, or back.
    pub(super) fn convert(self, score: f32) -> f32 {
        match self {
            ScoreForm::Same => score,
            // A subtraction, because `-score` would be -0.0 for equal vectors.
            ScoreForm::Negated => 0.0 - score,
            ScoreForm::Constant(constant) => constant,
        }
    }

    pub(super) fn convert_hits(self, hits: &mut [passed::Hit]) {
        hits.iter_mut().for_each(|hit| hit.score = self.convert(hit.score));
    }
}

/// A query or a prefetch.
#[derive(Clone)]
pub(super) struct Stage<'a> {
    pub(super) draft: StageDraft,
    pub(super) scores: ScoreForm,
    /// With the highest limit, a result with fewer hits than this contains all matches.
    pub(super) capacity: usize,
    /// The sources of this stage and of its inputs that still lack their examples.
    pub(super) pending: Vec<PendingExamples<'a>>,
    /// Only in the last stage: the one with the least capacity.
    pub(super) lowered: Option<LoweredLimit>,
}

/// The limit of a prefetch that exceeded the maximum. This has no effect if fewer points than `capacity`
/// match.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LoweredLimit {
    pub(super) capacity: usize,
    pub(super) requested: u32,
}

/// Examples that must be read before the query runs.
#[derive(Clone)]
pub(super) struct PendingExamples<'a> {
    /// The indexes of the inputs that lead to the stage, the innermost first.
    pub(super) path: Vec<usize>,
    pub(super) query: ExampleQuery,
    pub(super) field: VectorField<'a>,
    pub(super) lookup: Option<LookupLocation>,
}

impl<'a> Stage<'a> {
    /// Creates a stage without a limit.
    pub(super) fn new(inputs: Vec<Stage<'a>>, scores: ScoreForm, kind: Kind) -> Stage<'a> {
        let mut drafts = Vec::with_capacity(inputs.len());
        let mut pending = Vec::new();
        for (index, mut input) in inputs.into_iter().enumerate() {
            input.pending.iter_mut().for_each(|examples| examples.path.push(index));
            pending.append(&mut input.pending);
            drafts.push(input.draft);
        }
        Stage {
            draft: StageDraft { kind: Some(kind), inputs: drafts, ..Default::default() },
            scores,
            capacity: LIMIT_MAX as usize,
            pending,
            lowered: None,
        }
    }

    /// Creates a stage that scores the points of the collection.
    pub(super) fn source(kind: v1::source::Kind, scores: ScoreForm) -> Stage<'a> {
        Stage::new(Vec::new(), scores, Kind::Source(v1::Source { kind: Some(kind) }))
    }

    pub(super) fn with_limit(mut self, limit: usize) -> Stage<'a> {
        self.draft.limit = Some(u32::try_from(limit).unwrap_or(u32::MAX));
        self
    }

    /// Returns the size of the encoded stage and of its pending vectors.
    pub(super) fn encoded_bytes(&self) -> usize {
        let examples = self.pending.iter().flat_map(|pending| &pending.query.examples);
        let values = examples
            .map(|example| if let Example::Vector(vector) = example { vector.value_count() } else { 1 });
        self.draft.encoded_len() + values.sum::<usize>() * size_of::<f32>()
    }

    /// Reads the pending examples, and returns the complete stage. Fails if a lowered limit could omit
    /// points.
    pub(super) async fn complete(mut self, reader: RecordReader<'_>) -> Result<StageDraft, Failure> {
        if let Some(LoweredLimit { capacity, requested }) = self.lowered {
            let count =
                reader.backend.count_matches(&reader.collection.name, self.draft.filter.clone()).await?;
            if count >= capacity as u64 {
                let reason = format!(
                    "value {requested} invalid, must be at most {LIMIT_MAX}, unless fewer than {capacity} points match"
                );
                return Err(Failure::invalid("prefetch.limit", reason));
            }
        }
        for PendingExamples { path, query, field, lookup } in self.pending {
            let objective = query.with_vectors(reader, field, lookup.as_ref()).await?.into_wire();
            let examples = examples_at(&mut self.draft, &path)
                .ok_or_else(|| Failure::internal("a stage has no examples"))?;
            examples.objective = Some(objective);
        }
        Ok(self.draft)
    }
}

fn examples_at<'a>(stage: &'a mut StageDraft, path: &[usize]) -> Option<&'a mut v1::Examples> {
    path.iter().rev().try_fold(stage, |stage, index| stage.inputs.get_mut(*index))?.examples_mut()
}
