//! Searches cluster indexes: scans the nearest lists, and re-ranks the rows that may be among the nearest.
//!
//! The lists form an inverted file (Jégou, Douze and Schmid, "Product quantization for nearest neighbor
//! search", 2011). That method reads a fixed number of lists; the rule for the end below is Flotilla's own.
//!
//! **Several indexes** are searched like one. They read their lists in common rounds, and their rows compete
//! in one [`Shortlist`]. So the number of vectors that are read does not depend on the number of indexes.
//!
//! **The end** follows from the query. The *position* of a row is the number of accepted rows that the search
//! has read up to it. A search ends at a multiple of the root mean square of the positions of its best rows.
//! The effort sets that multiple. If the share of missing neighbours falls like `1 / position`, the multiple
//! `m` leaves `1 / m²` of them. If good rows keep arriving, the search reads all lists. The same rule covers
//! each limit, each filter, and queries that are unlike the rows.
//!
//! **Copies** of rows in [second lists](super::copies) let good rows arrive earlier, and lower the multiple.
//!
//! **Remote lists.** If a round must wait for another machine, it grows to the size of a whole search, and
//! the first round of the re-ranking grows too. More reads in parallel take less time than more rounds.

use flotilla_meter as meter;

use super::Clusters;
use super::list_scan::{ListCandidates, ListScan, Prefetch};
use super::routing::{ListRouter, RoutedList};
use crate::distance::code_kernels::SLOTS;
use crate::{Distance, Effort, IndexSearch, Neighbor, RowFilter, Stats, VectorIndex as _, VectorQuery};

/// The effort of a search that ends at the mean position of its best rows.
const EFFORT_UNIT: f64 = 16.0;
/// For queries that are unlike the rows, the share of missing neighbours falls a little more slowly.
const RECALL_MARGIN: f64 = 1.1;
/// The nearest lists reject most of their rows if the query is far from the accepted ones. Those are then at
/// the edges of their lists, where centroids predict less, so the search continues up to this much longer.
const FAR_FILTER_MARGIN_MAX: f64 = 1.5;
/// A query with this [remoteness](RoutedList::remoteness) is *foreign*: of another kind than the rows, such
/// as a text among images. Centroids predict less for it, so its search continues longer, and copies do not
/// help it. Up to this value, the change is gradual.
const FOREIGN_REMOTENESS: f32 = 2.5;
const FOREIGN_MARGIN: f64 = 1.15;
/// If all rows have copies, a search reaches the same recall with an end that is this much earlier.
const COPY_SAVING: f64 = 0.2;
/// Usually at least this share of the slots of a list contains a row.
const USED_SLOTS: f64 = 0.7;
/// From this effort on, a search reads all lists, unless their number is higher than the effort.
const EXHAUSTIVE_EFFORT: usize = 2_048;
/// With more lists than this, one unit of effort usually reads more than one list.
const LISTS_PER_EFFORT_BASE: f64 = 8_192.0;
/// Number of lists in the first round. Small rounds let the links of the lists guide the search.
const FIRST_LISTS: f64 = 12.0;
/// Limits of the size of a further round, relative to all earlier ones.
const GROWTH_MIN: f64 = 0.2;
const GROWTH_MAX: f64 = 2.0;
/// A round with remote lists reads at least this multiple of the rows of a typical search.
const REMOTE_ROUND_FACTOR: f64 = 1.5;
/// Effort of the search that finds the first bound of a scan of all lists.
const BOUND_EFFORT: usize = 16;
/// Number of lists that a scan of all lists requests from the disk at a time.
const LISTS_AHEAD: usize = 256;

/// One of the indexes of [`Clusters::search_together`].
#[derive(Clone, Copy, Debug)]
pub struct ClusterPart<'a> {
    /// The index over the rows of `query`.
    pub index: &'a Clusters,
    /// All parts have the same vector, distance function and maximum distance.
    pub query: VectorQuery<'a>,
    /// The search abandons this index instead of reading more sketches, because the caller has a cheaper way.
    pub sketches_max: usize,
}

