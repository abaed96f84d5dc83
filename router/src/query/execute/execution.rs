//! The state that the steps of one attempt share.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use flotilla_model::fulltext::TermQuery;
use flotilla_model::query::{Candidate, Query, Stage, Text};
use flotilla_model::record::{Key, Vector};
use flotilla_port::budget::{RequestAccount, Reservation};
use flotilla_proto::{passed, v1};
use tokio::time::Instant;
use tonic::Status;

use super::output::Output;
use super::text::{count_words, text_plan};
use super::views::{Interruption, PinnedViews};
use crate::nodes::task::reserve_if_large;
use crate::query::batch_calls::BatchCalls;
use crate::query::model_results::{QueryVectors, TextScores};
use crate::request::read_context::ReadContext;

/// The arguments of one attempt of a query.
#[derive(Clone, Copy)]
pub(crate) struct Attempt<'a> {
    pub(crate) context: ReadContext<'a>,
    pub(crate) query: &'a Query,
    pub(crate) output: &'a Output,
    /// The calls of the other searches of a batch.
    pub(crate) shared: Option<&'a BatchCalls>,
    pub(crate) query_vectors: &'a QueryVectors,
    pub(crate) text_scores: &'a TextScores,
    /// Whether no earlier attempt has lost a view.
    pub(crate) is_first: bool,
}

