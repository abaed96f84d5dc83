//! Searches the vector index of a sealed segment.

use std::collections::hash_map::Entry;

use flotilla_index::rows::RowReader as _;
use flotilla_index::{
    AnyIndex, Bitset, Effort, IndexSearch, Neighbor, PackedCodes, RowFilter, RowLists, Rows, Stats, TopK,
    VectorIndex as _, VectorQuery,
};
use flotilla_meter as meter;
use rustc_hash::FxHashMap;

use super::SealedView;
use crate::column::{AcceptedVectors, VectorColumn};
use crate::{FilterMatches, Method, NearestQuery, SegmentView as _};

/// Searches over records with several vectors re-rank this multiple of the limit, or of the candidate list
/// size, whichever is more.
const RERANK_FACTOR: usize = 8;
const RERANK_FACTOR_OF_EF: usize = 2;
const MEMBER_CLUSTERS_EF_MAX: usize = 100;
/// A scan finds more passages than this faster than a graph.
const GRAPH_PASSAGES_MAX: usize = 1_000;
/// Up to this number of resident vectors, a scan costs less than the codes of clusters with their re-ranking.
const SCANNED_ROWS_MAX: usize = 200;

/// The re-ranking after a search by codes has verified each slot with one vector.
fn verify_unless_reranked(graph: &AnyIndex, column: &VectorColumn<'_>, found: &[Neighbor]) {
    if !graph.has_codes() || column.lists().is_some() {
        column.verify_hits(found);
    }
}

impl SealedView {
    /// Returns the nearest rows. [Stops](meter::stop) with a fault if it meets a damaged vector.
    pub(super) fn search(
        &self,
        ordinal: usize,
        column: &VectorColumn<'_>,
        request: &NearestQuery<'_>,
        stats: &mut Stats,
    ) -> Vec<Neighbor> {
        let graph = self.sealed.graphs[ordinal].as_ref().map(|(_, graph)| graph);
        // If the search has read a damaged page of the index, the scan below replaces its result.
        if let Some(graph) = graph
            && let Some(found) = self.search_graph(graph, ordinal, column, request, stats)
            && graph.verify_reads()
        {
            verify_unless_reranked(graph, column, &found);
            return found;
        }
        let mut top = TopK::new(request.limit);
        let visibility = self.visibility(request.rows.map(|rows| &**rows));
        if graph.is_none() && request.method == Method::Codes {
            column.scan_codes(request, &visibility, &mut top, stats);
        } else {
            column.scan(request, &visibility, &mut top, stats);
        }
        let found = top.into_sorted();
        column.verify_hits(&found);
        found
    }

    /// Searches the graph, or its quantized codes. Returns `None` if the caller must scan.
    fn search_graph(
        &self,
        graph: &AnyIndex,
        ordinal: usize,
        column: &VectorColumn<'_>,
        request: &NearestQuery<'_>,
        stats: &mut Stats,
    ) -> Option<Vec<Neighbor>> {
        if let Some(lists) = column.lists().filter(|_| !column.shape.spec.form.has_passages()) {
            let (Method::Graph { ef } | Method::Clusters { ef }) = request.method else { return None };
            return Some(self.search_members(graph, column, lists, request, ef, stats));
        }
        let values = &self.sealed.files.columns[ordinal].values;
        if matches!(request.method, Method::Exact | Method::Codes)
            && column.is_aligned()
            && !values.is_remote()
            && let Some(rows) = request.rows
        {
            if !rows.is_repeated() {
                values.record_short_scan();
            }
            if values.is_resident() && rows.count() <= SCANNED_ROWS_MAX {
                return None;
            }
            if let Some(copies) = rows.copied_vectors(ordinal, column.rows) {
                let query = VectorQuery::new(column.rows, column.distance, request.query);
                let query = query.with_filter(RowFilter::Bits(rows));
                return Some(query.scan_copies(request.limit, copies, stats));
            }
        }
        if request.method == Method::Exact {
            return None;
        }
        let accepted = self.accepted_in(*column, request.rows);
        let query = accepted.query(request.query, request.distance_max);
        column.nearest_rows(request.limit, 0, |count| {
            let rerank_count = request.rerank_count_for(count);
            let width = match request.method {
                Method::Graph { ef } if count == request.limit => ef,
                Method::Graph { ef } if count <= GRAPH_PASSAGES_MAX => ef.saturating_add(2 * count),
                Method::Clusters { ef } => ef,
                _ => {
                    let Some(packed) =
                        request.rows.and_then(|rows| self.packed(graph, ordinal, request, rows))
                    else {
                        return graph.scan_codes(&query, count, rerank_count, stats);
                    };
                    let mut found = graph.scan_packed(&query, packed, count, rerank_count, stats)?;
                    if let Some(added) = request.rows.and_then(FilterMatches::added_rows) {
                        let distance_max = found
                            .get(count.saturating_sub(1))
                            .map_or(query.distance_max, |last| last.distance);
                        let query = VectorQuery { filter: RowFilter::Bits(&added), distance_max, ..query };
                        found.extend(match self.packed(graph, ordinal, request, &added) {
                            Some(packed) => graph.scan_packed(&query, packed, count, rerank_count, stats)?,
                            None => graph.scan_codes(&query, count, rerank_count, stats)?,
                        });
                        found.sort_unstable();
                        found.truncate(count);
                    }
                    return Some(found);
                }
            };
            Some(graph.search(&query, count, Effort { width, rerank_count }, stats))
        })
    }