/// The result of a search for one [`ClusterPart`].
#[derive(Clone, Debug, Default)]
pub struct PartResult {
    /// Its rows among the nearest of all parts, nearest first.
    pub found: Vec<Neighbor>,
    /// The work in this part.
    pub stats: Stats,
    /// Whether `found` is incomplete because of [`ClusterPart::sketches_max`].
    pub is_abandoned: bool,
}

/// The progress in the lists of one index.
struct ListCursor<'a> {
    router: ListRouter<'a>,
    /// Number of slots that it may still read. Negative after a list that was longer.
    credit: f64,
    /// Its usual share of a round.
    weight: f64,
    is_abandoned: bool,
}

/// A search of the nearest lists in progress. The first three fields have one element per part.
struct JointSearch<'a> {
    parts: &'a [ClusterPart<'a>],
    scans: Vec<ListScan<'a>>,
    cursors: Vec<ListCursor<'a>>,
    candidates: ListCandidates,
    /// The part and the position of each list that was read.
    history: Vec<(usize, usize)>,
    accepted: usize,
    /// The minimum number of slots of a round with remote lists.
    remote_slots: f64,
    /// 0 for a query that is like the rows, up to 1 for a foreign one; `None` before the first lists.
    foreignness: Option<f64>,
}

impl Clusters {
    /// Returns the effort at which searches usually reach a recall, 0 to 1, whatever their query is.
    pub fn effort_for_recall(recall: f32) -> usize {
        // Solves `1 - recall = 1 / m²` for the multiple `m`.
        (RECALL_MARGIN * EFFORT_UNIT / f64::from(1.0 - recall).sqrt()).ceil() as usize
    }

    /// Returns the number of rows that a typical search of this index alone reads, for 10 hits.
    pub fn rows_for_effort(&self, width: usize) -> usize {
        let growth = (f64::from(self.header.lists) / LISTS_PER_EFFORT_BASE).max(1.0).sqrt();
        // Copies lengthen the lists, but a search then reads fewer.
        let own_slots = self.slots_per_list() as f64 / (1.0 + self.header.copy_share());
        (width as f64 * own_slots * growth).ceil() as usize
    }

    /// Whether a search with this effort reads all lists in the order of the file.
    pub fn is_exhaustive(&self, width: usize) -> bool {
        width >= EXHAUSTIVE_EFFORT.max(self.header.lists as usize)
    }

    pub(super) fn slots_per_list(&self) -> usize {
        (self.header.blocks as usize * SLOTS).div_ceil(self.header.lists.max(1) as usize).max(1)
    }

