//! Builds a graph with several threads.
//!
//! The layers of all vertices are drawn before the first insertion. So the vertices are numbered and their link blocks
//! allocated at the start, and the entry vertex never changes. Searches read links as relaxed atomics without a lock. If a
//! block changes at the same time, a search may read both old and new links, which can reduce the quality slightly. Threads
//! change a block only under the lock of its vertex. A new vertex gets its own links on all layers before other vertices link
//! to it, so no search reaches a vertex without links.
//!
//! **Extension.** If an old graph contains the first rows, the build keeps its vertices with their layers and links, and inserts only
//! the other rows. Rows of the old graph may be removed. A vertex that linked to one of them selects its links again, from its
//! other links and those of the removed vertex, as in FreshDiskANN (Singh et al., 2021). This takes about 1/20 of an insertion.

use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::Mutex;

use super::super::distance::prefetch::prefetch;
use super::super::{BaseIndex, Cancelled, Codes, Distance, Duplicates, Progress, Rows, duplicates};
use super::beam::Scratch;
use super::coded::CodeMetric;
use super::format::{Graph, LayerParts};
use super::layer::{Layer, QueryDistance as _, RowMetric, VectorMetric, descend};
use super::old_graph::OldGraph;
use super::{HnswBuildParams, LAYERS_MAX, NONE, near_copies, repair};

/// Maximum relative difference between the squared norms of normalised vectors, which is the rounding of 32-bit floats.
///
/// If the norms differ more, links by Euclidean distance can reduce the recall: with differences up to 0.1 % and 60 % almost
/// equal rows, from 1.00 to 0.97 (4,000 x 32, 2026-12).
const SQUARED_NORM_TOLERANCE: f32 = 2e-5;

/// Builds a graph over `rows` with up to `threads` threads (at least one). With one thread, the result is always the same.
/// Needs about `8 m + 13` bytes per row in addition to the graph.
///
/// # Errors
/// [`Cancelled`] if `progress` was cancelled before the end.
pub fn build(
    rows: Rows<'_>,
    distance: Distance,
    params: &HnswBuildParams,
    threads: usize,
    progress: &Progress,
) -> Result<Graph, Cancelled> {
    extend(None, rows, distance, params, threads, progress)
}

/// Like [`build`], but keeps the vertices of `base` and inserts only the other rows. Inserts all rows if `base` is very small or was
/// built with another number of links.
///
/// # Errors
/// [`Cancelled`] if `progress` was cancelled before the end.
pub fn extend(
    base: Option<BaseIndex<'_, Graph>>,
    rows: Rows<'_>,
    distance: Distance,
    params: &HnswBuildParams,
    threads: usize,
    progress: &Progress,
) -> Result<Graph, Cancelled> {
    let duplicates = duplicates::find(rows, progress)?;
    build_by(base, &VectorMetric(rows, link_distance(rows, distance)), &duplicates, params, threads, progress)
}

/// Returns the distance that determines the links. Between rows of equal norm, the Euclidean distance has the same order as the
/// dot product. It is also exact between almost equal vectors, where rounding errors of the dot product would hide which one is
/// nearer.
fn link_distance(rows: Rows<'_>, distance: Distance) -> Distance {
    match distance {
        Distance::Cosine => Distance::Euclidean,
        Distance::Dot if has_equal_norms(rows) => Distance::Euclidean,
        _ => distance,
    }
}

/// Whether all rows have the same norm, except for zero vectors.
fn has_equal_norms(rows: Rows<'_>) -> bool {
    let squared_norm = |row| -Distance::Dot.between(rows.row(row), rows.row(row));
    let mut squares = (0..rows.len() as u32).map(squared_norm).filter(|square| *square != 0.0);
    squares
        .next()
        .is_none_or(|first| squares.all(|square| (square - first).abs() <= SQUARED_NORM_TOLERANCE * first))
}

