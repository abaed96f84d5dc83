//! Scans: pages of records over all partitions, sorted by key or by fields.
//!
//! For each partition a [`ScanState`] keeps the records that were fetched but not returned yet, so a stream
//! of pages fetches most records once. A single page continues from the token of the previous one. A record's
//! position is its key, or the sort position that the nodes return. With a key **prefix**, only the
//! partitions that may own such keys are called.
//!
//! **Consistent pages.** The first page calls all partitions at one epoch of the collection, so their views
//! belong to one generation of its replacements. Every further page requests the same views, from the nodes
//! that have them ([`ShownViews`]); the token contains them. A newer epoch changes nothing, as long as each
//! key belongs to the same partition. If a node has dropped a view, or keys have moved, the partitions show
//! newer views from then on. All further pages report this (`state_changed`), because together the pages may
//! lack records that always existed.
//!
//! Nodes drop a view that is not used for some time, so a stream uses all of its views at an interval
//! ([`kept_views`]).
//!
//! If the caller allows partial responses, a partition that does not answer in time is **left out** of the
//! page and of all later pages of the same stream; the coverage lists it. A request with the page's token
//! calls the partition again, after the last key. So no key appears twice, but the keys skipped before stay
//! missing, as the coverage of the earlier page reported.

mod kept_views;
mod node_page;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::action::Scan;
use flotilla_model::ids::{CollectionId, LogIndex, NodeId, PartitionId};
use flotilla_model::limits::{LIMIT_MAX, MESSAGE_BYTES_MAX, PAGE_DEFAULT};
use flotilla_model::projection::Projection;
use flotilla_model::record::Key;
use flotilla_model::schema::check_key_prefix;
use flotilla_port::schedule;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::{key_to_wire, scan_to_wire};
use flotilla_proto::{passed, shard};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use tokio::time::Instant;
use tonic::Status;

pub(crate) use self::node_page::{RecordPosition, check_page, starting_after};
use self::table::NodePages;
pub(crate) use self::table::neighbors;
pub use self::table::plan;
use super::token::{ScanPosition, ShownView, ShownViews};
use super::{keys, records_per_call, token};
use crate::Router;
use crate::nodes::coverage::{CoverageBuilder, PartitionResponse};
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::{CallError, PlanGoal, ReplicaSelector};
use crate::nodes::merge;
use crate::nodes::merge::{FetchedRecords, PageCapacity, PageStatus};
use crate::nodes::placement::PinnedPlacement;
use crate::request::read_context::ReadContext;
use crate::request::record_request::RecordRequest;
use crate::request::restriction::hide_fields;
use crate::request::unknown_fields::RequestFields;

/// Maximum number of records in one page of a stream.
const STREAM_PAGE: usize = 1_000;
/// Approximate maximum size of a page in bytes: half a message, so that one more large record fits.
const PAGE_BYTES: usize = MESSAGE_BYTES_MAX / 2;

/// Returns one page.
pub async fn scan(
    router: &Router,
    request: RecordRequest<Scan>,
    deadline: Deadline,
) -> Result<passed::ScanResponse, Status> {
    let limit = if request.action.limit == 0 { PAGE_DEFAULT } else { request.action.limit };
    if limit > LIMIT_MAX {
        return Err(invalid(Violation::range("limit", 1, LIMIT_MAX, limit)));
    }
    if request.action.table.is_some() {
        return Err(invalid(Violation::new("table", "requires the method ScanStream")));
    }
    let capacity = PageCapacity { records: limit as usize, bytes: PAGE_BYTES };
    ScanState::new(request).map_err(invalid)?.page(router, capacity, deadline).await
}

/// Returns a stream of pages. Each page is fetched when the caller reads it, except the first one, so that an
/// invalid request fails before the stream starts.
pub async fn scan_stream(
    router: Arc<Router>,
    request: RecordRequest<Scan>,
) -> Result<BoxStream<'static, Result<passed::ScanResponse, Status>>, Status> {
    if request.action.table.is_some() {
        return Box::pin(table::stream(router, request)).await;
    }
    let remaining = if request.action.limit == 0 { u64::MAX } else { u64::from(request.action.limit) };
    let mut pages = PageStream { router, scan: ScanState::new(request).map_err(invalid)?, remaining };
    let first = pages.next().await?;
    let rest = if pages.is_over(&first) { None } else { Some(pages) };
    let rest = futures::stream::try_unfold(rest, |pages| async move {
        let Some(mut pages) = pages else { return Ok(None) };
        let page = pages.next().await?;
        let rest = if pages.is_over(&page) { None } else { Some(pages) };
        Ok(Some((page, rest)))
    });
    Ok(futures::stream::iter([Ok(first)]).chain(rest).boxed())
}