    /// Finds the `k` nearest accepted rows of all parts, which have fewer than 2³² rows together. Equal rows
    /// can add further ones. The caller must [verify the reads](crate::VectorIndex::verify_reads) of each
    /// index.
    pub fn search_together(parts: &[ClusterPart<'_>], k: usize, effort: Effort) -> Vec<PartResult> {
        let mut results = search_nearest_lists(parts, k, effort);
        for (result, part) in results.iter_mut().zip(parts) {
            // The lists contain only the first row of each group of equal rows.
            let firsts = std::mem::take(&mut result.found);
            result.found = part.index.duplicates().expand(firsts, k, |row| part.query.accepts(row));
        }
        results
    }

    /// Returns the first rows of the `k` nearest groups of equal rows.
    pub(super) fn search_lists(&self, search: &IndexSearch<'_>, stats: &mut Stats) -> Vec<Neighbor> {
        if self.is_exhaustive(search.effort.width) && search.k > 0 {
            return self.scan_all(&[*search], stats).pop().unwrap_or_default();
        }
        let part = ClusterPart { index: self, query: search.query, sketches_max: usize::MAX };
        let result = search_nearest_lists(&[part], search.k, search.effort).pop().unwrap_or_default();
        *stats += result.stats;
        result.found
    }

    /// Scans all lists for several searches, and reads each list once. Returns the first rows of the nearest
    /// groups of equal rows.
    pub(crate) fn scan_all(&self, searches: &[IndexSearch<'_>], stats: &mut Stats) -> Vec<Vec<Neighbor>> {
        let mut scans = Vec::with_capacity(searches.len());
        for search in searches {
            let query = VectorQuery { distance_max: self.first_bound(search, stats), ..search.query };
            let candidates = ListCandidates::new(self, &IndexSearch { query, ..*search });
            scans.push((ListScan::new(self, query, 0), candidates));
        }
        let body = self.body();
        let kernel = Distance::Euclidean.kernel();
        for number in 0..self.header.lists {
            if (number as usize).is_multiple_of(LISTS_AHEAD) {
                body.request_lists(number..self.header.lists.min(number + LISTS_AHEAD as u32));
            }
            // All searches scan a list while it is in the processor's cache.
            let mut routed = RoutedList { number, list: body.list(number), squared_distance: 0.0 };
            for (scan, candidates) in &mut scans {
                meter::read(size_of_val(body.centroid(number)));
                routed.squared_distance = kernel.one(&scan.point.values, body.centroid(number));
                scan.scan_list(&routed, candidates, Prefetch::None);
            }
        }
        stats.distances += u64::from(self.header.lists) * scans.len() as u64;
        let results = scans.into_iter().flat_map(|(mut scan, candidates)| {
            let found = candidates.rerank(std::slice::from_mut(&mut scan));
            *stats += scan.stats;
            found
        });
        results.collect()
    }

    /// Returns a bound for a scan of all lists from a short search. Without one, the scan would collect many
    /// rows at first.
    fn first_bound(&self, search: &IndexSearch<'_>, stats: &mut Stats) -> f32 {
        let VectorQuery { distance_max, filter, .. } = search.query;
        let is_useful = self.has_error_bounds() && search.effort.rerank_count.is_none() && search.k > 0;
        // With a selective filter, the short search would read all lists too.
        if !is_useful || matches!(filter, RowFilter::Bits(_)) {
            return distance_max;
        }
        // Twice the rows, so that the estimates of the nearest ones are clearly within the bound.
        let short = IndexSearch { k: search.k.saturating_mul(2), effort: BOUND_EFFORT.into(), ..*search };
        let found = self.search_lists(&short, stats);
        // These are true distances of accepted rows, so the bound holds even if the search missed some.
        found.get(short.k - 1).map_or(distance_max, |neighbor| neighbor.distance.min(distance_max))
    }
}

fn search_nearest_lists(parts: &[ClusterPart<'_>], k: usize, effort: Effort) -> Vec<PartResult> {
    let Some(largest) = parts.iter().max_by_key(|part| part.index.len()).filter(|_| k > 0) else {
        return vec![PartResult::default(); parts.len()];
    };
    let candidates = ListCandidates::new(largest.index, &IndexSearch { query: largest.query, k, effort });
    let mut search = JointSearch::new(parts, candidates.with_best_rows());
    // The rows to read grow with the root of the size, and the parts count as one index.
    let typical_slots = largest.index.rows_for_effort(effort.width) as f64 * (parts.len() as f64).sqrt();
    search.remote_slots = REMOTE_ROUND_FACTOR * typical_slots;
    let mut slots = FIRST_LISTS * largest.index.slots_per_list() as f64 * (parts.len() as f64).sqrt();
    let acceptance_rate = match largest.query.filter {
        RowFilter::Bits(bits) => bits.count() as f64 / bits.len().max(1) as f64,
        _ => 0.0,
    };
    while search.read_round(slots) {
        let read: u64 = search.scans.iter().map(|scan| scan.stats.visited).sum();
        // Fewer accepted rows than the filter has on average indicate that the query is far from them.
        let expected = USED_SLOTS * acceptance_rate * read as f64;
        let filter_margin = (expected / search.accepted.max(1) as f64).clamp(1.0, FAR_FILTER_MARGIN_MAX);
        let margin = filter_margin * search.query_margin();
        // A good row in a late list moves the end further. Without enough rows, the end is infinite.
        let end = margin * search.mean_position() * effort.width as f64 / EFFORT_UNIT;
        if search.accepted as f64 >= end {
            break;
        }
        // The next round aims at the end. The minimum keeps the number of rounds logarithmic. The maximum
        // limits the waste if the end was overestimated. `max` also replaces NaN.
        let growth = (end / search.accepted as f64 - 1.0).max(GROWTH_MIN);
        slots = growth.min(GROWTH_MAX) * read.max(SLOTS as u64) as f64;
    }
    search.finish()
}

impl<'a> JointSearch<'a> {
    fn new(parts: &'a [ClusterPart<'a>], candidates: ListCandidates) -> JointSearch<'a> {
        let mut scans = Vec::with_capacity(parts.len());
        let mut cursors = Vec::with_capacity(parts.len());
        let mut rows = 0;
        // For the same recall, the number of rows to read grows with about the root of the size.
        let weights = parts.iter().map(|part| (part.index.len().max(1) as f64).sqrt());
        let total: f64 = weights.clone().sum();
        for (part, weight) in parts.iter().zip(weights) {
            part.index.begin_search();
            // The rows of all parts get consecutive numbers, so that one shortlist can contain them.
            let scan = ListScan::new(part.index, part.query, rows as u32);
            rows += part.query.rows.len() as u64;
            let router = ListRouter::new(part.index, &scan.tables);
            cursors.push(ListCursor { router, credit: 0.0, weight: weight / total, is_abandoned: false });
            scans.push(scan);
        }
        assert!(rows <= u64::from(u32::MAX), "the rows of all parts have numbers of 32 bits");
        JointSearch {
            parts,
            scans,
            cursors,
            candidates,
            history: Vec::new(),
            accepted: 0,
            remote_slots: 0.0,
            foreignness: None,
        }
    }

    /// Reads lists with about this number of slots. Returns false if no list is left.
    fn read_round(&mut self, slots: f64) -> bool {
        debug_assert!(slots > 0.0 && slots.is_finite(), "each round adds credit, so the search ends");
        // All lists of the round are requested before the first is scanned, so their reads overlap.
        let (mut lists, is_local) = self.next_lists(slots);
        if !is_local {
            self.candidates.expect_remote_rows();
            lists.extend(self.next_lists(self.remote_slots.max(2.0 * slots) - slots).0);
        }
        if self.foreignness.is_none() && !lists.is_empty() {
            self.adapt_to_query(&lists);
        }
        // The next list is screened before the scan of this one, so that its blocks have time to arrive.
        let mut prefetch = self.screen(&lists);
        for (position, (part, routed)) in lists.iter().enumerate() {
            let own = std::mem::replace(&mut prefetch, self.screen(&lists[position + 1..]));
            // The best rows store this index into `history`, which provides their part and their position.
            self.candidates.list = self.history.len() as u32;
            self.accepted += self.scans[*part].scan_list(routed, &mut self.candidates, own);
            self.history.push((*part, self.accepted));
        }
        debug_assert!(
            self.candidates.best.iter().all(|row| (row.row as usize) < self.history.len()),
            "each of the best rows refers to a list that was read"
        );
        self.cursors.iter().any(ListCursor::has_lists)
    }

    /// Decides from the first lists whether the search reads copies.
    fn adapt_to_query(&mut self, lists: &[(usize, RoutedList)]) {
        let remoteness =
            lists.iter().map(|(_, routed)| routed.remoteness()).fold(FOREIGN_REMOTENESS, f32::min);
        self.foreignness = Some(f64::from((remoteness - 1.0) / (FOREIGN_REMOTENESS - 1.0)).max(0.0));
        if remoteness < FOREIGN_REMOTENESS && self.parts.iter().any(|part| part.index.header.copies > 0) {
            self.candidates.use_copies();
        }
    }

    /// Returns the factor of the end for this kind of query.
    fn query_margin(&self) -> f64 {
        // Only the parts with the best rows count. They can be small and new, and have no copies.
        let best = &self.candidates.best;
        let parts = best.iter().map(|row| self.parts[self.history[row.row as usize].0]);
        let share = parts.map(|part| part.index.header.copy_share()).sum::<f64>() / best.len().max(1) as f64;
        let foreignness = self.foreignness.unwrap_or(0.0);
        (1.0 - foreignness) * (1.0 - COPY_SAVING * share) + foreignness * FOREIGN_MARGIN
    }

    /// Screens the first of these lists.
    fn screen(&self, lists: &[(usize, RoutedList)]) -> Prefetch<'a> {
        let Some((first @ (part, routed), rest)) = lists.split_first() else { return Prefetch::None };
        let (next_part, next) = rest.first().unwrap_or(first);
        let next = (self.scans[*next_part].body, next.list.blocks.start);
        self.scans[*part].screen(routed, &self.candidates, next)
    }