/// Like [`extend`], but computes distances from scalar codes. `duplicates` contains the words of the [`Duplicates`] of the rows.
///
/// # Errors
/// [`Cancelled`] if `progress` was cancelled before the end.
pub fn extend_by_codes(
    base: Option<BaseIndex<'_, Graph>>,
    codes: &Codes,
    duplicates: &[u32],
    params: &HnswBuildParams,
    threads: usize,
    progress: &Progress,
) -> Result<Graph, Cancelled> {
    build_by(base, &CodeMetric(codes), duplicates, params, threads, progress)
}

fn build_by<M: RowMetric>(
    base: Option<BaseIndex<'_, Graph>>,
    metric: &M,
    duplicate_words: &[u32],
    params: &HnswBuildParams,
    threads: usize,
    progress: &Progress,
) -> Result<Graph, Cancelled> {
    let duplicates = Duplicates::new(duplicate_words);
    let old = base.and_then(|base| OldGraph::new(&base, params.links_max()));
    let tops = old.as_ref().map_or_else(Vec::new, OldGraph::tops);
    let layers = create_layers(metric.len() as u32, duplicates, &tops, params);
    let builder = Builder { layers, metric, duplicates, params };
    let old = old.filter(|old| builder.layers_with(old) > 1);
    if let Some(old) = &old {
        builder.keep_vertices(old, threads, progress)?;
    }
    builder.insert_rows(old.as_ref(), threads, progress)?;
    if let Some(entry) = builder.entry_row() {
        repair::make_reachable(&builder.layers[0], entry, metric, duplicates, progress)?;
    }
    Ok(Graph::freeze(
        params.links(),
        0,
        &builder.layers.into_iter().map(LayerBuilder::freeze).collect::<Vec<_>>(),
        duplicate_words,
    ))
}

/// Returns the highest layer of a row. A row of one layer is in the next with probability 1 / `m`. Uses only integers, so that
/// the result is the same on every machine.
fn top_layer(seed: u64, row: u32, m: u64) -> usize {
    let mut z = seed ^ (u64::from(row) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^= z >> 31;
    let thresholds = std::iter::successors(Some(u64::MAX / m), |threshold| Some(threshold / m));
    thresholds.take(LAYERS_MAX - 1).take_while(|threshold| z < *threshold).count()
}

/// Creates all layers, bottom first, with their vertices but without links. Layer 0 always exists. It has a vertex per row, but
/// only the first of several equal rows is linked and may be in the upper layers. `tops` contains the highest layers of the first
/// rows, if they are known.
fn create_layers(
    len: u32,
    duplicates: Duplicates<'_>,
    tops: &[usize],
    params: &HnswBuildParams,
) -> Vec<LayerBuilder> {
    let m = params.links();
    let mut layers = vec![LayerBuilder::new(Vec::new(), Vec::new(), len as usize, 2 * m)];
    let mut upper_rows: Vec<(u32, usize)> = (0..len)
        .filter(|row| duplicates.is_first(*row))
        .map(|row| {
            (row, tops.get(row as usize).copied().unwrap_or_else(|| top_layer(params.seed, row, m as u64)))
        })
        .filter(|(_, top)| *top > 0)
        .collect();
    for number in 1..LAYERS_MAX {
        upper_rows.retain(|(_, top)| *top >= number);
        if upper_rows.is_empty() {
            break;
        }
        let rows: Vec<u32> = upper_rows.iter().map(|(row, _)| *row).collect();
        let below = rows.iter().filter_map(|row| layers[number - 1].vertex(*row)).collect();
        let count = rows.len();
        layers.push(LayerBuilder::new(rows, below, count, m));
    }
    layers
}

/// A layer that is being built.
pub(super) struct LayerBuilder {
    /// The rows of the vertices in ascending order. Empty for layer 0, where the vertex number is the row number.
    rows: Vec<u32>,
    below: Vec<u32>,
    links: Vec<AtomicU32>,
    locks: Vec<Mutex<()>>,
    stride: usize,
}

impl LayerBuilder {
    fn new(rows: Vec<u32>, below: Vec<u32>, len: usize, stride: usize) -> Self {
        let links = std::iter::repeat_with(|| AtomicU32::new(NONE)).take(len * stride).collect();
        let locks = std::iter::repeat_with(Mutex::default).take(len).collect();
        Self { rows, below, links, locks, stride }
    }

    /// Returns the vertex of a row, if the layer contains it.
    fn vertex(&self, row: u32) -> Option<u32> {
        if self.rows.is_empty() { Some(row) } else { self.rows.binary_search(&row).ok().map(|i| i as u32) }
    }

    fn block(&self, vertex: u32) -> &[AtomicU32] {
        let start = vertex as usize * self.stride;
        self.links.get(start..start + self.stride).unwrap_or_default()
    }

    /// Replaces the links of a vertex. The caller must hold its lock.
    pub(super) fn set_links(&self, vertex: u32, links: impl Iterator<Item = u32>) {
        let padded = links.chain(std::iter::repeat(NONE));
        self.block(vertex).iter().zip(padded).for_each(|(slot, link)| slot.store(link, Ordering::Relaxed));
    }

    /// Adds a link if a slot is free. The caller must hold the lock of the vertex.
    pub(super) fn add_link(&self, vertex: u32, link: u32) -> bool {
        let free = self.block(vertex).iter().find(|slot| slot.load(Ordering::Relaxed) == NONE);
        free.inspect(|slot| slot.store(link, Ordering::Relaxed)).is_some()
    }

    /// Replaces the last link of a vertex without free slots, and returns the old link.
    pub(super) fn replace_last(&self, vertex: u32, link: u32) -> u32 {
        self.block(vertex).last().map_or(NONE, |slot| slot.swap(link, Ordering::Relaxed))
    }

    fn freeze(self) -> LayerParts {
        let links = self.links.into_iter().map(AtomicU32::into_inner).collect();
        LayerParts { rows: self.rows, below: self.below, links }
    }
}

impl Layer for LayerBuilder {
    fn len(&self) -> usize {
        self.locks.len()
    }

    #[inline]
    fn row(&self, vertex: u32) -> u32 {
        if self.rows.is_empty() {
            vertex
        } else {
            self.rows.get(vertex as usize).copied().unwrap_or_default()
        }
    }

    #[inline]
    fn links(&self, vertex: u32) -> impl Iterator<Item = u32> + '_ {
        self.block(vertex).iter().map(|slot| slot.load(Ordering::Relaxed)).take_while(|link| *link != NONE)
    }

    #[inline]
    fn prefetch_links(&self, vertex: u32) {
        prefetch(self.block(vertex), 4);
    }
}

