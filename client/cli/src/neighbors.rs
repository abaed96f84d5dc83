//! `flotilla neighbors` and `flotilla duplicates`: print pairs of similar records, or their connected groups.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::io::{BufWriter, Write as _};
use std::pin::pin;

use anyhow::ensure;
use clap::{Args, ValueEnum};
use flotilla_client::{Filter, Key, NeighborPage, Neighbors, Pair};
use flotilla_table::ipc;
use futures::TryStreamExt as _;
use itertools::Itertools as _;
use serde_json::json;

use crate::collection_name::{SourceCollection, with_moment};
use crate::json::key_to;
use crate::output::{self, SummaryArgs};
use crate::progress::Progress;
use crate::read_args::ReadArgs;
use crate::{filter_arg, terminal};

#[derive(Args, Debug)]
struct PairArgs {
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    collection: SourceCollection,
    /// Only records that match this filter, such as 'cpu >= 8'
    #[arg(long, value_name = "FILTER", allow_hyphen_values = true, value_parser = filter_arg::parse)]
    filter: Option<Filter>,
    /// The vector to compare [default: the only one, or `default`]
    #[arg(long, value_name = "NAME")]
    vector_name: Option<String>,
    /// Neighbors of each record, 1 to 5,000 [default: 10, or all that reach --score-threshold]
    #[arg(long, value_name = "N")]
    limit: Option<u32>,
    /// Only neighbors with at least this score
    #[arg(long, value_name = "SCORE", allow_negative_numbers = true)]
    score_threshold: Option<f32>,
    /// Share of the true neighbors to find, above 0 and at most 1 [default: 0.99]
    #[arg(long, value_name = "SHARE")]
    target_recall: Option<f32>,
    /// Compare all vectors instead of searching the index
    #[arg(long, conflicts_with = "target_recall")]
    exact: bool,
}

impl PairArgs {
    /// Adds these options to `request`, and shows the progress.
    async fn for_each_page(
        mut self,
        request: Neighbors,
        mut visit: impl FnMut(NeighborPage) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let client = self.read.connect(&mut self.collection).await?;
        let request = self.filter.into_iter().fold(request, Neighbors::filter);
        let request = self.vector_name.as_deref().into_iter().fold(request, Neighbors::vector_name);
        let request = self.limit.into_iter().fold(request, Neighbors::limit);
        let request = self.score_threshold.into_iter().fold(request, Neighbors::score_threshold);
        let request = self
            .target_recall
            .or(self.exact.then_some(1.0))
            .into_iter()
            .fold(request, Neighbors::target_recall);
        let mut pages = pin!(client.neighbors(self.collection.get(), request).await?);
        let progress = Progress::new("records", None);
        while let Some(page) = pages.try_next().await.inspect_err(|_| progress.clear())? {
            page.warnings.iter().for_each(|warning| progress.print(&format!("warning: {warning}")));
            progress.set_total(page.records_total);
            progress.set(page.records_done);
            visit(page)?;
        }
        progress.finish();
        Ok(())
    }
}

/// Output format
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum PairFormat {
    /// One JSON object per line
    Json,
    /// An Arrow IPC stream
    Arrow,
}

/// Arguments of `flotilla neighbors`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla neighbors docs --limit 5
  flotilla neighbors docs --score-threshold 0.9 --output arrow > pairs.arrows
  flotilla neighbors questions --among answers --among-filter 'year >= 2020' --limit 1

Prints key, neighbor and score for each pair. With any --among option, --filter does not select the neighbors.")]
pub struct NeighborsArgs {
    #[command(flatten)]
    pairs: PairArgs,
    /// The collection of the neighbors, or NAME@MOMENT [default: the same]
    #[arg(long, value_name = "NAME", value_parser = with_moment)]
    among: Option<String>,
    /// Only neighbors that match this filter
    #[arg(long, value_name = "FILTER", allow_hyphen_values = true, value_parser = filter_arg::parse)]
    among_filter: Option<Filter>,
    /// The vector of the neighbors [default: that of --vector-name]
    #[arg(long, value_name = "NAME")]
    among_vector_name: Option<String>,
    /// Output format
    #[arg(long, value_enum, default_value = "json")]
    output: PairFormat,
}