    /// Requests the lists of a round. Returns them with their parts, which alternate evenly, and whether all
    /// are on this machine.
    fn next_lists(&mut self, slots: f64) -> (Vec<(usize, RoutedList)>, bool) {
        let mut lists = Vec::new();
        let mut is_local = true;
        for (part, share) in self.shares().into_iter().enumerate() {
            let scan = &self.scans[part];
            let cursor = &mut self.cursors[part];
            // Lists are read whole, so a part can exceed its share. It then reads less in the next rounds, as
            // in deficit round robin (Shreedhar and Varghese, 1995).
            cursor.credit += slots * share;
            if !cursor.has_lists() || cursor.credit <= 0.0 {
                continue;
            }
            // The limit is checked before the reads, which would be wasted on an abandoned part.
            let planned = scan.stats.visited as usize + cursor.credit as usize;
            // If the rows are within the limit, all lists with their copies cost less than a late change.
            if planned.min(self.parts[part].index.len()) > self.parts[part].sketches_max {
                cursor.is_abandoned = true;
                continue;
            }
            let nearest = cursor.router.next_lists(&scan.point.values, cursor.credit.ceil() as usize);
            debug_assert!(!nearest.is_empty(), "a part with lists and credit advances");
            let count = nearest.len() as f32;
            for (position, routed) in nearest.into_iter().enumerate() {
                is_local &= scan.body.request_blocks(&routed.list);
                cursor.credit -= (scan.body.block_count(&routed.list) * SLOTS) as f64;
                lists.push(((position as f32 + 0.5) / count, part, routed));
            }
        }
        // The key is the relative position within the part. If one part followed the other, the nearest rows
        // of the last part would have late positions, and prolong the search.
        lists.sort_by(|a, b| a.0.total_cmp(&b.0));
        (lists.into_iter().map(|(_, part, routed)| (part, routed)).collect(), is_local)
    }

