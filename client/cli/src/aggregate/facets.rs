//! The aggregations of `flotilla search`, which cover all matches of the search.

use clap::Args;
use flotilla_client::{AggregateResult, Search, SearchResult};

use super::{AggregationArgs, GROUPS_NAME, Grouping, MetricArgs};

/// Groups and metrics to show beside the hits.
#[derive(Args, Debug)]
#[command(next_help_heading = "Aggregations over all matches")]
pub(crate) struct FacetArgs {
    /// Count the matches by the values of a field, like `aggregate --by`; repeatable. Metrics are then
    /// computed for each value
    #[arg(long, value_name = "GROUPING")]
    facet: Vec<Grouping>,
    /// Maximum number of values of each facet: 1 to 10,000
    #[arg(long, value_name = "N", default_value_t = 10, requires = "facet", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    facet_limit: u32,
    /// Let each facet ignore the conditions of --filter on its own field, as check boxes need
    #[arg(long, requires = "facet")]
    ignore_own_filter: bool,
    /// For facets of dates: the time zone in which days start, such as Europe/Berlin [default: UTC]
    #[arg(long, value_name = "NAME", requires = "facet")]
    time_zone: Option<String>,
    #[command(flatten)]
    metrics: MetricArgs,
    /// Count distinct values exactly, as in `aggregate`
    #[arg(long)]
    exact_distinct: bool,
}

impl FacetArgs {
    /// Returns the arguments of one table for each facet, or of one table with the metrics.
    fn tables(&self) -> Vec<AggregationArgs> {
        let mut groupings: Vec<_> = self.facet.iter().map(|grouping| vec![grouping.clone()]).collect();
        if groupings.is_empty() && !self.metrics.all().is_empty() {
            groupings.push(Vec::new());
        }
        let tables = groupings.into_iter().map(|by| AggregationArgs {
            by,
            limit: Some(self.facet_limit),
            time_zone: self.time_zone.clone(),
            metrics: self.metrics.clone(),
            exact_distinct: self.exact_distinct,
            ..Default::default()
        });
        tables.collect()
    }

    pub(crate) fn add_to(&self, mut search: Search) -> Search {
        for (index, table) in self.tables().iter().enumerate() {
            for (name, aggregation) in table.by_name() {
                let name = if name == GROUPS_NAME { facet_name(index) } else { name };
                let aggregation =
                    if self.ignore_own_filter { aggregation.ignore_own_filter() } else { aggregation };
                search = search.aggregate(&name, aggregation).with_total();
            }
        }
        search
    }

    pub(crate) fn format(&self, result: &SearchResult) -> String {
        let mut text = String::new();
        for (index, table) in self.tables().iter().enumerate() {
            let results = match result.results.get(&facet_name(index)) {
                Some(groups) => [(GROUPS_NAME.to_owned(), groups.clone())].into(),
                None => result.results.clone(),
            };
            let count = result.total.unwrap_or_default();
            let rows = table.rows(&AggregateResult { count, results, coverage: Default::default() });
            text.push_str(&format!("\n{}", table.table(&rows)));
            // In a search, `--limit` is the number of hits.
            rows.notes
                .iter()
                .for_each(|note| text.push_str(&format!("  {}\n", note.replace("--limit", "--facet-limit"))));
        }
        text
    }
}

fn facet_name(index: usize) -> String {
    format!("facet_{}", index + 1)
}