/// The state of a stream of pages.
struct PageStream {
    router: Arc<Router>,
    scan: ScanState,
    remaining: u64,
}

impl PageStream {
    async fn next(&mut self) -> Result<passed::ScanResponse, Status> {
        let records = usize::try_from(self.remaining).unwrap_or(usize::MAX).min(STREAM_PAGE);
        let capacity = PageCapacity { records, bytes: PAGE_BYTES };
        let router = &self.router;
        let scan = &mut self.scan;
        let started = Instant::now();
        let mut query = router.slow_queries.observe_part();
        query.set_request(&mut scan.request);
        let deadline = router.admission.within(None);
        let mut page =
            router.run_unobserved_part(deadline, |deadline| scan.page(router, capacity, deadline)).await;
        query.finish(&mut page);
        router.traffic.reads.record(started.elapsed(), &page);
        let page = page?;
        self.remaining -= (page.records.len() as u64).min(self.remaining);
        Ok(page)
    }

    fn is_over(&self, page: &passed::ScanResponse) -> bool {
        page.next.is_empty() || self.remaining == 0
    }
}

/// The state of a scan.
struct ScanState {
    request: RecordRequest<Scan>,
    /// The fields that all calls to the nodes share. Set before the first call.
    message: shard::ScanRequest,
    collection: Option<CollectionId>,
    last: Option<RecordPosition>,
    left_out: BTreeMap<PartitionId, Status>,
    cursors: Option<Cursors>,
    shown: ShownViews,
    /// The [layout](PinnedPlacement::layout) in which the partitions showed these views.
    shown_layout: u64,
    /// Whether a page showed a newer state than the first one.
    has_changed: bool,
    /// Whether the next page is the first one, which contains the warnings.
    is_first: bool,
    /// Present if the nodes return pages of a table instead of records.
    node_pages: Option<NodePages>,
    /// Present if a second pass follows: the partitions that have returned records, and so keep their views.
    read_partitions: Option<BTreeSet<PartitionId>>,
}

/// The fetched records of each partition, in the order of the placement.
struct Cursors {
    placement: PinnedPlacement,
    /// The [layout](PinnedPlacement::layout) of the placement.
    layout: u64,
    runs: Vec<FetchedRecords<RecordPosition, Bytes>>,
    /// Time of the last response of each partition.
    used_at: Vec<Instant>,
    /// Number of partitions that are called.
    called: usize,
    answered: Vec<Option<(NodeId, LogIndex)>>,
}

impl ScanState {
    fn new(request: RecordRequest<Scan>) -> Result<ScanState, Violation> {
        let Scan { order, from_key, before_key, key_prefix, content, next, .. } = &request.action;
        if (from_key.is_some() || before_key.is_some()) && !order.is_by_key() {
            let field = if from_key.is_some() { "from_key" } else { "before_key" };
            return Err(Violation::new(field, "cannot be combined with order_by or descending"));
        }
        Projection::new(&content.fields)?;
        if let Some(prefix) = key_prefix {
            check_key_prefix("key_prefix", prefix)?;
            if !order.is_by_key() {
                return Err(Violation::new("key_prefix", "cannot be combined with order_by or descending"));
            }
        }
        let is_first = next.is_empty();
        Ok(ScanState {
            request,
            message: shard::ScanRequest::default(),
            collection: None,
            last: None,
            left_out: BTreeMap::new(),
            cursors: None,
            shown: ShownViews::new(),
            shown_layout: 0,
            has_changed: false,
            is_first,
            node_pages: None,
            read_partitions: None,
        })
    }

    async fn prepare(&mut self, router: &Router, deadline: Deadline) -> Result<(), Status> {
        keys::convert_read(router, &mut self.request, deadline).await?;
        let Scan { content, order, key_prefix, before_key, .. } = &self.request.action;
        self.message = shard::ScanRequest {
            shared_filter: self.request.node_filter(),
            with_payload: content.with_payload,
            with_vectors: content.with_vectors,
            fields: content.fields.clone(),
            key_prefix: key_prefix.clone().unwrap_or_default(),
            before: before_key.as_ref().map(key_to_wire),
            keep: true,
            ..scan_to_wire(order)
        };
        Ok(())
    }