    /// Returns the share of each part in the next round. It is larger than usual if the part contains most
    /// of the best rows, for example because similar records were written together.
    fn shares(&self) -> Vec<f64> {
        let mut shares = vec![0.0_f64; self.parts.len()];
        let best = &self.candidates.best;
        best.iter().for_each(|row| shares[self.history[row.row as usize].0] += 1.0 / best.len() as f64);
        // The square ignores small shares, which occur by chance. The weight lets each part advance, because
        // its best rows may be in lists that were not read yet.
        for (share, cursor) in shares.iter_mut().zip(&self.cursors) {
            *share = if cursor.has_lists() { cursor.weight.max(*share * *share) } else { 0.0 };
        }
        let total = shares.iter().sum::<f64>().max(f64::MIN_POSITIVE);
        shares.into_iter().map(|share| share / total).collect()
    }

    /// Returns the root mean square of the positions of the best rows, or infinity if there are too few.
    fn mean_position(&self) -> f64 {
        let best = &self.candidates.best;
        if !best.is_full() {
            return f64::INFINITY;
        }
        meter::charge(5 * best.len());
        // Squares emphasize late rows, which indicate that further neighbours are missing.
        let squares = best.iter().map(|row| (self.history[row.row as usize].1 as f64).powi(2));
        (squares.sum::<f64>() / best.len() as f64).sqrt()
    }

    fn finish(mut self) -> Vec<PartResult> {
        let found = self.candidates.rerank(&mut self.scans);
        debug_assert_eq!(found.len(), self.parts.len(), "each part has a result");
        let results = found.into_iter().zip(self.scans).zip(self.cursors).map(|((found, scan), cursor)| {
            let stats = Stats { distances: scan.stats.distances + cursor.router.distances, ..scan.stats };
            PartResult { found, stats, is_abandoned: cursor.is_abandoned }
        });
        results.collect()
    }
}

impl ListCursor<'_> {
    fn has_lists(&self) -> bool {
        !self.is_abandoned && self.router.remaining > 0
    }
}