    fn packed<'a>(
        &self,
        graph: &AnyIndex,
        ordinal: usize,
        request: &NearestQuery<'_>,
        rows: &'a FilterMatches,
    ) -> Option<&'a PackedCodes> {
        self.packs_codes(request.vector, rows).then(|| rows.packed(ordinal, |rows| graph.pack(rows)))?
    }

    pub(super) fn accepted_in<'a>(
        &'a self,
        column: VectorColumn<'a>,
        rows: Option<&'a FilterMatches>,
    ) -> AcceptedVectors<'a> {
        let filter = match rows {
            Some(rows) => RowFilter::Bits(rows),
            None if self.live == self.sealed.rows() => RowFilter::All,
            None => RowFilter::Live { deleted_at: &self.sealed.deleted_at, at: self.at },
        };
        let values = match rows {
            _ if column.is_aligned() => None,
            Some(rows) => Some(column.values_of(rows)),
            None => self.dead().map(|dead| {
                let mut live = Bitset::full(column.rows.len());
                live.and_not(&column.values_of(dead));
                live
            }),
        };
        AcceptedVectors { column, rows: filter, values }
    }

    /// Runs graph searches together. Returns `None` unless all of them use the same graph and accept all of
    /// its rows.
    pub(super) fn search_graph_batch(
        &self,
        requests: &[NearestQuery<'_>],
    ) -> Option<Vec<(Vec<Neighbor>, Stats)>> {
        let vector = requests.first()?.vector;
        let ordinal = self.ordinal(vector)?;
        let (_, graph) = self.sealed.graphs[ordinal].as_ref()?;
        let column = self.sealed.column(ordinal)?;
        if !column.is_aligned() || self.live != self.sealed.rows() {
            return None;
        }
        let searches = requests.iter().map(|request| match request.method {
            Method::Graph { ef: width } if request.vector == vector && request.rows.is_none() => {
                let query = VectorQuery::new(column.rows, column.distance, request.query);
                let effort = Effort { width, rerank_count: request.rerank_count };
                Some(IndexSearch { query, k: request.limit, effort })
            }
            _ => None,
        });
        let mut results = graph.search_batch(&searches.collect::<Option<Vec<_>>>()?);
        for (found, _) in &mut results {
            found.iter_mut().for_each(|neighbor| *neighbor = column.in_segment(*neighbor, 0));
            verify_unless_reranked(graph, &column, found);
        }
        Some(results)
    }

    /// Searches a graph over the vectors of all records. One graph search per query vector finds candidate
    /// records, and the best of them are compared in full, as in ColBERT (Khattab & Zaharia, SIGIR 2020).
    fn search_members(
        &self,
        graph: &AnyIndex,
        column: &VectorColumn<'_>,
        lists: RowLists<'_>,
        request: &NearestQuery<'_>,
        ef: usize,
        stats: &mut Stats,
    ) -> Vec<Neighbor> {
        let Ok(query) = Rows::new(request.query, column.rows.dims()) else { return vec![] };
        let accepted = self.accepted_in(*column, request.rows);
        // A search of clusters already grows with the number of rows that it returns.
        let width = if matches!(graph, AnyIndex::Clusters(_)) { ef.min(MEMBER_CLUSTERS_EF_MAX) } else { ef };
        // Minimum advantage of a record, summed over the query's vectors, over a record that no graph search
        // found; and the last vector of the query that was added.
        let mut gains: FxHashMap<u32, (f32, u32)> = FxHashMap::default();
        for index in 0..query.len() as u32 {
            let query = accepted.query(query.row(index), f32::INFINITY);
            let neighbors = graph.search_distinct(&IndexSearch { query, k: ef, effort: width.into() }, stats);
            let Some(furthest) = neighbors.last().map(|neighbor| neighbor.distance) else { continue };
            for neighbor in neighbors {
                let rows = graph.duplicates().rows(neighbor.row).filter(|row| query.filter.contains(*row));
                for slot in rows.map(|row| lists.list_of(row)) {
                    meter::charge(50);
                    let (gain, last) = gains.entry(slot).or_insert((0.0, u32::MAX));
                    // Neighbours are sorted by distance, so the first one of a record is its best.
                    if *last != index {
                        *gain += furthest - neighbor.distance;
                        *last = index;
                    }
                }
            }
        }
        let mut best: Vec<(u32, f32)> = gains.into_iter().map(|(slot, (gain, _))| (slot, gain)).collect();
        best.sort_by(|a, b| {
            meter::charge(5);
            b.1.total_cmp(&a.1).then(a.0.cmp(&b.0))
        });
        let rerank_count =
            ef.saturating_mul(RERANK_FACTOR_OF_EF).max(request.limit.saturating_mul(RERANK_FACTOR));
        let mut top = TopK::new(request.limit);
        // The distance of each re-ranked record, by its vectors. Copies of a record do not count again.
        let mut distances: FxHashMap<Vec<u32>, f32> = FxHashMap::default();
        for (slot, _) in best {
            let (start, end) = lists.bounds(slot);
            meter::charge(50 + 5 * (end - start) as usize);
            let vectors = (start..end).map(|row| graph.duplicates().first(row)).collect();
            let is_full = distances.len() >= rerank_count;
            let distance = match distances.entry(vectors) {
                Entry::Occupied(entry) => *entry.get(),
                Entry::Vacant(_) if is_full => break,
                Entry::Vacant(entry) => {
                    *entry.insert(column.multi_distance(lists, slot, query, request.sums_squares, stats))
                }
            };
            top.push(Neighbor { row: slot, distance });
        }
        top.into_sorted().into_iter().map(|neighbor| column.in_segment(neighbor, 0)).collect()
    }
}