    /// Returns the next page. The first one contains warnings about unknown fields.
    async fn page(
        &mut self,
        router: &Router,
        capacity: PageCapacity,
        deadline: Deadline,
    ) -> Result<passed::ScanResponse, Status> {
        if self.collection.is_none() {
            self.prepare(router, deadline).await?;
        }
        let mut page = self.read_page(router, capacity, deadline).await?;
        if let Some(restriction) = &self.request.read.restriction {
            let cursors =
                self.cursors.as_ref().ok_or_else(|| Status::internal("the page has no placement"))?;
            Box::pin(hide_fields(&mut page.records, restriction, &cursors.placement.spec)).await?;
        }
        if std::mem::take(&mut self.is_first)
            && let Some(Cursors { placement, .. }) = &self.cursors
        {
            let fields = RequestFields::of_filter(self.request.filter.as_deref());
            let fields =
                fields.and(&self.request.action.content.fields).and(self.request.action.order.fields());
            let context = ReadContext { router, placement, options: &self.request.read, deadline };
            context.add_warnings(&mut page.coverage, fields).await;
        }
        Ok(page)
    }

    async fn read_page(
        &mut self,
        router: &Router,
        mut capacity: PageCapacity,
        deadline: Deadline,
    ) -> Result<passed::ScanResponse, Status> {
        let name = self.request.collection.clone();
        let mut placements = router.placement.sequence(&name, deadline);
        let mut page = Vec::new();
        loop {
            let cursors = match self.cursors.take() {
                Some(cursors) => cursors,
                None => self.open(placements.next().await?).await?,
            };
            let cursors = self.cursors.insert(cursors);
            match merge::page(&mut cursors.runs, &mut page, &mut capacity, Bytes::len) {
                PageStatus::Full => return self.build_response(router, page, true),
                PageStatus::Complete => return self.build_response(router, page, false),
                PageStatus::NeedsMore => {}
            }
            if let Some((position, _)) = page.last() {
                self.last = Some(position.clone());
            }
            match self.fetch_more(router, capacity, deadline).await {
                Ok(()) => {
                    self.record_views();
                    self.keep_views(router, deadline).await;
                }
                Err(CallError::StalePlacement) => self.change_placement(placements.next().await?).await?,
                Err(CallError::Failed(status)) => return Err(status),
            }
        }
    }

