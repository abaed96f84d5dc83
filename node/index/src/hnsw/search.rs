//! Searches in a frozen graph.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::super::codes::CodeKind;
use super::super::codes::scan::{CodeScan, ERROR_FACTOR};
use super::super::neighbor::from_ordered;
use super::super::row_filter::is_live;
use super::super::{Codes, Duplicates, Effort, IndexSearch, Neighbor, RowFilter, Stats, VectorQuery};
use super::beam::{Beam, BeamSize, SINGLE_STEPS, Scratch, entry, parts};
use super::coded::{CodedDistance, ProductProbe, ScalarProbe};
use super::format::{FrozenLayer, Graph};
use super::layer::Layer;
use super::query_distance::{Probe, QueryDistance};
use super::{coarse_codes, near_copies};
use crate::metered;

/// A filtered search may expand at least this many vertices for each candidate.
const VERTICES_PER_CANDIDATE_MIN: usize = 3;
/// The weight of the overall acceptance rate against the rate that a search observes, in accepted vertices.
const PRIOR_ACCEPTED: f32 = 3.0;

/// Decides when a filtered search changes to a scan. This happens if the rows near the query fail the filter.
#[derive(Clone, Copy)]
struct VertexBudget {
    vertices_max: f32,
    /// The inverse of the acceptance rate in the whole graph.
    rows_per_accepted: f32,
}

impl VertexBudget {
    const UNLIMITED: VertexBudget = VertexBudget { vertices_max: f32::INFINITY, rows_per_accepted: 1.0 };

    /// Whether the search has expanded too many vertices, or probably needs too many further ones. It ends
    /// when `width` of the expanded ones are accepted.
    fn is_exceeded(self, expanded: u64, accepted: usize, width: usize) -> bool {
        let vertices_per_accepted =
            (expanded as f32 + PRIOR_ACCEPTED * self.rows_per_accepted) / (accepted as f32 + PRIOR_ACCEPTED);
        let remaining = width.saturating_sub(accepted) as f32 * vertices_per_accepted;
        remaining.max(expanded as f32) > self.vertices_max
    }
}

impl Graph {
    /// Returns the `k` nearest vectors of accepted rows that a beam of `ef` (at least `k`) finds, nearest
    /// first. For several equal rows, it returns only the first one, if any of them is accepted.
    ///
    /// The search expands rejected rows too, but collects only accepted ones. It ends when it has `ef`
    /// accepted vectors and no nearer vertex remains. It returns fewer than `k` rows only if the filter
    /// accepts fewer vectors, or if `rows` is not the block that the graph was built over: the search skips
    /// missing rows.
    pub(super) fn search_vectors(&self, search: &IndexSearch<'_>, stats: &mut Stats) -> Vec<Neighbor> {
        let IndexSearch { ref query, k, effort: Effort { width: ef, .. } } = *search;
        let VectorQuery { rows, distance, vector, filter, .. } = *query;
        let mut probe = Probe::new(rows, distance, vector);
        let found = self.search_candidates(&mut probe, rows.len(), self.beam_size(k, ef), filter, stats);
        stats.distances += probe.distances;
        if near_copies::fill_beam(query, &found, false) {
            return query.rescore(k, self.accepted_vertices(rows.len(), filter), stats);
        }
        let nearest = found.into_iter().take(k);
        nearest.map(|(row, distance)| Neighbor { row, distance: from_ordered(distance) }).collect()
    }

    /// Like [`Graph::search_vectors`], but uses quantized codes, and then re-ranks the best candidates with
    /// the full vectors. If the codes are too coarse near this query, it repeats the search with the full
    /// vectors.
    pub(crate) fn search_codes(
        &self,
        search: &IndexSearch<'_>,
        codes: &Codes,
        stats: &mut Stats,
    ) -> Vec<Neighbor> {
        let VectorQuery { rows, vector, filter, .. } = search.query;
        let len = rows.len().min(codes.len());
        let size = self.beam_size(search.k, search.effort.width);
        match codes.kind() {
            CodeKind::Scalar => {
                let scalar_query = codes.scalar_query(vector);
                let mut probe = ScalarProbe::new(codes, &scalar_query, size.width);
                let found = self.search_candidates(&mut probe, len, size, filter, stats);
                stats.distances += probe.distances;
                self.rerank(search, codes, &probe, &found, stats)
            }
            // Sketches alone are too coarse to navigate a graph.
            CodeKind::Binary => self.search_vectors(search, stats),
            CodeKind::Product => {
                let tables = codes.product_query(vector);
                let mut probe = ProductProbe::new(&tables);
                let found = self.search_candidates(&mut probe, len, size, filter, stats);
                stats.distances += probe.distances;
                self.rerank(search, codes, &probe, &found, stats)
            }
        }
    }

