//! The stage that merges the hits of its inputs.
//!
//! **Pages.** If the inputs have no limits of their own, all pages share one [`Ranking`], so that they
//! neither repeat nor omit records. Its first part merges the best hits of each input, 100 by default, and
//! keeps as many. Further parts merge longer lists.
//!
//! **Missing scores.** A hit of one input may also match another one without being among its best hits.
//! Weighted fusion needs all scores, so the router requests the missing ones for these records.
//!
//! **Long texts.** BM25 also adds up words that are far apart. So the default fusion lowers its weight, and
//! orders the first hits by the words of their passages, which the response needs anyway.

use flotilla_model::limits::LIMIT_MAX;
use flotilla_model::query::fuse::{Fusion, FusionMethod, RankedList, add_scores, long_text_weight, unscored};
use flotilla_model::query::{Candidate, Source, Stage};
use flotilla_model::record::Key;

use crate::query::execute::execution::{Execution, candidate_bytes};
use crate::query::execute::node_search::{self, NodeSearch, RecordScope};
use crate::query::execute::passage_output::PassageOutput;
use crate::query::execute::ranking::{Ranking, next_count};
use crate::query::execute::views::Interruption;

/// Number of hits with a bonus for the words of a passage. All pages must use the same ones.
const REWARDED_HITS: usize = 10;

/// The hits of a fusion, which consist of one or more parts.
pub(super) struct FusedRanking<'a> {
    fusion: &'a Fusion,
    stage: &'a Stage,
    /// The limit of each input for the next part; `None` if the ranking is complete.
    limits: Option<Vec<usize>>,
    first_part: Vec<Candidate>,
    /// Empty as long as there is only one part.
    ranking: Ranking,
}

impl<'a> FusedRanking<'a> {
    pub(super) fn new(fusion: &'a Fusion, stage: &'a Stage) -> FusedRanking<'a> {
        let limits = Some(stage.inputs.iter().map(|input| input.limit).collect());
        FusedRanking { fusion, stage, limits, first_part: Vec::new(), ranking: Ranking::default() }
    }

    /// Returns the limits of the inputs if another part is necessary for `count` hits.
    pub(super) fn next_limits(&self, count: usize) -> Option<Vec<usize>> {
        self.limits.clone().filter(|_| self.first_part.len() + self.ranking.len() < count)
    }

    /// Merges the hits that the inputs returned for [`FusedRanking::next_limits`]. `searches` are those of
    /// the inputs.
    pub(super) async fn add_part(
        &mut self,
        execution: &mut Execution<'a>,
        mut lists: Vec<RankedList>,
        searches: &[Option<NodeSearch>],
    ) -> Result<(), Interruption> {
        let limits = self.limits.take().unwrap_or_default();
        let longest = limits.iter().copied().max().unwrap_or(0);
        let limit_max = self.stage.input_limit_max(execution.query.root.stage_count());
        let can_grow = self.fusion.can_grow && longest < limit_max && lists.iter().any(|list| list.is_cut);
        if self.fusion.method == FusionMethod::Weighted {
            let scored = self.missing_scores(execution, &lists, searches).await?;
            add_scores(&mut lists, scored, can_grow);
            for list in &mut lists {
                list.hits.retain(|hit| execution.views.is_available(hit.partition));
            }
        }
        let mut fusion = self.fusion.clone();
        let mut bonus = 0.0;
        for (input, weight) in self.stage.inputs.iter().zip(&mut fusion.weights) {
            if let Some(Source::Text(text)) = input.source().filter(|_| self.fusion.adapts_to_length) {
                let terms = Box::pin(execution.word_weights(text)).await?;
                *weight = long_text_weight(terms.fields.iter().map(|field| field.totals.mean_length()).sum());
                bonus = (2.0 * (1.0 - *weight)).min(1.0);
            }
        }
        // Passages compare only the beginnings of words, which must not reward a record without a match.
        let by_words = lists.iter().filter(|list| list.is_text && bonus > 0.0).flat_map(|list| &list.hits);
        let matching: Vec<Key> = by_words.map(|hit| hit.key.clone()).collect();
        let mut hits = fusion.fuse(lists);
        // Behind the length of one list, the order depends on hits that the inputs have not returned yet.
        let len_max = if can_grow { longest } else { usize::MAX };
        if can_grow {
            self.limits = Some(limits.into_iter().map(|limit| next_count(limit).min(limit_max)).collect());
        }
        if self.first_part.is_empty() && self.ranking.len() == 0 {
            hits.truncate(len_max);
            if let Some(first) = hits.chunks_mut(REWARDED_HITS).next().filter(|_| !matching.is_empty()) {
                let rewarded = first.iter_mut().filter(|hit| matching.contains(&hit.key)).collect();
                Box::pin(PassageOutput::new(execution)?.reward_close_words(execution, rewarded, bonus))
                    .await?;
                first.sort_by(Candidate::order);
            }
            self.first_part = hits;
        } else {
            self.ranking.append(std::mem::take(&mut self.first_part), usize::MAX);
            self.ranking.append(hits, len_max);
        }
        Ok(())
    }

    pub(super) fn into_hits(self) -> Vec<Candidate> {
        if self.ranking.len() == 0 { self.first_part } else { self.ranking.into_sorted_hits() }
    }

    /// Returns for each input its scores for the hits of the other inputs. Only node searches can compute
    /// them.
    async fn missing_scores(
        &self,
        execution: &mut Execution<'_>,
        lists: &[RankedList],
        searches: &[Option<NodeSearch>],
    ) -> Result<Vec<Vec<Candidate>>, Interruption> {
        let mut scored = vec![Vec::new(); lists.len()];
        for (index, (input, search)) in self.stage.inputs.iter().zip(searches).enumerate() {
            let Some(search) = search else { continue };
            // All hits match the filters that the input inherits.
            let own_filters = &input.filters[self.stage.filters.len()..];
            for hits in unscored(lists, index).chunks(LIMIT_MAX as usize) {
                let mut search = search.clone();
                search.set_scope(RecordScope::matching(own_filters).among(hits.iter().copied()));
                search.set_limit(hits.len());
                let hits = node_search::search(execution, &search).await?;
                execution.reserve(candidate_bytes(&hits))?;
                scored[index].extend(hits);
            }
        }
        Ok(scored)
    }
}
