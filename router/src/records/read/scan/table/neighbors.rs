//! The neighbors of all records: the nodes [search](searched_records) the vectors of a scan in batches.
//!
//! The first pass of a table scan reads the keys of both sides. It pins their views, counts the records, and
//! finds the types of the keys. The second pass reads the vectors of the records. Each of its pages is one
//! admitted part of the stream, and starts when the caller has read the previous one.
//!
//! Without a limit, a search first requests few hits. If all of them reach the threshold, a later part
//! repeats it with more. So the size of a part is bounded, whatever the threshold is.

mod common_hits;
mod searched_records;

use std::sync::Arc;

use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::action::Scan;
use flotilla_model::limits::{LIMIT_DEFAULT, LIMIT_MAX};
use flotilla_model::query::Effort;
use flotilla_model::record::Vector;
use flotilla_model::schema::{TargetRecall, VectorForm};
use flotilla_port::schedule;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::{key_to_wire, record_from_encoded};
use flotilla_proto::v1;
use flotilla_table::{Pair, PairTable, TableShape, ipc};
use futures::stream::{self, BoxStream, StreamExt as _};
use tonic::Status;

use self::common_hits::CommonHits;
use self::searched_records::{ComparedVector, SearchedRecords};
use super::{ATTEMPTS_MAX, STREAM_PAGE, TableScan, WARNINGS_METADATA, add_shapes, state_lost};
use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::task::reserve_if_large;
use crate::request::record_request::RecordRequest;

/// Maximum number of neighbors of a record.
const NEIGHBORS_MAX: usize = LIMIT_MAX as usize / 2;
/// Besides the record itself, one further hit shows that it has too many.
const HITS_MAX: usize = NEIGHBORS_MAX + 2;
const TARGET_RECALL_DEFAULT: f32 = 0.99;
/// The hits that a search without a limit requests first, and the factor for each repetition.
const FIRST_HITS: usize = 16;
const HITS_GROWTH: usize = 8;
/// Maximum number of hits of a part. They fit into a message even with the longest keys.
const PART_HITS_MAX: usize = 2 * LIMIT_MAX as usize;
const FIRST_PART_RECORDS: usize = 16;
/// Parts grow and shrink so that they take about this fraction (1/n) of their timeout.
const PART_TIME_DIVISOR: u32 = 32;

/// The checked options of a request.
pub(crate) struct NeighborOptions {
    /// Of the records, and of the neighbors.
    vector_names: [String; 2],
    /// `None`: all that reach the threshold.
    limit: Option<usize>,
    score_threshold: Option<f32>,
    effort: Effort,
    is_table: bool,
}

impl NeighborOptions {
    pub(crate) fn new(request: &v1::NeighborsRequest) -> Result<NeighborOptions, Violation> {
        let v1::NeighborsRequest { limit, score_threshold, exact, target_recall, .. } = *request;
        let limit = limit.or(score_threshold.is_none().then_some(LIMIT_DEFAULT)).map(|limit| limit as usize);
        if let Some(limit) = limit.filter(|limit| !(1..=NEIGHBORS_MAX).contains(limit)) {
            return Err(Violation::range("limit", 1, NEIGHBORS_MAX, limit));
        }
        if score_threshold.is_some_and(f32::is_nan) {
            return Err(Violation::new("score_threshold", "is NaN, but must be a number"));
        }
        if exact && target_recall.is_some() {
            return Err(Violation::new("target_recall", "cannot be combined with exact"));
        }
        let share = target_recall.unwrap_or(TARGET_RECALL_DEFAULT);
        TargetRecall::from_field("target_recall", share)?;
        let other_name =
            request.among.as_ref().map(|among| &among.vector_name).filter(|name| !name.is_empty());
        Ok(NeighborOptions {
            vector_names: [&request.vector_name, other_name.unwrap_or(&request.vector_name)]
                .map(String::clone),
            limit,
            score_threshold,
            effort: if exact { Effort::Exact } else { Effort::TargetRecall(share) },
            is_table: request.table.is_some(),
        })
    }
}

/// Returns the responses. `sides` contains the scan of the records, and that of the neighbors if it is
/// another one. An invalid request fails before the stream starts.
pub(crate) async fn stream(
    router: Arc<Router>,
    sides: Vec<RecordRequest<Scan>>,
    options: NeighborOptions,
) -> Result<BoxStream<'static, Result<v1::NeighborsResponse, Status>>, Status> {
    for _ in 0..ATTEMPTS_MAX {
        let Some((scan, first)) = NeighborScan::start(&router, &sides, &options).await? else { continue };
        let rest = stream::try_unfold((router, scan), async |(router, mut scan)| {
            if scan.is_over() {
                return Ok(None);
            }
            let response = router.run_part(|deadline| scan.part(&router, deadline)).await?;
            Ok(Some((response, (router, scan))))
        });
        return Ok(stream::iter([Ok(first)]).chain(rest).boxed());
    }
    Err(state_lost())
}

