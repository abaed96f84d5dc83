//! Reads the [passages](super::passages) of hits, and adds them to the response. Stages use this module, so
//! the code that runs stages is in [`passage_page`](super::passage_page).

use flotilla_meter as meter;
use flotilla_model::limits::HIT_PASSAGES_MAX;
use flotilla_model::query::{Candidate, Page};
use flotilla_model::{Violation, charged_sort};
use flotilla_port::budget::RequestAccount;
use flotilla_proto::{passed, v1};
use prost::Message as _;
use tonic::Status;

use super::check_response_size;
use super::execution::Execution;
use super::passages::PassageQuery;
use super::records::{decode, read_hits};
use super::views::Interruption;
use crate::nodes::task::run_repeatable;
use crate::records::read::RECORDS_PER_READ;
use crate::request::embedding::charge_pass;

const LIMIT_DEFAULT: usize = 3;

/// The passages that a response contains.
pub(super) struct PassageOutput<'a> {
    /// `None`: none.
    query: Option<PassageQuery<'a>>,
    /// Per record.
    pub limit: usize,
    pub as_hits: bool,
}

impl<'a> PassageOutput<'a> {
    /// Requires the vectors of the query's texts.
    pub fn new(execution: &Execution<'a>) -> Result<PassageOutput<'a>, Violation> {
        let requested = execution.output.passages;
        let v1::PassageOptions { limit, as_hits } = requested.unwrap_or_default();
        if let Some(limit) = limit.filter(|limit| !(as_hits.into()..=HIT_PASSAGES_MAX).contains(limit)) {
            return Err(Violation::range("passages.limit", u32::from(as_hits), HIT_PASSAGES_MAX, limit));
        }
        let limit_default = match execution.query.page {
            _ if !as_hits => LIMIT_DEFAULT,
            Page::Offset(offset) => offset + execution.query.root.limit,
            Page::Groups(_) => {
                return Err(Violation::new("passages.as_hits", "cannot be combined with groups"));
            }
        };
        let limit = limit.map_or(limit_default, |limit| limit as usize);
        let query = PassageQuery::of(execution, &execution.query.root)
            .filter(|query| limit > 0 && (requested.is_some() || !query.vector.is_empty()));
        if as_hits && query.is_none() {
            return Err(Violation::new("passages.as_hits", "requires a derived vector of the kind passages"));
        }
        Ok(PassageOutput { query, limit, as_hits })
    }

    /// Adds the passages that no earlier step has read to [`Execution::passages`].
    pub async fn read(&self, execution: &mut Execution<'_>, hits: &[Candidate]) -> Result<(), Interruption> {
        let Some(query) = &self.query else { return Ok(()) };
        let parts = query.record_parts(&[]);
        let missing: Vec<_> = hits.iter().filter(|hit| !execution.passages.contains_key(&hit.key)).collect();
        for hits in missing.chunks(RECORDS_PER_READ) {
            for (key, record) in read_hits(execution, &parts, hits).await? {
                charge_pass(record.len() * query.fields.len()).await;
                let (passages, _) = query.best(execution, &decode(&record)?, self.limit).await;
                execution.add_passages(key, passages)?;
            }
        }
        Ok(())
    }

    /// Adds up to `bonus` to the scores of few hits, for the words that one of their passages contains
    /// together. Keeps their passages for the response.
    pub async fn reward_close_words(
        &self,
        execution: &mut Execution<'_>,
        hits: Vec<&mut Candidate>,
        bonus: f64,
    ) -> Result<(), Interruption> {
        let Some(query) = PassageQuery::of(execution, &execution.query.root) else { return Ok(()) };
        let read: Vec<&Candidate> = hits.iter().map(|hit| &**hit).collect();
        let records = read_hits(execution, &query.record_parts(&[]), &read).await?;
        let mut texts = Vec::with_capacity(hits.len());
        for hit in read {
            // Its partition no longer responds.
            let Some(record) = records.get(&hit.key) else { return Ok(()) };
            charge_pass(record.len() * query.fields.len()).await;
            let (passages, counts) = query.best(execution, &decode(record)?, self.limit).await;
            execution.add_passages(hit.key.clone(), passages)?;
            texts.push(counts);
        }
        let shares: Vec<f32> = run_repeatable(|| {
            texts.iter().map(|text| text.shares(&texts).into_iter().fold(0.0, f32::max)).collect()
        })
        .await;
        let highest = shares.iter().copied().fold(f32::MIN_POSITIVE, f32::max);
        for (hit, share) in hits.into_iter().zip(shares) {
            hit.score += bonus * f64::from(share / highest);
        }
        Ok(())
    }

    /// Adds the passages to the complete hits of the response.
    pub fn add_to_response(&self, execution: &mut Execution<'_>) -> Result<(), Interruption> {
        if self.query.is_none() {
            return Ok(());
        }
        let passed::SearchResponse { hits, groups, .. } = &mut execution.response;
        let mut total_bytes = 0;
        let mut passage_hits = Vec::new();
        for hit in hits.iter_mut().chain(groups.iter_mut().flat_map(|group| &mut group.hits)) {
            let key = flotilla_proto::convert::decode_key("key", &hit.record)?;
            let passages = execution.passages.get(&key).into_iter().flatten().take(self.limit);
            for passage in passages {
                let bytes = passage.encoded_len() + if self.as_hits { hit.encoded_len() } else { 0 };
                total_bytes += bytes;
                meter::charge(200 + passage.text.len());
                check_response_size(total_bytes, "passages", "fewer hits, passages or fields")?;
                RequestAccount::reserve_for_response(2 * bytes).map_err(Status::from)?;
                if self.as_hits {
                    passage_hits.push(passed::Hit {
                        score: passage.score,
                        passages: vec![passage.clone()],
                        ..hit.clone()
                    });
                } else {
                    hit.passages.push(passage.clone());
                }
            }
        }
        if self.as_hits {
            charged_sort::stable(&mut passage_hits, |a, b| b.score.total_cmp(&a.score));
            *hits = passage_hits;
        }
        Ok(())
    }
}
