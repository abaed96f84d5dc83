//! Scans that return an Arrow table.
//!
//! A stream has one schema, but the records have none. So the scan reads them twice, from the same views:
//! first their types ([`TableShape`]), and then their values. [`plan`] is the first pass alone.
//!
//! The nodes build the pages, and the router passes them on. Each page takes the place of its last record in
//! the merge. The router builds the pages from records only if it must merge single rows or remove hidden
//! fields.

pub(crate) mod neighbors;

use std::sync::Arc;

use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::action::{Scan, TableOptions};
use flotilla_model::history::split_moment;
use flotilla_model::limits::{LIMIT_MAX, PROJECTION_MAX};
use flotilla_model::projection::Projection;
use flotilla_model::record::Key;
use flotilla_model::schema::check_path;
use flotilla_port::schedule;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::{key_from_wire, key_to_wire, record_from_encoded};
use flotilla_proto::{passed, shard, v1};
use flotilla_table::layout::{self, Role};
use flotilla_table::{PageBuilder, Selection, TableShape, ipc};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use tokio::time::Instant;
use tonic::Status;

use super::{RecordPosition, STREAM_PAGE, ScanState};
use crate::Router;
use crate::admin::moments;
use crate::nodes::deadline::Deadline;
use crate::nodes::merge::{FetchedRecords, PageCapacity};
use crate::nodes::node_client::reserve_records;
use crate::nodes::placement::PinnedPlacement;
use crate::request::record_request::RecordRequest;

/// How often a scan starts, if it loses its state before it has returned anything.
const ATTEMPTS_MAX: usize = 3;
/// Maximum size of the records that the router converts at once.
const RECORD_BYTES_MAX: usize = 4 << 20;
const SPLIT_ROWS_DEFAULT: u64 = 100_000;
const SPLIT_BYTES_MAX: u64 = 256 << 20;
const BOUNDARIES_MAX: usize = 10_000;
/// Each call for fewer rows would cost more than its rows.
const CALL_ROWS_MIN: u64 = 10;
const WARNINGS_METADATA: &str = "flotilla.warnings";

/// The part of a [`ScanState`] for pages that the nodes build.
#[derive(Default)]
pub(super) struct NodePages {
    /// The limit of the next calls.
    pub rows_per_call: u32,
    rows: u64,
}

impl NodePages {
    /// Returns a response as a run with one element.
    pub(super) fn run(
        &mut self,
        mut response: shard::ScanResponse,
        last: Option<&RecordPosition>,
    ) -> Result<FetchedRecords<RecordPosition, Bytes>, Violation> {
        let mut run = FetchedRecords { more: false, ..FetchedRecords::default() };
        let Some(page) = response.table else { return Ok(run) };
        let position = match response.positions.pop() {
            Some(position) => RecordPosition::Opaque(position),
            None => RecordPosition::Key(key_from_wire("last", page.last)?),
        };
        if last.is_some_and(|last| *last >= position) {
            return Err(Violation::new("page", "is out of order"));
        }
        self.rows += u64::from(page.rows);
        run.records.push_back((position, page.data));
        run.more = response.more;
        Ok(run)
    }
}

/// One pass over the records.
struct TableScan {
    state: ScanState,
    placement: PinnedPlacement,
    /// The position before the first record.
    start: Option<RecordPosition>,
    /// Empty in the first pass.
    schema: Bytes,
    rows_per_call: u64,
    /// Rows of this pass so far.
    rows: u64,
    is_over: bool,
    /// Of the latest page, with the warnings of the first one.
    coverage: v1::Coverage,
}

