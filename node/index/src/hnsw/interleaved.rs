//! Several searches of one graph in alternating steps, so that one computes while the memory for the other is
//! loaded.
//!
//! Each search expands the same vertices as alone, so it has the same result. For 100,000 x 384 (2026-12),
//! two interleaved searches needed 11 % less time with 48 candidates, and about the same time with 160. More
//! than two were not faster, because a single search already prefetches the links of several vertices.

use super::super::codes::{CodeKind, ScalarQuery};
use super::super::{Codes, IndexSearch, Neighbor, RowFilter, Stats};
use super::beam::Scratch;
use super::coded::ScalarProbe;
use super::format::{FrozenLayer, Graph};
use super::query_distance::QueryDistance;

/// A search of layer 0 in progress.
struct RunningSearch<'a> {
    probe: ScalarProbe<'a>,
    scratch: Scratch,
    expanded: u64,
}

impl RunningSearch<'_> {
    /// Selects the next vertices, and prefetches their links. Returns false if the search is complete.
    #[inline]
    fn load_links(&mut self, layer: &FrozenLayer<'_>) -> bool {
        self.scratch.select_vertices(ScalarProbe::EXPAND_BATCH);
        self.scratch.expanding.iter().for_each(|vertex| self.probe.prefetch(layer, *vertex));
        self.expanded += self.scratch.expanding.len() as u64;
        !self.scratch.expanding.is_empty()
    }

    /// Selects the links that may be near enough, and prefetches their codes.
    #[inline]
    fn load_codes(&mut self) {
        let Scratch { expanding, visited, fresh, beam, .. } = &mut self.scratch;
        self.probe.select_links(expanding, beam.bounds(), visited, fresh);
    }

    /// Adds the selected links to the candidates.
    #[inline]
    fn measure(&mut self) {
        let Scratch { fresh, beam, .. } = &mut self.scratch;
        self.probe.measure(fresh, |link, distance| beam.offer(link, distance));
        fresh.clear();
    }
}

impl Graph {
    /// Returns the results of [`Graph::search_codes`] for two searches. Returns `None` if they cannot be
    /// interleaved: this requires scalar codes, and searches without a filter.
    pub(crate) fn search_pair(
        &self,
        searches: &[IndexSearch<'_>; 2],
        codes: &Codes,
    ) -> Option<[(Vec<Neighbor>, Stats); 2]> {
        let view = self.view();
        let are_plain = searches.iter().all(|IndexSearch { query, k, .. }| {
            let has_same_rows = query.rows.len() == codes.len() && query.rows.dims() == codes.dims();
            matches!(query.filter, RowFilter::All) && has_same_rows && *k > 0
        });
        if codes.kind() != CodeKind::Scalar || view.is_empty() || !are_plain {
            return None;
        }
        let layer = view.layer(0).cut(codes.len());
        let queries: [ScalarQuery<'_>; 2] =
            searches.each_ref().map(|search| codes.scalar_query(search.query.vector));
        let mut running = [0, 1].map(|n| {
            let size = self.beam_size(searches[n].k, searches[n].effort.width);
            let mut probe = ScalarProbe::new(codes, &queries[n], size.width);
            let mut scratch = self.scratch_with_starts(&mut probe, size);
            scratch.start(&layer, size, &[]);
            scratch.fresh.clear();
            RunningSearch { probe, scratch, expanded: 0 }
        });
        loop {
            let has_vertices = running.each_mut().map(|search| {
                search.measure();
                search.load_links(&layer)
            });
            if has_vertices == [false; 2] {
                break;
            }
            running.iter_mut().for_each(RunningSearch::load_codes);
        }
        let [first, second] = running;
        let first = self.finish_search(first, &searches[0], codes);
        Some([first, self.finish_search(second, &searches[1], codes)])
    }

    /// Re-ranks the candidates of a completed search, and returns its buffers to the pool.
    fn finish_search(
        &self,
        RunningSearch { probe, scratch, expanded }: RunningSearch<'_>,
        search: &IndexSearch<'_>,
        codes: &Codes,
    ) -> (Vec<Neighbor>, Stats) {
        let found: Vec<(u32, u32)> = scratch.beam.found().collect();
        self.pool().put_back(scratch);
        let mut stats = Stats { visited: expanded, distances: probe.distances };
        (self.rerank(search, codes, &probe, &found, &mut stats), stats)
    }
}
