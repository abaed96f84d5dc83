//! Searches for the neighbors of many records, in the views of a scan.
//!
//! Nobody repeats such a search, so it skips the query cache. It always runs on a CPU thread, and does not
//! count for the latency and the recall of the searches of users.

use flotilla_env::clock;
use flotilla_port::budget::RequestAccount;
use flotilla_proto::api_error::ApiError;
use flotilla_query::{PartitionSearch, SearchResult};

use super::query_cache::hit_bytes;
use super::read_view::SearchedViews;
use super::{ReadTerms, Replica};

impl Replica {
    /// Returns the hits of each search in all `partitions` together, and keeps their views for the next call.
    ///
    /// # Errors
    /// `Aborted` if a requested view is lost, or if one of several partitions must be searched alone.
    pub async fn neighbors(
        partitions: &[(&Replica, ReadTerms<'_>)],
        searches: Vec<PartitionSearch>,
    ) -> Result<Vec<SearchResult>, ApiError> {
        let mut views = Vec::with_capacity(partitions.len());
        for (replica, read_terms) in partitions {
            let read = replica.read_view(*read_terms).await?;
            if read.view.at != read_terms.at || partitions.len() > 1 && read.ownership_filter.is_some() {
                return Err(ApiError::Aborted(format!("partition {} has changed", replica.id)));
            }
            if read_terms.ownership.past.is_none() {
                replica.views.insert_for_scan(&read.view, true);
            }
            replica.worker.record_search(clock::now());
            views.push(read);
        }
        let first = partitions[0].0;
        let spec = first.store.spec();
        let device = first.shared.device.clone();
        let search = move || {
            let searches: Vec<_> = searches.iter().collect();
            SearchedViews(views.into())
                .with_segments(|segments| flotilla_query::search_batch(segments, &spec, &searches, &*device))
        };
        let results = first.compute(search).await?;
        if results.iter().any(|result| result.plan.has_damaged_index) {
            partitions.iter().for_each(|(replica, _)| replica.worker.report_damaged_index());
        }
        let bytes: u64 = results.iter().flat_map(|result| &result.hits).map(hit_bytes).sum();
        RequestAccount::reserve_for_response(bytes as usize)?;
        Ok(results)
    }
}
