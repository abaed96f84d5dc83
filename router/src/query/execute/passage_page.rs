//! The page of a query with [passages](super::passages).
//!
//! The best `n` passages lie in the best `n` records, so a search for records also finds passages as hits.

use std::collections::HashMap;

use flotilla_meter as meter;
use flotilla_model::charged_sort;
use flotilla_model::limits::LIMIT_MAX;
use flotilla_model::query::Candidate;
use flotilla_model::record::Key;

use super::execution::Execution;
use super::page;
use super::passage_output::PassageOutput;
use super::passages::{part_delimiter, sort};
use super::ranking::next_count;
use super::stage::{self, Hits};
use super::views::Interruption;

const NO_PASSAGES: &str = "matching records without the derived vector have no passages, and are omitted";

impl<'a> PassageOutput<'a> {
    /// Like [`page::hits`]. Returns each document once, or the records of a page of passages.
    pub async fn page(&self, execution: &mut Execution<'a>, offset: usize) -> Hits {
        let root = &execution.query.root;
        if self.as_hits {
            let hits = stage::run(execution, root, offset + root.limit).await?;
            self.read(execution, &hits).await?;
            return Ok(self.page_of_passages(execution, hits, offset));
        }
        // Each part has its own lines.
        let Some(delimiter) = part_delimiter(execution).filter(|_| execution.output.lines == 0) else {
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
        let document_of = |key: &Key| {
            let part = if let Key::Text(key) = key { key.rsplit_once(delimiter) } else { None };
            part.map_or_else(|| key.clone(), |(document, _)| document.into())
        };
        // The other parts of an example are the same document.
        let mut examples = Vec::new();
        root.visit_sources(&mut |source| examples.extend(source.excluded().iter().map(document_of)));
        let mut count = root.limit;
        loop {
            let hits = stage::run(execution, root, count).await?;
            let is_complete = hits.len() < count || count >= LIMIT_MAX as usize;
            for hit in hits {
                meter::charge(300);
                let document = document_of(&hit.key);
                if examples.contains(&document) {
                    continue;
                }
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
}