impl TableScan {
    async fn open(
        router: &Router,
        mut request: RecordRequest<Scan>,
        deadline: Deadline,
    ) -> Result<TableScan, Status> {
        if !request.action.next.is_empty() {
            return Err(invalid(Violation::new("next", "cannot be combined with a table: use from_key")));
        }
        let options = request.action.table.take().unwrap_or_default();
        let is_sorted = options.is_sorted || request.action.limit > 0 || !request.action.order.is_by_key();
        let has_hidden = request.read.restriction.as_ref().is_some_and(|rule| rule.has_hidden_fields());
        let mut state = ScanState::new(request).map_err(invalid)?;
        state.prepare(router, deadline).await?;
        let placement = router.placement.pinned(&state.request.collection, deadline).await?;
        if !options.schema.is_empty() {
            schedule::prepare(100 * options.schema.len()).await;
            select_columns(&mut state.message, &options.schema, &placement).map_err(invalid)?;
        }
        state.read_partitions = options.schema.is_empty().then(Default::default);
        state.cursors = Some(state.open(placement.clone()).await?);
        let partitions = state.cursors.as_ref().map_or(1, |cursors| cursors.called.max(1)) as u64;
        if !has_hidden && (partitions == 1 || !is_sorted) {
            state.node_pages = Some(NodePages::default());
        }
        let rows = if options.split_rows == 0 { SPLIT_ROWS_DEFAULT } else { options.split_rows.into() };
        Ok(TableScan {
            start: state.last.clone(),
            state,
            placement,
            schema: options.schema,
            // The partitions of a hashed collection end their pages at about the same keys.
            rows_per_call: (rows / partitions).clamp(CALL_ROWS_MIN, LIMIT_MAX.into()),
            rows: 0,
            is_over: false,
            coverage: v1::Coverage::default(),
        })
    }

    /// Returns the next pages of the nodes, or else the next records. Returns `None` if the state is lost.
    async fn read(&mut self, router: &Router, deadline: Deadline) -> Result<Option<Vec<Bytes>>, Status> {
        let limit = Some(u64::from(self.state.request.action.limit)).filter(|limit| *limit > 0);
        let rows = self.rows_per_call.min(limit.map_or(u64::MAX, |limit| limit - self.rows));
        let mut capacity = PageCapacity { records: STREAM_PAGE.min(rows as usize), bytes: RECORD_BYTES_MAX };
        if let Some(pages) = &mut self.state.node_pages {
            self.state.message.table_schema = Some(self.schema.clone());
            pages.rows_per_call = rows as u32;
            capacity.records = 1;
        }
        let page = self.state.page(router, capacity, deadline).await?;
        let mut coverage = page.coverage.unwrap_or_default();
        if let Some(missing) = coverage.missing.first() {
            let reason = format!(
                "a table needs all partitions, but {} is missing: {}",
                missing.partition, missing.reason
            );
            return Err(ApiError::Unavailable(reason).into());
        }
        coverage.warnings.append(&mut self.coverage.warnings);
        self.coverage = coverage;
        if page.state_changed {
            return Ok(None);
        }
        self.rows =
            self.state.node_pages.as_ref().map_or(self.rows + page.records.len() as u64, |pages| pages.rows);
        self.is_over = page.next.is_empty() || limit.is_some_and(|limit| self.rows >= limit);
        Ok(Some(page.records))
    }

    /// Returns the next encoded shape, or the next record batches. Returns `None` if the state is lost.
    async fn page(&mut self, router: &Router, deadline: Deadline) -> Result<Option<Vec<Bytes>>, Status> {
        let Some(records) = self.read(router, deadline).await? else { return Ok(None) };
        if self.state.node_pages.is_some() {
            return Ok(Some(records));
        }
        schedule::prepare(usize::MAX).await;
        let mut pages = self.build_pages(&records).map_err(invalid)?;
        reserve_records(&mut pages)?;
        Ok(Some(pages))
    }

    fn build_pages(&self, mut records: &[Bytes]) -> Result<Vec<Bytes>, Violation> {
        let spec = &self.placement.spec;
        let mut pages = Vec::new();
        while !records.is_empty() {
            let mut page = PageBuilder::new(&self.schema, spec)?;
            while !page.is_full()
                && let Some(record) = records.split_off_first()
            {
                page.add_record(record_from_encoded(|| "record".to_owned(), record)?, spec)?;
            }
            pages.push(page.finish()?.into());
        }
        Ok(pages)
    }

    /// Like [`TableScan::page`], as one admitted part of a stream.
    async fn next_part(&mut self, router: &Router) -> Result<Option<Vec<Bytes>>, Status> {
        let started = Instant::now();
        let pages = router.run_part(|deadline| self.page(router, deadline)).await;
        router.traffic.reads.record(started.elapsed(), &pages);
        pages
    }