    /// Returns the result of a search with codes. `found` contains the rows and distances of its candidates,
    /// nearest first.
    pub(super) fn rerank(
        &self,
        search: &IndexSearch<'_>,
        codes: &Codes,
        probe: &impl CodedDistance,
        found: &[(u32, u32)],
        stats: &mut Stats,
    ) -> Vec<Neighbor> {
        let IndexSearch { ref query, k, effort } = *search;
        let duplicates = Duplicates::default();
        let is_complete = !found.is_empty() && found.len() < self.beam_size(k, effort.width).width;
        // The error bounds of codes hold only with a high probability. A search that has found all rows
        // compares all of them.
        let rerank_count = effort.rerank_count.or(is_complete.then_some(found.len()));
        let scan = CodeScan { codes, duplicates, query, k, rerank_count, error_factor: ERROR_FACTOR };
        if found.is_empty() || near_copies::fill_beam(query, found, true) {
            return self.scan_vertices(&scan, stats);
        }
        let may_fall_back = rerank_count.is_none();
        let has_scalar_codes = codes.kind() == CodeKind::Scalar;
        if may_fall_back && has_scalar_codes && coarse_codes::errors_hide_order(probe, found, k) {
            return self.search_vectors(search, stats);
        }
        let is_checked = may_fall_back && !has_scalar_codes && coarse_codes::can_check_ranks(found, k);
        let scan = CodeScan { k: if is_checked { k.max(coarse_codes::CHECKED_ROWS_MIN) } else { k }, ..scan };
        // The check of the ranks needs the nearest rows at any distance.
        let mut shortlist = scan.shortlist().with_distance_max(f32::INFINITY);
        for (row, distance) in found {
            shortlist.offer(*row, from_ordered(*distance), probe.error(*row));
        }
        let mut nearest = scan.rerank(shortlist, stats);
        if is_checked && coarse_codes::ranks_are_random(found, &nearest) {
            return self.search_vectors(search, stats);
        }
        nearest.truncate(k);
        nearest
    }

    fn scan_vertices(&self, scan: &CodeScan<'_>, stats: &mut Stats) -> Vec<Neighbor> {
        let len = scan.query.rows.len().min(scan.codes.len());
        let filter = scan.query.filter;
        let accepted = if let RowFilter::Bits(bits) = filter { bits.count() } else { len };
        if !scan.codes.scans_all_packed(accepted) {
            return scan.scan_rows(self.accepted_vertices(len, filter), stats);
        }
        let duplicates = self.duplicates();
        let accepts = |row| (row as usize) < len && is_accepted_vertex(duplicates, filter, row);
        scan.packed_by_sketches(scan.codes.all_packed(), accepts, stats)
    }

    /// Returns the accepted vertices among the first `rows` rows.
    fn accepted_vertices<'a>(&'a self, rows: usize, filter: RowFilter<'a>) -> impl Iterator<Item = u32> + 'a {
        let duplicates = self.duplicates();
        let len = rows.min(self.view().layer(0).len());
        metered::each(2, 0..len as u32).filter(move |row| is_accepted_vertex(duplicates, filter, *row))
    }

