//! Finds near rows for many rows at once, with matrix products.
//!
//! A random sample of the rows are **leaders**, and every row belongs to the **cell** of a near leader. A row
//! is compared with the cells of its nearest leaders. All rows that need the same cell are compared with it
//! together, which is one matrix product. If there are many leaders, they are divided into cells in the same
//! way, so the cost per row grows only logarithmically.
//!
//! PiPNN (arXiv 2602.21247) also builds graphs from products within random partitions. Its partitions
//! overlap, so it compares near pairs many times. Here, a row is in one cell and meets every other row at
//! most once.

use super::layer::NONE;
use super::metric::RowMetric;
use super::params::HnswBuildParams;
use crate::distance::vectorized::vectorized;
use crate::neighbor::{from_ordered, to_ordered};
use crate::rotation::next;
use crate::{BuildInput, Cancelled, Progress};

/// Average number of rows per leader.
const CELL_ROWS: usize = 96;
/// Maximum number of rows per cell. Some leaders are the nearest of very many rows, for example short vectors
/// among long ones.
const CELL_ROWS_MAX: usize = 4 * CELL_ROWS;
/// A row joins the cell of one of this many nearest leaders.
const CHOICES: usize = 4;

/// A member of the cells and its distance from a row, sorted by distance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Candidate(u64);

impl Candidate {
    /// `distance` is an integer with the order of the distances.
    #[inline]
    pub(super) fn new(member: u32, distance: u32) -> Candidate {
        Candidate(u64::from(distance) << 32 | u64::from(member))
    }

    #[inline]
    pub(super) fn member(self) -> u32 {
        self.0 as u32
    }

    #[inline]
    pub(super) fn distance(self) -> u32 {
        (self.0 >> 32) as u32
    }
}

/// A search for the nearest members of a row.
#[derive(Clone, Copy, Debug)]
pub(super) struct CellQuery {
    pub(super) row: u32,
    /// The cell that contains the row, or `NONE`.
    home: u32,
}

/// The candidates for the links of a row. Both lists are sorted by distance.
pub(super) struct Neighbourhood {
    /// The nearest members.
    pub(super) near: Vec<Candidate>,
    /// The nearest member of each cell that contains none of those.
    pub(super) far: Vec<Candidate>,
}

struct Cell<M: RowMetric> {
    members: Vec<u32>,
    block: M::Block,
}

/// Rows that are divided into cells. A **member** is the position of a row in the list of these rows.
pub(super) struct Cells<'a, M: RowMetric> {
    metric: &'a M,
    /// The cells of the leaders, then the cells of rows that found no place in those.
    cells: Vec<Cell<M>>,
    /// `None` if there are so few rows that each is compared with all.
    leaders: Option<Box<Cells<'a, M>>>,
    /// Number of members that a row is compared with.
    comparisons: usize,
}

/// The parameters that all levels of cells share.
pub(super) struct CellOptions<'a, M> {
    /// The metric that finds near leaders.
    pub(super) leader_metric: &'a M,
    pub(super) params: &'a HnswBuildParams,
    pub(super) input: BuildInput<'a>,
}

impl<'a, M: RowMetric> Cells<'a, M> {
    /// Divides the rows into cells.
    pub(super) fn new(metric: &'a M, rows: &[u32], options: &CellOptions<'a, M>) -> Result<Self, Cancelled> {
        let CellOptions { leader_metric, params, input } = *options;
        let comparisons = params.comparisons();
        let mut leaders = None;
        let members: Vec<Vec<u32>> = if rows.len() <= CELL_ROWS_MAX {
            let all: Vec<u32> = (0..rows.len() as u32).collect();
            all.chunks(CELL_ROWS).map(<[u32]>::to_vec).collect()
        } else {
            let mut state = params.seed;
            let sample: Vec<u32> =
                rows.chunks(CELL_ROWS).map(|rows| rows[next(&mut state) as usize % rows.len()]).collect();
            let leaders = leaders.insert(Box::new(Cells::new(leader_metric, &sample, options)?));
            let choices = input.map_chunks(rows, |rows| {
                let queries: Vec<CellQuery> =
                    rows.iter().map(|row| CellQuery { row: *row, home: NONE }).collect();
                let nearest = leaders.nearest(&queries, CHOICES, input.progress)?;
                Ok(nearest.iter().map(|nearest| first_choices(nearest)).collect())
            })?;
            assign(&choices, sample.len())
        };
        let leaders = leaders.filter(|_| rows.len() > comparisons);
        let cells = input.map_chunks(&members, |chunk| {
            let cells = chunk.iter().map(|members| Cell {
                block: metric.block(members.iter().map(|member| rows[*member as usize]).collect()),
                members: members.clone(),
            });
            Ok(cells.collect())
        })?;
        Ok(Cells { metric, cells, leaders, comparisons })
    }