impl NeighborsArgs {
    /// Prints the pairs as they arrive.
    pub async fn run(self) -> anyhow::Result<()> {
        let mut request = Neighbors::default();
        if self.among.is_some() || self.among_filter.is_some() || self.among_vector_name.is_some() {
            let [collection, vector_name] =
                [self.among, self.among_vector_name].map(Option::unwrap_or_default);
            request = request.among(&collection, &vector_name, self.among_filter.as_ref());
        }
        if self.output == PairFormat::Json {
            let line = |Pair { key, neighbor, score }| json!({"key": key_to(&key), "neighbor": key_to(&neighbor), "score": score});
            return self
                .pairs
                .for_each_page(request, |page| print_lines(page.pairs.into_iter().map(line)))
                .await;
        }
        ensure!(output::is_redirected(), "--output arrow is binary: redirect it to a file or a pipe");
        let mut out = std::io::stdout();
        let mut is_first = true;
        let write = |page: NeighborPage| {
            let Some(batch) = page.table else { return Ok(()) };
            if std::mem::take(&mut is_first) {
                out.write_all(&ipc::encode_schema(batch.schema_ref())?)?;
            }
            Ok(out.write_all(&ipc::encode_batch(&batch)?)?)
        };
        self.pairs.for_each_page(request.as_table(), write).await?;
        Ok(out.write_all(&ipc::END).and_then(|()| out.flush())?)
    }
}

fn print_lines(mut lines: impl Iterator<Item = serde_json::Value>) -> anyhow::Result<()> {
    let mut out = BufWriter::new(terminal::stdout());
    lines.try_for_each(|line| writeln!(out, "{line}"))?;
    Ok(out.flush()?)
}

/// Arguments of `flotilla duplicates`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla duplicates docs --score-threshold 0.98
  flotilla duplicates docs --score-threshold 0.98 --filter 'language = \"en\"' --exact

Prints one JSON object per group, the largest first: size, keys. A chain of pairs that reach the score connects the records
of a group. If a record has more than 5,000 duplicates, add --limit 10.")]
#[command(mut_arg("score_threshold", |score| score.required(true)))]
pub struct DuplicatesArgs {
    #[command(flatten)]
    pairs: PairArgs,
    #[command(flatten)]
    output: SummaryArgs,
}

impl DuplicatesArgs {
    /// Prints the groups after the last pair.
    pub async fn run(self) -> anyhow::Result<()> {
        let mut groups = ConnectedGroups::default();
        let join = |page: NeighborPage| {
            page.pairs.into_iter().for_each(|pair| groups.join(pair));
            Ok(())
        };
        self.pairs.for_each_page(Neighbors::default(), join).await?;
        let groups = groups.members.into_iter().filter(|keys| !keys.is_empty()).update(|keys| keys.sort());
        let groups = groups.sorted_by_cached_key(|keys| (Reverse(keys.len()), keys[0].clone()));
        print_lines(
            groups.map(|keys| json!({"size": keys.len(), "keys": keys.iter().map(key_to).collect_vec()})),
        )
    }
}

/// Its memory depends on the number of keys, not on that of the pairs.
#[derive(Default)]
struct ConnectedGroups {
    /// A group that has joined another one is empty.
    members: Vec<Vec<Key>>,
    positions: HashMap<Key, usize>,
}

impl ConnectedGroups {
    fn join(&mut self, pair: Pair) {
        let mut groups = [pair.key, pair.neighbor].map(|key| {
            *self.positions.entry(key).or_insert_with_key(|key| {
                self.members.push(vec![key.clone()]);
                self.members.len() - 1
            })
        });
        // A key moves only into a group that is at least as large, so at most log2(n) times.
        groups.sort_by_key(|group| self.members[*group].len());
        let [smaller, larger] = groups;
        if smaller != larger {
            let moved = std::mem::take(&mut self.members[smaller]);
            self.positions.extend(moved.iter().map(|key| (key.clone(), larger)));
            self.members[larger].extend(moved);
        }
    }
}