    /// Returns the first message of the stream.
    fn encode_schema(&self, shape: &TableShape) -> Result<Bytes, Status> {
        let RecordRequest { action: Scan { content, .. }, read, .. } = &self.state.request;
        let fields = Projection::new(&content.fields).map_err(invalid)?;
        let selection = Selection {
            with_payload: content.with_payload,
            fields: fields.as_ref(),
            with_vectors: content.with_vectors,
            restriction: read.restriction.as_deref(),
        };
        Ok(ipc::encode_schema(&shape.schema(&self.placement.spec, selection)).map_err(invalid)?.into())
    }

    /// Starts the second pass. A partition without rows has kept no view.
    fn rewind(&mut self, schema: Bytes) {
        let state = &mut self.state;
        state.last.clone_from(&self.start);
        if let Some((cursors, read_partitions)) = state.cursors.as_mut().zip(state.read_partitions.take()) {
            for (run, partition) in cursors.runs.iter_mut().zip(&cursors.placement.partitions) {
                *run = FetchedRecords {
                    more: read_partitions.contains(&partition.id),
                    ..FetchedRecords::default()
                };
            }
        }
        if let Some(pages) = &mut state.node_pages {
            pages.rows = 0;
        }
        self.schema = schema;
        self.rows = 0;
        self.is_over = false;
    }

    /// Runs the first pass if it is necessary. Returns the schema and the first page, or `None` if the state
    /// is lost.
    async fn start(&mut self, router: &Router) -> Result<Option<Vec<Bytes>>, Status> {
        if self.schema.is_empty() {
            let mut shape = TableShape::default();
            while !self.is_over {
                let Some(pages) = self.next_part(router).await? else { return Ok(None) };
                add_shapes(&mut shape, &pages).await?;
            }
            self.rewind(self.encode_schema(&shape)?);
        }
        let Some(mut pages) = self.next_part(router).await? else { return Ok(None) };
        let mut schema = Arc::unwrap_or_clone(flotilla_table::read_schema(&self.schema).map_err(invalid)?);
        schema.metadata.clear();
        if !self.coverage.warnings.is_empty() {
            schema.metadata.insert(WARNINGS_METADATA, self.coverage.warnings.join("\n"));
        }
        pages.insert(0, ipc::encode_schema(&schema).map_err(invalid)?.into());
        Ok(Some(pages))
    }

    /// Returns one response for each page. The last one ends the IPC stream.
    fn responses(&mut self, mut pages: Vec<Bytes>) -> Vec<Result<passed::ScanResponse, Status>> {
        pages.extend(self.is_over.then_some(Bytes::from_static(&ipc::END)));
        let mut coverage = Some(std::mem::take(&mut self.coverage));
        let responses = pages
            .into_iter()
            .map(|table| Ok(passed::ScanResponse { table, coverage: coverage.take(), ..Default::default() }));
        responses.collect()
    }
}

/// Requests only the parts of the records that the schema contains.
fn select_columns(
    message: &mut shard::ScanRequest,
    schema: &Bytes,
    placement: &PinnedPlacement,
) -> Result<(), Violation> {
    PageBuilder::new(schema, &placement.spec)?;
    let mut names = Vec::new();
    message.with_vectors = false;
    for role in layout::roles(&*flotilla_table::read_schema(schema)?, &placement.spec)? {
        match role {
            Role::Field(name) => names.push(name),
            Role::Vector(_) => message.with_vectors = true,
            _ => {}
        }
    }
    message.with_payload = !names.is_empty();
    let is_path = |name: &String| !name.contains('.') && check_path("", name).is_ok();
    if message.fields.is_empty() && names.len() <= PROJECTION_MAX && names.iter().all(is_path) {
        message.fields = names;
    }
    Ok(())
}

async fn add_shapes(shape: &mut TableShape, pages: &[Bytes]) -> Result<(), Status> {
    schedule::prepare(50 * pages.iter().map(Bytes::len).sum::<usize>()).await;
    pages.iter().try_for_each(|page| shape.merge(TableShape::decode(page)?)).map_err(invalid)
}