    /// Fetches the next records of each partition without buffered ones. Leaves out the partitions that do
    /// not answer, if the request allows it.
    async fn fetch_more(
        &mut self,
        router: &Router,
        capacity: PageCapacity,
        deadline: Deadline,
    ) -> Result<(), CallError> {
        let Some(cursors) = &mut self.cursors else { return Ok(()) };
        let request = &self.message;
        let options = &self.request.read;
        let last = self.last.as_ref();
        let is_ordered = !self.request.action.order.is_by_key();
        // After a layout change, the old views no longer match the ownership of the keys.
        let shown = (self.shown_layout == cursors.layout).then_some(&self.shown);
        let limit = match &self.node_pages {
            Some(pages) => pages.rows_per_call,
            None => cursors.partition_limit(request.with_vectors, capacity.records),
        };
        let context = ReadContext { router, placement: &cursors.placement, options, deadline };
        let called: Vec<usize> = (0..cursors.runs.len())
            .filter(|ordinal| cursors.runs[*ordinal].records.is_empty() && cursors.runs[*ordinal].more)
            .collect();
        let plan = context.plan(&context.placement.partitions, PlanGoal::Spread);
        let calls = called.iter().map(|ordinal| -> BoxFuture<'_, _> {
            let id = context.placement.partitions[*ordinal].id;
            let shown_view = shown.and_then(|shown| shown.get(&id).copied());
            let replicas = shown_view
                .map_or(ReplicaSelector::AllowedBy(options, plan.node(*ordinal)), |shown| {
                    ReplicaSelector::OnlyView(shown.node, shown.log_index)
                });
            let view = shown_view.map_or(0, |shown| shown.log_index);
            context.call_by("scan", id, replicas, move |shard, call| {
                let message = shard::ScanRequest { limit, view, ..request.clone() };
                shard.scan(call, starting_after(message, last))
            })
        });
        let results: Vec<Result<PartitionResponse<shard::ScanResponse>, Status>> =
            context.gather(calls.collect()).await?;
        schedule::prepare(capacity.records * (100 + 10 * cursors.runs.len())).await;
        for (ordinal, result) in called.into_iter().zip(results) {
            let id = cursors.placement.partitions[ordinal].id;
            match result {
                Ok(PartitionResponse { value, node }) => {
                    cursors.answered[ordinal] = Some((node, value.log_index));
                    cursors.used_at[ordinal] = Instant::now();
                    let run = match &mut self.node_pages {
                        Some(pages) => pages.run(value, last),
                        None => check_page(value, last, is_ordered),
                    };
                    let run = run.map_err(|error| {
                        Status::from(ApiError::Internal(format!("partition {id}: {error}")))
                    })?;
                    if let Some(partitions) =
                        self.read_partitions.as_mut().filter(|_| !run.records.is_empty())
                    {
                        partitions.insert(id);
                    }
                    cursors.runs[ordinal] = run;
                }
                Err(status) => {
                    cursors.runs[ordinal].more = false;
                    self.left_out.insert(id, status);
                }
            }
        }
        Ok(())
    }

    /// Records which views the partitions show now, and whether they differ from those of the first page.
    fn record_views(&mut self) {
        let Some(Cursors { placement, layout, answered, .. }) = &self.cursors else { return };
        if self.shown_layout != *layout {
            self.has_changed |= !self.shown.is_empty();
            self.shown.clear();
            self.shown_layout = *layout;
        }
        let is_first = self.shown.is_empty();
        for (ordinal, (partition, answered)) in placement.partitions.iter().zip(answered).enumerate() {
            let Some((node, log_index)) = *answered else { continue };
            let now = ShownView { node, log_index, is_complete: false };
            self.has_changed |= match self.shown.insert(partition.id, now) {
                Some(before) => before.log_index != log_index,
                // The partition was left out of the first page.
                None => !is_first && placement.slots.iter().any(|owner| usize::from(*owner) == ordinal),
            };
        }
    }

    /// Continues with a newer placement. The fetched records remain valid if each key belongs to the same
    /// partition as before.
    async fn change_placement(&mut self, placement: PinnedPlacement) -> Result<(), Status> {
        let cursors = match self.cursors.take() {
            Some(cursors) if placement.has_layout_of(&cursors.placement) => cursors.with_placement(placement),
            _ => {
                // The router may have to merge the rows of the new partitions itself.
                self.has_changed |= self.node_pages.is_some();
                self.open(placement).await?
            }
        };
        self.cursors = Some(cursors);
        Ok(())
    }

    /// Starts the scan with `placement`, or restarts it after the last returned record.
    async fn open(&mut self, placement: PinnedPlacement) -> Result<Cursors, Status> {
        self.request.check_filter(&placement).await?;
        let Scan { order, next, from_key, .. } = &self.request.action;
        order.check(&placement.spec).map_err(invalid)?;
        placement.check_former_fields(&|path, _| order.fields().any(|field| field == path))?;
        if self.message.with_vectors && !self.request.read.accepts_present_schema {
            placement.check_former_vectors()?;
        }
        match self.collection {
            None if !next.is_empty() => {
                let position = token::decode(next, placement.id, &self.message).map_err(invalid)?;
                self.last = Some(if order.is_by_key() {
                    let key = Key::from_bytes(&position.last).ok_or_else(token::invalid_token);
                    RecordPosition::Key(key.map_err(invalid)?)
                } else {
                    RecordPosition::Opaque(position.last)
                });
                self.shown = position.shown;
                self.shown_layout = position.layout;
                self.has_changed = position.has_changed;
            }
            Some(id) if id != placement.id => {
                return Err(ApiError::NotFound("collection", placement.spec.name.clone()).into());
            }
            None => self.last = from_key.as_ref().and_then(token::predecessor).map(RecordPosition::Key),
            Some(_) => {}
        }
        if self.collection.replace(placement.id).is_none() {
            // The scan does not follow a changed alias.
            self.request.collection.clone_from(&placement.spec.name);
        }
        let layout = placement.layout();
        let prefix = self.request.action.key_prefix.as_deref();
        let answered = placement.partitions.iter().map(|partition| {
            let shown = self.shown.get(&partition.id).filter(|_| layout == self.shown_layout);
            shown.filter(|shown| shown.is_complete).map(|shown| (shown.node, shown.log_index))
        });
        let answered: Vec<Option<(NodeId, LogIndex)>> = answered.collect();
        let runs = placement.partitions.iter().enumerate().map(|(ordinal, partition)| {
            let is_left_out = self.left_out.contains_key(&partition.id);
            let is_called = prefix.is_none_or(|prefix| placement.may_own_prefix(ordinal, prefix));
            let more = is_called && !is_left_out && answered[ordinal].is_none();
            FetchedRecords { more, ..FetchedRecords::default() }
        });
        let runs: Vec<FetchedRecords<RecordPosition, Bytes>> = runs.collect();
        let called = runs.iter().filter(|run| run.more).count();
        let used_at = vec![Instant::now(); placement.partitions.len()];
        Ok(Cursors { placement, layout, runs, used_at, called, answered })
    }

    fn build_response(
        &mut self,
        router: &Router,
        page: Vec<(RecordPosition, Bytes)>,
        is_full: bool,
    ) -> Result<passed::ScanResponse, Status> {
        if let Some((position, _)) = page.last() {
            self.last = Some(position.clone());
        }
        let cursors = self.cursors.as_ref();
        let next = match (&self.last, self.collection, cursors) {
            (Some(last), Some(id), Some(cursors)) if is_full && cursors.runs.iter().any(has_records) => {
                let last = match last {
                    RecordPosition::Key(key) => key.to_bytes(),
                    RecordPosition::Opaque(position) => position.clone(),
                };
                let mut shown = self.shown.clone();
                for (partition, run) in cursors.placement.partitions.iter().zip(&cursors.runs) {
                    if let Some(shown) = shown.get_mut(&partition.id) {
                        shown.is_complete = !has_records(run) && !self.left_out.contains_key(&partition.id);
                    }
                }
                let position =
                    ScanPosition { last, layout: cursors.layout, shown, has_changed: self.has_changed };
                token::encode(id, &self.message, &position)
            }
            _ => String::new(),
        };
        let mut coverage = CoverageBuilder::default();
        for (partition, answered) in
            cursors.iter().flat_map(|c| c.placement.partitions.iter().zip(&c.answered))
        {
            match (self.left_out.get(&partition.id), answered) {
                (Some(status), _) => coverage.record_missing(partition.id, status),
                (None, Some((node, index))) => coverage.record_response(partition.id, *index, *node),
                (None, None) => {}
            }
        }
        Ok(passed::ScanResponse {
            records: page.into_iter().map(|(_, record)| record).collect(),
            next,
            coverage: Some(router.finish_coverage("scan", coverage)?),
            state_changed: self.has_changed,
            table: Bytes::new(),
        })
    }
}