/// Calls `work` for each row below `count` with up to `threads` threads, in order. Each thread has its own buffers.
fn for_each_row(
    count: u32,
    threads: usize,
    work: impl Fn(u32, &mut BuildBuffers) -> Result<(), Cancelled> + Sync,
) -> Result<(), Cancelled> {
    let next = AtomicU32::new(0);
    let run = || -> Result<(), Cancelled> {
        let mut buffers = BuildBuffers::default();
        loop {
            let row = next.fetch_add(1, Ordering::Relaxed);
            if row >= count {
                return Ok(());
            }
            work(row, &mut buffers)?;
        }
    };
    let extra_threads = threads.clamp(1, count.max(1) as usize) - 1;
    std::thread::scope(|scope| {
        let handles: Vec<_> = (0..extra_threads).map(|_| scope.spawn(run)).collect();
        let own_result = run();
        let results = handles
            .into_iter()
            .map(|handle| handle.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        results.fold(own_result, Result::and)
    })
}

/// State shared by all threads.
struct Builder<'a, M> {
    layers: Vec<LayerBuilder>,
    metric: &'a M,
    duplicates: Duplicates<'a>,
    params: &'a HnswBuildParams,
}

/// Buffers of one thread, reused for each row.
#[derive(Default)]
struct BuildBuffers {
    scratch: Scratch,
    /// The selected links of the current row, per layer.
    chosen: Vec<Vec<(u32, u32)>>,
    candidates: Vec<(u32, u32)>,
    pruned: Vec<(u32, u32)>,
}