/// A running attempt.
pub(super) struct Execution<'a> {
    pub(super) query: &'a Query,
    pub(super) output: &'a Output,
    pub(super) views: PinnedViews<'a>,
    /// See [`Attempt::is_first`].
    pub(super) is_first: bool,
    /// By the name of the derived vector, and by the text.
    pub(super) text_vectors: BTreeMap<(&'a String, &'a String), Vector>,
    pub(super) text_scores: &'a TextScores,
    /// The encoded records that a partition returned with its hits.
    pub(super) records: HashMap<Key, Bytes, foldhash::fast::RandomState>,
    /// The passages of the hits so far, best first.
    pub(super) passages: HashMap<Key, Vec<v1::Passage>>,
    /// The parts of the response that are complete.
    pub(super) response: passed::SearchResponse,
    pub(super) warnings: Vec<String>,
    /// Whether an input, or a search for the candidates of examples, has reached its limit.
    pub(super) has_cut_input: bool,
    /// The hits that each input by vector has contributed beside words, the latest last.
    pub(super) nearest_hits: Vec<(&'a Stage, Vec<Candidate>)>,
    /// For the intermediate results, until the attempt ends.
    memory: Vec<Reservation>,
    /// The word weights of each full-text query so far.
    word_weights: Vec<(&'a Text, Arc<TermQuery>)>,
    /// The records that wait for a searched derived vector, by partition.
    pending_vectors: BTreeMap<usize, u64>,
    /// The number of stages that have begun and not ended.
    depth: u32,
}

/// A stage that has begun.
pub(super) struct StageTimer {
    /// Its position in the plan.
    position: usize,
    started: Instant,
}

impl<'a> Execution<'a> {
    pub(super) fn new(attempt: Attempt<'a>) -> Execution<'a> {
        Execution {
            query: attempt.query,
            output: attempt.output,
            views: PinnedViews::new(attempt.context, attempt.shared),
            is_first: attempt.is_first,
            text_vectors: BTreeMap::new(),
            text_scores: attempt.text_scores,
            records: HashMap::default(),
            passages: HashMap::new(),
            response: passed::SearchResponse::default(),
            warnings: attempt.query.warnings.clone(),
            has_cut_input: false,
            nearest_hits: Vec::new(),
            memory: Vec::new(),
            word_weights: Vec::new(),
            pending_vectors: BTreeMap::new(),
            depth: 0,
        }
    }

    /// Returns the expanded words of a full-text query with their weights. Only the first use of a query
    /// calls the partitions.
    pub(super) async fn word_weights(&mut self, text: &'a Text) -> Result<Arc<TermQuery>, Interruption> {
        if let Some((_, terms)) = self.word_weights.iter().find(|(known, _)| *known == text) {
            return Ok(terms.clone());
        }
        let (terms, is_cut) = count_words(&mut self.views, text).await?;
        if self.output.explain {
            self.response.text_plan.get_or_insert_with(|| text_plan(&terms, is_cut));
        }
        let terms = Arc::new(terms);
        self.word_weights.push((text, terms.clone()));
        Ok(terms)
    }

    /// Like [`Execution::word_weights`], for a caller that ignores the statistics.
    pub(super) async fn expanded_words(&mut self, text: &'a Text) -> Result<Arc<TermQuery>, Interruption> {
        if !text.query.has_expansions() {
            return Ok(text.query.terms.clone());
        }
        let searched = self.word_weights.iter().find(|(known, _)| known.query == text.query);
        self.word_weights(searched.map_or(text, |(known, _)| known)).await
    }

    /// Reserves the memory of an intermediate result.
    pub(super) fn reserve(&mut self, bytes: usize) -> Result<(), Status> {
        self.memory.extend(Some(reserve_if_large(bytes)?).filter(|memory| memory.bytes() > 0));
        Ok(())
    }

    /// Keeps the passages of a record for the response.
    pub(super) fn add_passages(&mut self, key: Key, passages: Vec<v1::Passage>) -> Result<(), Status> {
        let texts = passages.iter().map(|passage| passage.text.len() + passage.heading.len());
        RequestAccount::reserve_for_response(size_of_val(passages.as_slice()) + texts.sum::<usize>())?;
        self.passages.insert(key, passages);
        Ok(())
    }

    /// Adds a stage to the plan. The stages that begin before its end are its inputs. Returns `None` without
    /// `explain`.
    pub(super) fn begin_stage(&mut self, kind: &'static str) -> Option<StageTimer> {
        RequestAccount::set_stage(kind);
        if !self.output.explain {
            return None;
        }
        let position = self.response.stages.len();
        let plan = v1::StagePlan { kind: kind.to_owned(), depth: self.depth, hits: 0, micros: 0 };
        self.response.stages.push(plan);
        self.depth += 1;
        Some(StageTimer { position, started: Instant::now() })
    }

    /// Records the result of a stage.
    pub(super) fn end_stage(&mut self, timer: Option<StageTimer>, hits: usize) {
        let Some(StageTimer { position, started }) = timer else { return };
        let plan = &mut self.response.stages[position];
        plan.hits = hits as u64;
        plan.micros = u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.depth = plan.depth;
    }

    /// Adds a stage without inputs that has run since `started`, together with others.
    pub(super) fn add_stage(&mut self, kind: &'static str, started: Instant, hits: usize) {
        let timer = self.begin_stage(kind);
        self.end_stage(timer.map(|timer| StageTimer { started, ..timer }), hits);
    }

    /// Adds the plan of a search in `partition` to those of the earlier ones.
    pub(super) fn add_partition_plan(&mut self, partition: usize, plan: Option<v1::PartitionPlan>) {
        let pending = plan.as_ref().map(|plan| plan.pending_vectors).filter(|pending| *pending > 0);
        self.pending_vectors.extend(pending.map(|pending| (partition, pending)));
        if !self.output.explain {
            return;
        }
        let partition = self.views.context.placement.partitions[partition].id;
        let plan = plan.unwrap_or_default();
        let Some(sum) = self.response.plans.iter_mut().find(|sum| sum.partition == partition.0) else {
            return self.response.plans.push(v1::PartitionPlan { partition: partition.0, ..plan });
        };
        sum.plan.extend([",", plan.plan.as_str()]);
        sum.rounds += plan.rounds;
        sum.ef = sum.ef.max(plan.ef);
        sum.visited += plan.visited;
        sum.distances += plan.distances;
        sum.unindexed += plan.unindexed;
        sum.micros += plan.micros;
        sum.waited_micros += plan.waited_micros;
        if sum.device.is_empty() {
            sum.device = plan.device;
        }
    }

    /// Returns the response with its coverage.
    pub(super) fn finish(mut self) -> Result<passed::SearchResponse, Status> {
        if !self.pending_vectors.is_empty() {
            // The count includes the records that a row filter hides.
            let count = match self.views.context.options.restriction {
                Some(_) => "some".to_owned(),
                None => self.pending_vectors.values().sum::<u64>().to_string(),
            };
            let warning =
                format!("the model has yet to embed {count} of the records, so hits may be missing");
            self.warnings.push(warning);
        }
        let mut coverage = self.views.coverage()?;
        for warning in self.warnings {
            if !coverage.warnings.contains(&warning) {
                coverage.warnings.push(warning);
            }
        }
        Ok(passed::SearchResponse { coverage: Some(coverage), ..self.response })
    }
}

/// Returns the memory of hits, and of one copy in the stage that receives them.
pub(super) fn candidate_bytes(hits: &[Candidate]) -> usize {
    2 * (size_of_val(hits) + hits.iter().map(|hit| hit.key.encoded_len()).sum::<usize>())
}