    /// Returns the rows and distances of the `width` nearest candidates, nearest first. Returns none if a
    /// scan of the sketches of the accepted rows is cheaper.
    fn search_candidates<M: QueryDistance>(
        &self,
        probe: &mut M,
        rows: usize,
        size: BeamSize,
        filter: RowFilter<'_>,
        stats: &mut Stats,
    ) -> Vec<(u32, u32)> {
        let view = self.view();
        if size.width == 0 || view.is_empty() || rows == 0 {
            return Vec::new();
        }
        let mut scratch = self.scratch_with_starts(probe, size);
        let bottom = view.layer(0).cut(rows);
        let duplicates = view.duplicates();
        let (found, expanded) = match filter {
            RowFilter::All => {
                let expanded = scratch.search_layer(&bottom, probe, size, &[]);
                (scratch.beam.found().collect(), expanded)
            }
            RowFilter::AllExcept(rows) => {
                let expanded = scratch.search_layer(&bottom, probe, size, rows);
                (scratch.beam.found().collect(), expanded)
            }
            RowFilter::Bits(bits) => {
                let is_accepted = |row| duplicates.any(row, |row| bits.contains(row));
                let accepted = bits.count().max(1);
                let vertices_max =
                    probe.vertices_per_scan(accepted).max(VERTICES_PER_CANDIDATE_MIN * size.width);
                let rows_per_accepted = rows as f32 / accepted as f32;
                let budget = VertexBudget { vertices_max: vertices_max as f32, rows_per_accepted };
                search_filtered(&bottom, probe, size, budget, is_accepted, &mut scratch)
            }
            RowFilter::Live { deleted_at, at } => {
                let is_accepted = |row| duplicates.any(row, |row| is_live(deleted_at, at, row));
                search_filtered(&bottom, probe, size, VertexBudget::UNLIMITED, is_accepted, &mut scratch)
            }
        };
        self.pool().put_back(scratch);
        stats.visited += expanded;
        found
    }

    /// Returns the size of the beam of a search for `k` rows.
    pub(super) fn beam_size(&self, k: usize, ef: usize) -> BeamSize {
        let width = if k == 0 { 0 } else { ef.max(k).max(near_copies::CANDIDATES_MIN).min(self.len()) };
        BeamSize { k: k.min(width), width }
    }

    /// Returns buffers that contain the starts of a search. The graph must not be empty.
    pub(super) fn scratch_with_starts<M: QueryDistance>(&self, probe: &mut M, size: BeamSize) -> Scratch {
        let mut scratch = self.pool().take();
        let entry = self.view().entry_row();
        scratch.starts.clear();
        scratch.starts.push((entry, probe.one(entry)));
        probe.find_starts(self, size.width, &mut scratch.fresh, &mut scratch.starts);
        scratch
    }
}

/// Whether the row is the first of a group of equal rows that has an accepted one.
#[inline]
fn is_accepted_vertex(duplicates: Duplicates<'_>, filter: RowFilter<'_>, row: u32) -> bool {
    duplicates.is_first(row) && duplicates.any(row, |row| filter.contains(row))
}

/// Searches layer 0 through all vertices and collects the `width` nearest accepted ones. Returns them and the
/// number of expanded vertices. Beyond its budget, it returns no rows.
fn search_filtered<M: QueryDistance>(
    layer: &FrozenLayer<'_>,
    probe: &mut M,
    size: BeamSize,
    budget: VertexBudget,
    accepts: impl Fn(u32) -> bool,
    scratch: &mut Scratch,
) -> (Vec<(u32, u32)>, u64) {
    let Scratch { visited, beam, starts, expanding, fresh, candidates } = scratch;
    let add = |row: u32, distance: u32, candidates: &mut BinaryHeap<_>, beam: &mut Beam| {
        if beam.has_room_for(entry(row, distance)) {
            candidates.push(Reverse(entry(row, distance)));
            if accepts(row) {
                beam.offer(row, distance);
            }
        }
    };
    visited.start(layer.len());
    beam.start(size);
    candidates.clear();
    for (start, distance) in starts.iter().filter(|(start, _)| visited.first(*start)) {
        add(*start, *distance, candidates, beam);
    }
    let mut expanded = 0;
    let mut accepted = 0;
    loop {
        expanding.clear();
        let batch = if expanded < 2 * SINGLE_STEPS as u64 { 1 } else { M::EXPAND_BATCH };
        while expanding.len() < batch
            && candidates.peek().is_some_and(|Reverse(next)| beam.advance_to(*next))
            && let Some(Reverse(next)) = candidates.pop()
        {
            expanding.push(parts(next).0);
        }
        if expanding.is_empty() {
            return (beam.found().collect(), expanded);
        }
        if budget.is_exceeded(expanded, accepted, size.width) {
            return (Vec::new(), expanded);
        }
        expanded += expanding.len() as u64;
        accepted += expanding.iter().filter(|vertex| accepts(**vertex)).count();
        beam.charge_step();
        if M::EXPAND_BATCH > 1 {
            expanding.iter().for_each(|vertex| probe.prefetch(layer, *vertex));
        }
        if let Some(Reverse(next)) = candidates.peek() {
            probe.prefetch(layer, parts(*next).0);
        }
        probe.expand(layer, expanding, beam.bounds(), visited, fresh, |row, distance| {
            add(row, distance, candidates, beam);
        });
    }
}
