//! Selects the state that a read uses. Every read begins here.
//!
//! [`ReadTerms`] specify how fresh the state must be, which keys the partition owns according to the caller's
//! map, and which state answered an earlier request, if any. The result is a frozen view without hidden rows
//! ([`ReadView`]).

use std::sync::Arc;

use flotilla_env::{clock, task};
use flotilla_model::history::is_hidden;
use flotilla_model::ids::LogIndex;
use flotilla_proto::api_error::ApiError;
use flotilla_query::KeyMask;
use flotilla_storage::{Fault, SegmentView, View};

use super::freshness::ReadFreshness;
use super::{Ownership, Replica};

/// Requirements for the state that a read uses.
#[derive(Clone, Copy)]
pub struct ReadTerms<'a> {
    /// Log index of the view that answered an earlier request, such as the search that returned the requested
    /// hits, or the first page of a scan; 0 for none. If this view is not stored any more, the read uses a
    /// newer one.
    pub at: LogIndex,
    /// The required freshness.
    pub fresh: ReadFreshness,
    /// The partition's ownership according to the caller's map.
    pub ownership: &'a Ownership,
}

/// A frozen view, and the filter for rows that the caller must not see.
#[derive(Clone)]
pub(super) struct ReadView {
    pub view: View,
    pub ownership_filter: Option<Arc<KeyMask>>,
}

/// Any read of a view with at most this number of rows is first tried on the calling task.
const TINY_ROWS_MAX: u64 = 2_000;

impl ReadView {
    /// Whether a pass over all rows is probably short. In the simulator, it must take time.
    pub(super) fn is_tiny(&self) -> bool {
        let rows: u64 = self.view.segments().map(|segment| u64::from(segment.rows())).sum();
        rows <= TINY_ROWS_MAX && !task::is_simulated()
    }

    /// Calls `work` with the segments, without the hidden rows.
    pub fn with_segments<T>(
        &self,
        work: impl FnOnce(&[&dyn SegmentView]) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let segments: Vec<&dyn SegmentView> = self.view.segments().collect();
        KeyMask::apply(self.ownership_filter.as_deref(), &segments, work)
    }
}

/// The views of the partitions that one search reads; at least one.
#[derive(Clone)]
pub(super) struct SearchedViews(pub(super) Arc<[ReadView]>);

impl SearchedViews {
    /// Iterates over the segments of all views, including their hidden rows.
    pub(super) fn segments(&self) -> impl Iterator<Item = &dyn SegmentView> {
        self.0.iter().flat_map(|read| read.view.segments())
    }

    /// Like [`ReadView::with_segments`]. With several views, each fault becomes a cancellation, because it
    /// names no replica to quarantine. The router then searches each partition alone.
    pub(super) fn with_segments<T>(
        &self,
        work: impl FnOnce(&[&dyn SegmentView]) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        if let [read] = &self.0[..] {
            return read.with_segments(work);
        }
        assert!(self.0.iter().all(|read| read.ownership_filter.is_none()), "a joint search hides no rows");
        work(&self.segments().collect::<Vec<_>>()).map_err(|_| Fault::Cancelled)
    }
}

impl Replica {
    /// Returns the view for a read, without the rows that the caller must not see.
    pub(super) async fn read_view(&self, read_terms: ReadTerms<'_>) -> Result<ReadView, ApiError> {
        let view = self.view_for(read_terms).await?;
        let ownership_filter = match read_terms.ownership.past {
            None => self.ownership.ownership_filter(&view, read_terms.ownership)?,
            Some(_) => None,
        };
        Ok(ReadView { view, ownership_filter })
    }

    /// Runs `work` on a suitable thread, with the rows that the caller may see. Also returns their log index.
    pub(crate) async fn read_segments<T: Send + 'static>(
        &self,
        read_terms: ReadTerms<'_>,
        work: impl Fn(&[&dyn SegmentView]) -> Result<T, Fault> + Send + 'static,
    ) -> Result<(T, LogIndex), ApiError> {
        let read = self.read_view(read_terms).await?;
        let log_index = read.view.at;
        let result = self.compute_unless_cheap(read.is_tiny(), move || read.with_segments(&work));
        Ok((result.await?, log_index))
    }

    /// Returns the view for a read: the requested one, or one of the caller's generation.
    ///
    /// The requested view can belong to an earlier generation. The caller received it together with the views
    /// of all other partitions, at one epoch, so all of them belong to the same generation. In these views,
    /// the pages of a scan show the records from before a replacement. A newer view has another log index,
    /// which informs the caller.
    pub(super) async fn view_for(&self, read_terms: ReadTerms<'_>) -> Result<View, ApiError> {
        let ReadTerms { at: log_index, fresh, ownership } = read_terms;
        self.check_written_files().await?;
        if let Some(past) = &ownership.past {
            return Box::pin(self.past_view(past, read_terms)).await;
        }
        let mut view = self.view_at(log_index, fresh).await?;
        let is_requested = log_index != 0 && view.at == log_index;
        if !is_requested && view.presence().generation < ownership.replaces.generation {
            let fresh = ReadFreshness { log_index_min: fresh.log_index_min.max(log_index), ..fresh };
            // The caller's map contains a committed replacement that this replica has not applied yet.
            Box::pin(self.wait_for_generation(ownership, fresh.timeout)).await?;
            view = Box::pin(self.view(fresh)).await?;
        }
        if view.presence().generation > ownership.replaces.generation {
            return Err(ownership.stale());
        }
        // Nobody can delete expired records while their slots are closed to writes.
        if let Some(next_ms) = view.next_expiry()
            && view.presence().write_closed.overlaps(&ownership.area)
            && !is_hidden(&self.store.spec().name)
            && let now = clock::read()
            && now.is_trusted
            && next_ms <= now.now_ms
        {
            return Box::pin(self.compute(move || view.without_expired(now.now_ms))).await;
        }
        Ok(view)
    }
}