/// Whether the partition has records that no page contains yet.
fn has_records(run: &FetchedRecords<RecordPosition, Bytes>) -> bool {
    run.more || !run.records.is_empty()
}

impl Cursors {
    /// Returns the same records with a newer placement, which has the same layout.
    fn with_placement(mut self, placement: PinnedPlacement) -> Cursors {
        // New partitions own no keys yet.
        self.runs.resize_with(placement.partitions.len(), || FetchedRecords {
            more: false,
            ..FetchedRecords::default()
        });
        self.used_at.resize(placement.partitions.len(), Instant::now());
        self.answered.resize(placement.partitions.len(), None);
        Cursors { placement, ..self }
    }

    /// Returns how many records to request from each partition: its even share of the page and a reserve.
    fn partition_limit(&self, with_vectors: bool, requested: usize) -> u32 {
        let partitions = self.called.max(1);
        let even_share = requested.div_ceil(partitions);
        let share =
            if partitions == 1 { requested } else { (even_share + even_share / 4 + 8).min(requested) };
        // Most texts have few passages, and a node ends a page of long ones early.
        let has_passages = self.placement.spec.vectors.values().any(|vector| vector.form.has_passages());
        let per_call_max = if with_vectors && !has_passages {
            records_per_call(&self.placement, true)
        } else {
            LIMIT_MAX as usize
        };
        share.clamp(1, per_call_max) as u32
    }
}