    /// Returns all members with a query for each, cell by cell. Queries of one cell need mostly the same
    /// other cells.
    pub(super) fn members(&self, rows: &[u32]) -> Vec<(u32, CellQuery)> {
        let mut members = Vec::with_capacity(rows.len());
        for (home, cell) in (0..).zip(&self.cells) {
            let queries =
                cell.members.iter().map(|member| (*member, CellQuery { row: rows[*member as usize], home }));
            members.extend(queries);
        }
        members
    }

    /// Returns the `count` nearest members that are found for each query, and a further member of each other
    /// cell that the query was compared with. The result for a query does not depend on the other queries.
    pub(super) fn neighbourhoods(
        &self,
        queries: &[CellQuery],
        count: usize,
        progress: &Progress,
    ) -> Result<Vec<Neighbourhood>, Cancelled> {
        let mut nearest: Vec<NearestMembers> = queries.iter().map(|_| NearestMembers::new(count)).collect();
        let mut far = vec![Vec::new(); queries.len()];
        self.compare(queries, progress, |query, members, distances| {
            nearest[query].offer(members, distances);
            far[query].extend(nearest_member(members, distances));
        })?;
        let neighbourhoods = nearest.into_iter().zip(far).map(|(nearest, mut far)| {
            let near = nearest.into_sorted();
            far.retain(|candidate| Some(candidate) > near.last());
            far.sort_unstable();
            Neighbourhood { near, far }
        });
        Ok(neighbourhoods.collect())
    }

    /// Returns the `count` nearest members that are found for each query, nearest first.
    fn nearest(
        &self,
        queries: &[CellQuery],
        count: usize,
        progress: &Progress,
    ) -> Result<Vec<Vec<Candidate>>, Cancelled> {
        let mut nearest: Vec<NearestMembers> = queries.iter().map(|_| NearestMembers::new(count)).collect();
        self.compare(queries, progress, |query, members, distances| {
            nearest[query].offer(members, distances)
        })?;
        Ok(nearest.into_iter().map(NearestMembers::into_sorted).collect())
    }

    /// Calls `found` for each query and each of its cells, with the position of the query, the members and
    /// their distances.
    fn compare(
        &self,
        queries: &[CellQuery],
        progress: &Progress,
        mut found: impl FnMut(usize, &[u32], &[f32]),
    ) -> Result<(), Cancelled> {
        let mut left = Vec::new();
        for (cell, visitors) in self.cells.iter().zip(self.visitors(queries, progress)?) {
            if visitors.is_empty() || cell.members.is_empty() {
                continue;
            }
            progress.advance(0)?;
            left.clear();
            left.extend(visitors.iter().map(|visitor| queries[*visitor as usize].row));
            self.metric.compare(&left, &cell.block, |position, distances| {
                found(visitors[position] as usize, &cell.members, distances);
            });
        }
        Ok(())
    }

    /// Returns for each cell the positions of the queries that are compared with it.
    fn visitors(&self, queries: &[CellQuery], progress: &Progress) -> Result<Vec<Vec<u32>>, Cancelled> {
        let Some(leaders) = &self.leaders else {
            return Ok(vec![(0..queries.len() as u32).collect(); self.cells.len()]);
        };
        let guests: Vec<CellQuery> = queries.iter().map(|query| CellQuery { home: NONE, ..*query }).collect();
        let nearest_leaders =
            leaders.nearest(&guests, CHOICES.max(self.comparisons / CELL_ROWS), progress)?;
        let mut visitors = vec![Vec::new(); self.cells.len()];
        for ((position, query), leaders) in (0..).zip(queries).zip(nearest_leaders) {
            let others = leaders.iter().map(|leader| leader.member()).filter(|cell| *cell != query.home);
            let mut compared = 0;
            for cell in [query.home].into_iter().filter(|home| *home != NONE).chain(others) {
                let len = self.cells[cell as usize].members.len();
                if compared < self.comparisons && len > 0 {
                    visitors[cell as usize].push(position);
                    compared += len;
                }
            }
        }
        Ok(visitors)
    }
}