/// Runs the first pass of all scans in turns. Returns `None` if a state is lost.
async fn read_shapes(router: &Router, scans: &mut [TableScan]) -> Result<Option<Vec<TableShape>>, Status> {
    let mut shapes = vec![TableShape::default(); scans.len()];
    while scans.iter().any(|scan| !scan.is_over) {
        for (side, shape) in shapes.iter_mut().enumerate() {
            // Two scans of the present state of a collection read the same views.
            if let [first, second] = scans
                && second.state.shown.is_empty()
                && first.placement.id == second.placement.id
                && first.placement.past().or(second.placement.past()).is_none()
            {
                second.state.shown.clone_from(&first.state.shown);
                second.state.shown_layout = first.state.shown_layout;
            }
            if scans[side].is_over {
                scans[side].state.keep_views(router, router.admission.within(None)).await;
                continue;
            }
            let Some(pages) = scans[side].next_part(router).await? else { return Ok(None) };
            add_shapes(shape, &pages).await?;
        }
    }
    Ok(Some(shapes))
}

struct NeighborScan {
    records: TableScan,
    vector: ComparedVector,
    searched: SearchedRecords,
    limit: Option<usize>,
    has_threshold: bool,
    is_one_collection: bool,
    /// Whether the larger key of a pair omits the smaller one.
    is_pair_once: bool,
    table: Option<PairTable>,
    /// Encoded records that need more hits, by ascending number of these hits.
    repeated: Vec<(usize, Bytes)>,
    part_records: usize,
    records_total: u64,
    records_without_vector: u64,
}

impl NeighborScan {
    /// Also returns the first response, which has no pairs. Returns `None` if a state is lost.
    async fn start(
        router: &Router,
        sides: &[RecordRequest<Scan>],
        options: &NeighborOptions,
    ) -> Result<Option<(NeighborScan, v1::NeighborsResponse)>, Status> {
        let mut scans = Vec::new();
        for side in sides {
            scans.push(router.run_part(|deadline| TableScan::open(router, side.clone(), deadline)).await?);
        }
        let last = scans.len() - 1;
        let vector = ComparedVector::of(&scans[0], &options.vector_names[0])?;
        let other_vector = ComparedVector::of(&scans[last], &options.vector_names[1])?;
        vector.check_comparable(&other_vector).map_err(invalid)?;
        let Some(shapes) = read_shapes(router, &mut scans).await? else { return Ok(None) };

        let mut first = v1::NeighborsResponse { records_total: shapes[0].rows, ..Default::default() };
        first.warnings.extend(scans.iter().flat_map(|scan| scan.coverage.warnings.clone()));
        let table = options.is_table.then(|| PairTable::new(&shapes[0], &shapes[last]));
        if let Some(mut schema) = table.as_ref().map(|table| table.schema.clone()) {
            if !first.warnings.is_empty() {
                schema.metadata.insert(WARNINGS_METADATA, first.warnings.join("\n"));
            }
            first.table = ipc::encode_schema(&schema).map_err(invalid)?;
        }
        let searched = SearchedRecords::new(&scans[last], other_vector, options);
        let is_one_collection = scans[0].placement.id == scans[last].placement.id;
        let is_symmetric = matches!(vector.spec.form, VectorForm::Dense(_) | VectorForm::Sparse);
        let mut records = scans.swap_remove(0);
        let read_partitions = records.state.read_partitions.clone();
        records.rewind(Bytes::new());
        // A page can take longer than a node keeps an unused view.
        records.state.read_partitions = read_partitions;
        records.state.node_pages = None;
        records.state.message.table_schema = None;
        records.state.message.with_vectors = true;
        let scan = NeighborScan {
            records,
            vector,
            searched,
            limit: options.limit,
            has_threshold: options.score_threshold.is_some(),
            is_one_collection,
            is_pair_once: last == 0 && options.limit.is_none() && is_symmetric,
            table,
            repeated: Vec::new(),
            part_records: FIRST_PART_RECORDS,
            records_total: first.records_total,
            records_without_vector: 0,
        };
        Ok(Some((scan, first)))
    }

    fn is_over(&self) -> bool {
        self.records.is_over && self.repeated.is_empty()
    }

