//! The page of a query with [passages](super::passages).
//!
//! The best `n` passages lie in the best `n` records, so a search for records also finds passages as hits.

use std::collections::HashMap;

use flotilla_meter as meter;
use flotilla_model::limits::{HIT_PASSAGES_MAX, LIMIT_MAX};
use flotilla_model::query::{Candidate, Page};
use flotilla_model::record::Key;
use flotilla_model::{Violation, charged_sort};
use flotilla_port::budget::RequestAccount;
use flotilla_proto::{passed, v1};
use prost::Message as _;
use tonic::Status;

use super::execution::Execution;
use super::passages::{PassageQuery, part_delimiter, sort};
use super::ranking::next_count;
use super::records::{decode, read_hits};
use super::stage::{self, Hits};
use super::views::Interruption;
use super::{check_response_size, page};
use crate::nodes::task::run_repeatable;
use crate::records::read::RECORDS_PER_READ;
use crate::request::embedding::charge_pass;

const LIMIT_DEFAULT: usize = 3;
const NO_PASSAGES: &str = "matching records without the derived vector have no passages, and are omitted";

/// The passages that a response contains.
pub(super) struct PassageOutput<'a> {
    /// `None`: none.
    query: Option<PassageQuery<'a>>,
    /// Per record.
    limit: usize,
    as_hits: bool,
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

    /// Like [`page::hits`]. Returns each document once, or the records of a page of passages.
    pub async fn page(&self, execution: &mut Execution<'a>, offset: usize) -> Hits {
        let root = &execution.query.root;
        if self.as_hits {
            let hits = stage::run(execution, root, offset + root.limit).await?;
            self.read(execution, &hits).await?;
            return Ok(self.page_of_passages(execution, hits, offset));
        }
        let Some(delimiter) = part_delimiter(execution) else {
            return page::hits(execution, offset).await;
        };
        let documents = self.documents(execution, delimiter, offset).await?;
        self.read(execution, &documents.concat()).await?;
        let mut hits = Vec::with_capacity(documents.len());
        for mut parts in documents {
            let passages = parts.iter().filter_map(|part| execution.passages.remove(&part.key));
            let mut passages: Vec<_> = passages.flatten().collect();
            sort(&mut passages);
            execution.passages.insert(parts[0].key.clone(), passages);
            hits.push(parts.swap_remove(0));
        }
        Ok(hits)
    }

    /// Returns the best parts of each document of the page. All pages start with the same searches, like a
    /// [ranking](super::ranking).
    async fn documents(
        &self,
        execution: &mut Execution<'a>,
        delimiter: &str,
        offset: usize,
    ) -> Result<Vec<Vec<Candidate>>, Interruption> {
        let root = &execution.query.root;
        let mut documents: Vec<Vec<Candidate>> = Vec::new();
        let mut positions: HashMap<Key, usize> = HashMap::new();
        let mut count = root.limit;
        loop {
            let hits = stage::run(execution, root, count).await?;
            let is_complete = hits.len() < count || count >= LIMIT_MAX as usize;
            for hit in hits {
                meter::charge(300);
                let part = if let Key::Text(key) = &hit.key { key.rsplit_once(delimiter) } else { None };
                let document = part.map_or_else(|| hit.key.clone(), |(document, _)| document.into());
                let position = *positions.entry(document).or_insert(documents.len());
                match documents.get_mut(position) {
                    None => documents.push(vec![hit]),
                    Some(parts)
                        if parts.len() < self.limit && parts.iter().all(|part| part.key != hit.key) =>
                    {
                        parts.push(hit)
                    }
                    Some(_) => {}
                }
            }
            if is_complete || documents.len() >= offset + root.limit {
                break;
            }
            count = next_count(count);
        }
        let mut page: Vec<_> = documents.into_iter().skip(offset).take(root.limit).collect();
        if root.source().is_some_and(page::is_approximate) {
            charged_sort::stable(&mut page, |a, b| a[0].order(&b[0]));
        }
        Ok(page)
    }

    /// Keeps only the passages of the page, and returns their records.
    fn page_of_passages(
        &self,
        execution: &mut Execution<'_>,
        mut hits: Vec<Candidate>,
        offset: usize,
    ) -> Vec<Candidate> {
        let root = &execution.query.root;
        let mut all = Vec::new();
        for hit in &hits {
            let passages = execution.passages.remove(&hit.key).unwrap_or_default();
            if passages.is_empty() && !execution.warnings.iter().any(|warning| warning == NO_PASSAGES) {
                execution.warnings.push(NO_PASSAGES.to_owned());
            }
            // The best passage has the score of its record, whichever stage has computed that. The others
            // keep their ratio to it.
            let best = passages.first().map_or(0.0, |passage| passage.score);
            let scale = if best == 0.0 { 1.0 } else { (hit.score as f32 / best).abs() };
            for mut passage in passages.into_iter().take(self.limit) {
                passage.score = hit.score as f32 - scale * (best - passage.score);
                all.extend(root.accepts(passage.score.into()).then_some((&hit.key, passage)));
            }
        }
        charged_sort::stable(&mut all, |a, b| b.1.score.total_cmp(&a.1.score));
        for (key, passage) in all.into_iter().skip(offset).take(root.limit) {
            execution.passages.entry(key.clone()).or_default().push(passage);
        }
        hits.retain(|hit| execution.passages.contains_key(&hit.key));
        hits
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