impl<M: RowMetric> Builder<'_, M> {
    /// Returns the row of the entry vertex, which is the first vertex of the top layer.
    fn entry_row(&self) -> Option<u32> {
        let top = self.layers.last()?;
        (top.len() > 0).then(|| top.row(0))
    }

    /// Returns the number of layers that contain vertices of `old`. In these, the first vertex is one of them.
    fn layers_with(&self, old: &OldGraph<'_>) -> usize {
        self.layers.iter().take_while(|layer| layer.len() > 0 && layer.row(0) < old.rows()).count()
    }

    /// Links the vertices of `old`, and the entry if it is a new row.
    fn keep_vertices(
        &self,
        old: &OldGraph<'_>,
        threads: usize,
        progress: &Progress,
    ) -> Result<(), Cancelled> {
        for_each_row(old.rows(), threads, |row, buffers| {
            self.keep_links(old, row, buffers);
            progress.advance(0)
        })?;
        let count = self.layers_with(old);
        if count < self.layers.len()
            && let Some(entry) = self.entry_row()
        {
            self.insert(entry, count, &mut BuildBuffers::default());
        }
        Ok(())
    }

    /// Copies the links of a kept row on its layers. Selects them again where the row linked to removed ones.
    fn keep_links(&self, old: &OldGraph<'_>, row: u32, buffers: &mut BuildBuffers) {
        for (number, layer) in self.layers.iter().enumerate() {
            let Some(vertex) = layer.vertex(row) else { return };
            let fresh = &mut buffers.scratch.fresh;
            let has_removed = old.links(number, row, fresh);
            let _guard = layer.locks[vertex as usize].lock();
            if !has_removed {
                layer.set_links(vertex, fresh.iter().filter_map(|linked| layer.vertex(*linked)));
                continue;
            }
            fresh.sort_unstable();
            fresh.dedup();
            fresh.retain(|linked| *linked != row);
            *fresh = fresh.iter().filter_map(|linked| layer.vertex(*linked)).collect();
            buffers.candidates.clear();
            self.select_again(layer, vertex, buffers);
        }
    }

    /// Inserts all rows except the entry and the vertices of `old`. Near copies of other rows are inserted last, because many of them
    /// would fill the beam of later insertions.
    fn insert_rows(
        &self,
        old: Option<&OldGraph<'_>>,
        threads: usize,
        progress: &Progress,
    ) -> Result<(), Cancelled> {
        let (entry, kept_rows) = (self.entry_row(), old.map_or(0, OldGraph::rows));
        let postponed = Mutex::new(Vec::new());
        for_each_row(self.metric.len() as u32, threads, |row, buffers| {
            let is_linked = Some(row) == entry || old.is_some_and(|old| old.has_vertex(row));
            if !is_linked && self.duplicates.is_first(row) {
                let top = self.choose_links(row, self.layers.len(), buffers);
                if near_copies::is_near_copy(&buffers.candidates) {
                    postponed.lock().push(row);
                    return progress.advance(0);
                }
                self.link(row, top, buffers);
            }
            progress.advance(u64::from(row >= kept_rows))
        })?;
        let postponed = postponed.into_inner();
        for_each_row(postponed.len() as u32, threads, |index, buffers| {
            let row = postponed[index as usize];
            self.insert(row, self.layers.len(), buffers);
            progress.advance(u64::from(row >= kept_rows))
        })
    }

    /// Links a row on its layers among the `count` lowest ones. The search starts at the first vertex of the highest of these.
    fn insert(&self, row: u32, count: usize, buffers: &mut BuildBuffers) {
        let top = self.choose_links(row, count, buffers);
        self.link(row, top, buffers);
    }

    /// Stores the links in `buffers.chosen` for the layers up to `top`, and adds the links back to the row.
    fn link(&self, row: u32, top: usize, buffers: &mut BuildBuffers) {
        let vertices =
            || self.layers[..=top].iter().zip(0..).filter_map(|(l, i)| Some((l, i, l.vertex(row)?)));
        for (layer, number, vertex) in vertices() {
            let _guard = layer.locks[vertex as usize].lock();
            layer.set_links(vertex, buffers.chosen[number].iter().map(|(link, _)| *link));
        }
        for (layer, number, vertex) in vertices() {
            let chosen = std::mem::take(&mut buffers.chosen[number]);
            for (link, distance) in &chosen {
                self.add_back_link(layer, *link, (vertex, *distance), buffers);
            }
            buffers.chosen[number] = chosen;
        }
    }

    /// Searches the `count` lowest layers from the top down and selects the links of a row on each of its layers, into
    /// `buffers.chosen`. Returns the highest of these layers.
    fn choose_links(&self, row: u32, count: usize, buffers: &mut BuildBuffers) -> usize {
        let mut probe = self.metric.from(row);
        let top = (1..count).take_while(|i| self.layers[*i].vertex(row).is_some()).count();
        buffers.chosen.resize_with(self.layers.len(), Vec::new);
        let mut start = 0;
        for (number, layer) in self.layers.iter().enumerate().take(count).rev() {
            let nearest = if number > top {
                let distance = probe.one(layer.row(start));
                descend(layer, &mut probe, (start, distance), &mut buffers.scratch.fresh).0
            } else {
                buffers.scratch.search_layer(layer, &mut probe, &[start], self.params.beam_width(), &[]);
                buffers.candidates.clear();
                let own_vertex = layer.vertex(row);
                buffers
                    .candidates
                    .extend(buffers.scratch.beam.found().filter(|(vertex, _)| Some(*vertex) != own_vertex));
                let nearest = buffers.candidates.first().map_or(start, |(vertex, _)| *vertex);
                select(layer, self.metric, &buffers.candidates, layer.stride, &mut buffers.chosen[number]);
                nearest
            };
            start = layer.below.get(nearest as usize).copied().unwrap_or(nearest);
        }
        top
    }

    /// Adds a link from `vertex` to `new`. If the block is full, it selects the links again from the old ones and `new`.
    fn add_back_link(&self, layer: &LayerBuilder, vertex: u32, new: (u32, u32), buffers: &mut BuildBuffers) {
        let _guard = layer.locks[vertex as usize].lock();
        if layer.add_link(vertex, new.0) {
            return;
        }
        buffers.scratch.fresh.clear();
        buffers.scratch.fresh.extend(layer.links(vertex));
        buffers.candidates.clear();
        buffers.candidates.push(new);
        self.select_again(layer, vertex, buffers);
    }

    /// Selects the links of a vertex from `buffers.candidates` and the vertices in `buffers.scratch.fresh`. The caller must hold its
    /// lock.
    fn select_again(&self, layer: &LayerBuilder, vertex: u32, buffers: &mut BuildBuffers) {
        let mut probe = self.metric.from(layer.row(vertex));
        probe.for_each(layer, &buffers.scratch.fresh, |link, distance| {
            buffers.candidates.push((link, distance))
        });
        buffers.candidates.sort_unstable_by_key(|(link, distance)| (*distance, *link));
        select(layer, self.metric, &buffers.candidates, layer.stride, &mut buffers.pruned);
        layer.set_links(vertex, buffers.pruned.iter().map(|(link, _)| *link));
    }
}

/// Algorithm 4 of the paper. It keeps at most `count` of the `candidates`, which are sorted by distance. Each kept one is
/// nearer to the query than to any previously kept one, so that links lead in different directions.
fn select<M: RowMetric>(
    layer: &LayerBuilder,
    metric: &M,
    candidates: &[(u32, u32)],
    count: usize,
    kept: &mut Vec<(u32, u32)>,
) {
    kept.clear();
    for (vertex, distance) in candidates {
        if kept.len() == count {
            return;
        }
        let mut probe = metric.from(layer.row(*vertex));
        let (fours, rest) = kept.as_chunks::<4>();
        let is_shadowed = fours.iter().any(|four| {
            let rows = four.map(|(kept, _)| layer.row(kept));
            probe.four(rows).into_iter().any(|between| between < *distance)
        }) || rest.iter().any(|(kept, _)| probe.one(layer.row(*kept)) < *distance);
        if !is_shadowed {
            kept.push((*vertex, *distance));
        }
    }
}