/// Returns the member with the lowest distance.
#[inline]
fn nearest_member(members: &[u32], distances: &[f32]) -> Option<Candidate> {
    vectorized(
        #[inline(always)]
        || {
            let candidates = members.iter().zip(distances);
            candidates.map(|(member, distance)| Candidate::new(*member, to_ordered(*distance)).0).min()
        },
    )
    .map(Candidate)
}

/// Returns the nearest leaders of a row. If too few were found, for example for a row with NaN, the first
/// leader replaces them.
fn first_choices(nearest: &[Candidate]) -> [Candidate; CHOICES] {
    std::array::from_fn(|i| nearest.get(i).copied().unwrap_or(Candidate::new(0, u32::MAX)))
}

/// Returns the members of each cell. `choices` contains the nearest leaders of each member. Members that are
/// nearer to a leader choose first. If all its choices are full, a member shares an additional cell with
/// members of similar choices.
fn assign(choices: &[[Candidate; CHOICES]], leaders: usize) -> Vec<Vec<u32>> {
    let mut order: Vec<Candidate> =
        (0..).zip(choices).map(|(member, choices)| Candidate::new(member, choices[0].distance())).collect();
    order.sort_unstable();
    let mut cells = vec![Vec::new(); leaders];
    let mut rest = Vec::new();
    for member in order.into_iter().map(Candidate::member) {
        let choices = choices[member as usize].map(|leader| leader.member() as usize);
        match choices.into_iter().find(|cell| cells[*cell].len() < CELL_ROWS_MAX) {
            Some(cell) => cells[cell].push(member),
            None => rest.push(member),
        }
    }
    rest.sort_by_key(|member| choices[*member as usize].map(Candidate::member));
    cells.extend(rest.chunks(CELL_ROWS_MAX).map(<[u32]>::to_vec));
    cells
}

/// The nearest members of one query. It collects twice as many and then drops the further half, which is
/// cheaper than a heap.
struct NearestMembers {
    candidates: Vec<Candidate>,
    count: usize,
    /// Members with a greater distance are not among the nearest.
    bound: f32,
}

impl NearestMembers {
    fn new(count: usize) -> NearestMembers {
        NearestMembers { candidates: Vec::with_capacity(2 * count), count, bound: f32::INFINITY }
    }

    #[inline]
    fn offer(&mut self, members: &[u32], distances: &[f32]) {
        vectorized(
            #[inline(always)]
            || {
                let (groups, rest) = distances.as_chunks::<32>();
                for (members, distances) in members.chunks(32).zip(groups) {
                    self.offer_group(members, distances);
                }
                self.offer_group(&members[distances.len() - rest.len()..], rest);
            },
        );
    }

    /// Offers up to 32 members. Most are too far, so they are first checked without branches.
    #[inline(always)]
    fn offer_group(&mut self, members: &[u32], distances: &[f32]) {
        let mut mask = 0u32;
        for (i, distance) in distances.iter().enumerate() {
            let is_far = *distance > self.bound;
            mask |= u32::from(!is_far) << i;
        }
        while mask != 0 {
            let i = mask.trailing_zeros() as usize;
            mask &= mask - 1;
            self.candidates.push(Candidate::new(members[i], to_ordered(distances[i])));
            if self.candidates.len() == 2 * self.count {
                self.drop_further_half();
            }
        }
    }

    fn drop_further_half(&mut self) {
        self.bound = from_ordered(self.candidates.select_nth_unstable(self.count - 1).1.distance());
        self.candidates.truncate(self.count);
    }

    fn into_sorted(mut self) -> Vec<Candidate> {
        if self.candidates.len() > self.count {
            self.drop_further_half();
        }
        self.candidates.sort_unstable();
        self.candidates
    }
}