fn state_lost() -> Status {
    let reason = "the scan has lost its state, because a node has failed, records have moved, or more than 60 s have passed \
                  between two batches; start it again, or read a moment of the history";
    ApiError::Aborted(reason.to_owned()).into()
}

/// Returns the responses of a scan with [`Scan::table`]. An invalid request fails before the stream starts.
pub(super) async fn stream(
    router: Arc<Router>,
    request: RecordRequest<Scan>,
) -> Result<BoxStream<'static, Result<passed::ScanResponse, Status>>, Status> {
    for _ in 0..ATTEMPTS_MAX {
        let open = |deadline| TableScan::open(&router, request.clone(), deadline);
        let mut scan = router.run_part(open).await?;
        let Some(pages) = scan.start(&router).await? else { continue };
        let first = futures::stream::iter(scan.responses(pages));
        let rest = futures::stream::try_unfold((router, scan), async |(router, mut scan)| {
            if scan.is_over {
                return Ok::<_, Status>(None);
            }
            let pages = scan.next_part(&router).await?.ok_or_else(state_lost)?;
            Ok(Some((futures::stream::iter(scan.responses(pages)), (router, scan))))
        });
        return Ok(first.chain(futures::TryStreamExt::try_flatten(rest)).boxed());
    }
    Err(state_lost())
}

/// Keys that divide the rows into splits of about equal size.
struct Boundaries {
    keys: Vec<Key>,
    split_rows: u64,
    split_bytes: u64,
    /// The number and the size of the rows before the last key.
    rows: u64,
    bytes: u64,
}

impl Boundaries {
    /// `shape` contains about the rows up to `key`.
    fn offer(&mut self, key: &Key, shape: &TableShape) {
        let is_full = shape.rows - self.rows >= self.split_rows - self.split_rows / 8;
        if !is_full && shape.bytes - self.bytes < self.split_bytes {
            return;
        }
        self.keys.push(key.clone());
        self.rows = shape.rows;
        self.bytes = shape.bytes;
        if self.keys.len() == BOUNDARIES_MAX {
            self.keys = self.keys.drain(..).skip(1).step_by(2).collect();
            self.split_rows *= 2;
            self.split_bytes *= 2;
        }
    }
}

/// Reads the records of a scan, and returns the schema of their table and the boundaries of its splits.
pub async fn plan(
    router: &Router,
    mut request: RecordRequest<Scan>,
    deadline: Deadline,
) -> Result<v1::ScanPlan, Status> {
    let options = request.action.table.get_or_insert_default();
    options.schema.clear();
    let TableOptions { is_pinned, split_rows, .. } = *options;
    let mut moment = String::new();
    if is_pinned && split_moment(&request.collection).1.is_none() {
        let placement = router.placement.pinned(&request.collection, deadline).await?;
        moment = moments::pin(router, &placement, deadline).await?;
        request.collection = format!("{}@{moment}", placement.spec.name);
    }
    'attempts: for _ in 0..ATTEMPTS_MAX {
        let mut scan = TableScan::open(router, request.clone(), deadline).await?;
        let mut shape = TableShape::default();
        let split_rows = if split_rows == 0 { SPLIT_ROWS_DEFAULT } else { split_rows.into() };
        let mut boundaries =
            Boundaries { keys: Vec::new(), split_rows, split_bytes: SPLIT_BYTES_MAX, rows: 0, bytes: 0 };
        while !scan.is_over {
            let Some(pages) = scan.page(router, deadline).await? else { continue 'attempts };
            add_shapes(&mut shape, &pages).await?;
            if let (Some(RecordPosition::Key(last)), false) = (&scan.state.last, scan.is_over) {
                boundaries.offer(last, &shape);
            }
        }
        return Ok(v1::ScanPlan {
            schema: [&scan.encode_schema(&shape)?[..], &ipc::END].concat().into(),
            rows: shape.rows,
            bytes: shape.bytes,
            boundaries: boundaries.keys.iter().map(key_to_wire).collect(),
            moment,
            coverage: Some(scan.coverage),
        });
    }
    Err(state_lost())
}
