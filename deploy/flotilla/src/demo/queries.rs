//! The four queries of the demo, their results as tables, and the comparison of two result sets.
//!
//! The graph index is approximate: after a rebuild it may return another ninth neighbour. So each vector
//! query runs twice: with the index (displayed and timed) and exactly (compared). Two exact results are equal
//! if they contain the same records, except for records with the same score as the last one, within rounding.

use anyhow::{Context as _, ensure};
use flotilla_cli::output;
use flotilla_client::filter::{Combine as _, eq, gte};
use flotilla_client::{Client, CountResult, RecordParts, Scan, ScanPage, Search, SearchResult};
use flotilla_model::filter::Filter;
use flotilla_model::record::{Key, Record};
use flotilla_node::env::clock;
use flotilla_proto::v1::Coverage;

use super::COLLECTION;
use super::text_vector::text_vector;

const TEXT: &str = "web server in production with high memory";
const LIMIT: u32 = 10;
const ROWS_SHOWN: usize = 5;
const FIELDS: [&str; 6] = ["name", "power_state", "cpu", "memory_mb", "owner", "datacenter"];
/// Scores closer than this count as equal. Scans of rows and of segments add up values in different order.
const ROUNDING: f32 = 1e-5;

/// A response, with its latency in milliseconds at the client.
struct Timed<T> {
    result: T,
    millis: f64,
}

async fn timed<T, E>(request: impl Future<Output = Result<T, E>>) -> Result<Timed<T>, E> {
    let started = clock::now();
    let result = request.await?;
    Ok(Timed { result, millis: started.elapsed().as_secs_f64() * 1e3 })
}

pub struct QueryResults {
    near: Timed<SearchResult>,
    near_and_large: Timed<SearchResult>,
    page: Timed<ScanPage>,
    count: Timed<CountResult>,
    exact: [SearchResult; 2],
}

impl QueryResults {
    pub async fn run(client: &Client) -> anyhow::Result<QueryResults> {
        let scan = Scan::new().filter(owned_and_huge()).limit(LIMIT).with(RecordParts::PAYLOAD);
        let near = Search::new(text_vector(TEXT)).limit(LIMIT);
        let large = near.clone().filter(on_and_large());
        Ok(QueryResults {
            near: timed(client.search(COLLECTION, near.clone().with_payload())).await?,
            near_and_large: timed(client.search(COLLECTION, large.clone().with_payload())).await?,
            page: timed(client.scan(COLLECTION, scan)).await?,
            count: timed(client.count(COLLECTION, Some(&on_and_large()))).await?,
            exact: [
                client.search(COLLECTION, near.exact()).await?,
                client.search(COLLECTION, large.exact()).await?,
            ],
        })
    }

    /// Formats queries and results as tables.
    pub fn tables(&self) -> String {
        let page = self.page.result.records.iter().take(ROWS_SHOWN).map(|record| (record, None));
        [
            hits_table(&format!("nearest to \"{TEXT}\""), &self.near),
            hits_table("the same, where power_state is on and cpu >= 8", &self.near_and_large),
            title("a page: owner is platform and memory_mb >= 262144", self.page.millis, None),
            output::records_table(page, &FIELDS),
            title("count: power_state is on and cpu >= 8", self.count.millis, None),
            format!("  {}\n", self.count.result.count),
        ]
        .concat()
    }

    /// Formats the latencies in one line.
    pub fn times(&self) -> String {
        format!(
            "search {:.1} ms, filtered search {:.1} ms, page {:.1} ms, count {:.1} ms",
            self.near.millis, self.near_and_large.millis, self.page.millis, self.count.millis
        )
    }

    /// Returns an error if the results differ.
    pub fn compare(&self, after: &QueryResults) -> anyhow::Result<()> {
        let before_count = self.count.result.count;
        let after_count = after.count.result.count;
        ensure!(before_count == after_count, "the count was {before_count} and is {after_count}");
        ensure!(
            unversioned(&self.page.result.records) == unversioned(&after.page.result.records),
            "the page contains other records"
        );
        for (name, (before, after)) in
            ["search", "filtered search"].iter().zip(self.exact.iter().zip(&after.exact))
        {
            same_hits(&scores(before), &scores(after)).with_context(|| format!("the {name}"))?;
        }
        for hits in [&after.near.result, &after.near_and_large.result] {
            ensure!(hits.hits.len() == LIMIT as usize, "a search found {} of {LIMIT}", hits.hits.len());
        }
        Ok(())
    }
}

fn hits_table(description: &str, search: &Timed<SearchResult>) -> String {
    let rows = search.result.hits.iter().take(ROWS_SHOWN).map(|hit| (&hit.record, Some(hit.score)));
    title(description, search.millis, Some(&search.result.coverage)) + &output::records_table(rows, &FIELDS)
}

fn unversioned(items: &[Record]) -> Vec<(&Key, &flotilla_model::record::Payload)> {
    items.iter().map(|record| (&record.key, &record.payload)).collect()
}

fn scores(hits: &SearchResult) -> Vec<(Key, f32)> {
    hits.hits.iter().map(|hit| (hit.record.key.clone(), hit.score)).collect()
}

/// Checks that both lists contain the same records with the same scores. A record in only one list must have
/// the score of the last hit.
fn same_hits(before: &[(Key, f32)], after: &[(Key, f32)]) -> anyhow::Result<()> {
    ensure!(before.len() == after.len(), "found {} before and {} after", before.len(), after.len());
    let last = before.last().map_or(0.0, |(_, score)| *score);
    for (these, those) in [(before, after), (after, before)] {
        for (key, score) in these {
            let other = those.iter().find(|(other, _)| other == key).map_or(last, |(_, score)| *score);
            let is_equal = (score - other).abs() <= ROUNDING;
            ensure!(is_equal, "record {key} has score {score} in one result and another score in the other");
        }
    }
    Ok(())
}

fn title(description: &str, millis: f64, coverage: Option<&Coverage>) -> String {
    let coverage =
        coverage.map_or(String::new(), |coverage| format!(", {}", output::format_coverage(coverage)));
    format!("\n{description} ({millis:.1} ms{coverage})\n")
}

fn on_and_large() -> Filter {
    eq("power_state", "on").and(gte("cpu", 8))
}

fn owned_and_huge() -> Filter {
    eq("owner", "platform").and(gte("memory_mb", 262_144))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hits(pairs: &[(u64, f32)]) -> Vec<(Key, f32)> {
        pairs.iter().map(|(key, score)| (Key::Number(*key), *score)).collect()
    }

    #[test]
    fn only_last_ties_may_differ() {
        let before = hits(&[(1, 0.9), (2, 0.5), (3, 0.5)]);
        same_hits(&before, &hits(&[(1, 0.900_001), (3, 0.5), (2, 0.5)])).unwrap();
        same_hits(&before, &hits(&[(1, 0.9), (2, 0.5), (4, 0.500_001)])).unwrap();
        same_hits(&before, &hits(&[(1, 0.9), (2, 0.5)])).unwrap_err();
        same_hits(&before, &hits(&[(9, 0.9), (2, 0.5), (3, 0.5)])).unwrap_err();
        same_hits(&before, &hits(&[(1, 0.8), (2, 0.5), (3, 0.5)])).unwrap_err();
    }

    #[test]
    fn queries_fit_collection() {
        let spec = super::super::collection(COLLECTION);
        for filter in [on_and_large(), owned_and_huge()] {
            flotilla_model::filter::CompiledFilter::new(&filter, &spec).unwrap();
        }
    }
}