    /// Returns the records of the next part, and the number of hits that each one needs.
    async fn next_records(
        &mut self,
        router: &Router,
        deadline: Deadline,
    ) -> Result<(Vec<Bytes>, usize), Status> {
        let first_hits = self.limit.map_or(FIRST_HITS, |limit| limit + usize::from(self.is_one_collection));
        let hits = self.repeated.last().map_or(first_hits, |(hits, _)| *hits);
        let count = self.part_records.min(PART_HITS_MAX / hits);
        if self.repeated.is_empty() {
            self.records.rows_per_call = count as u64;
            let records = self.records.read(router, deadline).await?.ok_or_else(state_lost)?;
            self.records
                .state
                .cursors
                .iter()
                .try_for_each(|cursors| self.vector.check_current(&cursors.placement))?;
            return Ok((records, hits));
        }
        let start = self.repeated.partition_point(|(other, _)| *other < hits);
        let start = start.max(self.repeated.len().saturating_sub(count));
        Ok((self.repeated.drain(start..).map(|(_, record)| record).collect(), hits))
    }

    async fn part(&mut self, router: &Router, deadline: Deadline) -> Result<v1::NeighborsResponse, Status> {
        let timeout = deadline.remaining();
        self.records.state.keep_views(router, deadline).await;
        let (records, hits_max) = self.next_records(router, deadline).await?;
        let bytes = records.iter().map(|record| 2 * (record.len() + hits_max * size_of::<Pair>())).sum();
        let _memory = reserve_if_large(bytes)?;
        schedule::prepare(bytes).await;
        let mut keys = Vec::with_capacity(records.len());
        let mut vectors = Vec::with_capacity(records.len());
        for encoded in records {
            let mut record = record_from_encoded(|| "record".to_owned(), &encoded).map_err(invalid)?;
            let vector = record.vectors.remove(&self.vector.name);
            if let Some(vector) = vector.filter(|vector| !self.vector.spec.lacks_direction(vector)) {
                keys.push((record.key, encoded));
                vectors.push(match vector {
                    // The mean is far from each passage, so even a copy would miss a threshold.
                    Vector::Passages(passages) if self.has_threshold => {
                        passages.into_iter().map(|passage| Vector::Dense(passage.values)).collect()
                    }
                    vector => vec![vector.pooled()],
                });
            } else {
                self.records_without_vector += 1;
            }
        }
        let mut lists = vec![CommonHits::default(); keys.len()];
        loop {
            let open = (0..keys.len()).filter(|record| lists[*record].is_open());
            let (open, queries): (Vec<_>, Vec<_>) =
                open.filter_map(|record| Some((record, vectors[record].pop()?))).unzip();
            if open.is_empty() {
                break;
            }
            let found = self.searched.search(router, &queries, hits_max, deadline).await?;
            schedule::prepare(bytes).await;
            for (record, mut hits) in open.into_iter().zip(found) {
                let cut_at = hits.get(hits_max - 1).map(|hit| hit.distance);
                hits.retain(|hit| !self.is_one_collection || hit.key != keys[record].0);
                lists[record].add(hits, cut_at);
            }
        }
        let mut pairs = Vec::new();
        for ((key, encoded), list) in keys.into_iter().zip(lists) {
            let hits = list.finish(self.limit).filter(|hits| hits.len() <= NEIGHBORS_MAX);
            if hits.is_none() && hits_max >= HITS_MAX {
                let reason = format!(
                    "record `{key}` has more than {NEIGHBORS_MAX} neighbors that reach the score threshold: raise it, or set a limit"
                );
                return Err(ApiError::LimitReached(reason).into());
            }
            let Some(mut hits) = hits else {
                self.repeated.push(((hits_max * HITS_GROWTH).min(HITS_MAX), encoded));
                continue;
            };
            hits.retain(|hit| !self.is_pair_once || hit.key > key);
            pairs.extend(hits.into_iter().map(|hit| Pair {
                key: key.clone(),
                neighbor: hit.key,
                score: self.vector.spec.score(hit.distance),
            }));
        }
        let is_fast = timeout.saturating_sub(deadline.remaining()) < timeout / PART_TIME_DIVISOR;
        self.part_records =
            if is_fast { (2 * self.part_records).min(STREAM_PAGE) } else { self.part_records.div_ceil(2) };
        self.response(&pairs).map_err(invalid)
    }

    fn response(&self, pairs: &[Pair]) -> Result<v1::NeighborsResponse, Violation> {
        let mut response = v1::NeighborsResponse {
            records_done: self.records.rows - self.repeated.len() as u64,
            records_total: self.records_total,
            ..Default::default()
        };
        if let Some(table) = &self.table {
            response.table = table.encode(pairs)?;
            response.table.extend(ipc::END.iter().filter(|_| self.is_over()));
        } else {
            response.pairs.extend(pairs.iter().map(|Pair { key, neighbor, score }| v1::NeighborPair {
                key: Some(key_to_wire(key)),
                neighbor: Some(key_to_wire(neighbor)),
                score: *score,
            }));
        }
        if self.is_over() && self.records_without_vector > 0 {
            let count = self.records_without_vector;
            let name = &self.vector.name;
            response.warnings.push(format!(
                "the vector `{name}` is missing or zero in {count} of the records, so they have no neighbors"
            ));
        }
        Ok(response)
    }
}
