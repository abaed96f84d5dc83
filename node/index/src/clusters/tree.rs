//! Trains the centroids of the lists, and assigns rows to them, with hierarchical k-means of two levels.
//!
//! The first level has up to [`CELLS_MAX`] cells, and each cell has centroids of lists in proportion to its
//! points. A point is compared with all cells, and then with the lists of its [`CELLS_PER_POINT`] nearest
//! cells. So the cost per row hardly grows with the number of lists. The first level is wide, because a few
//! centroids cannot separate many clusters. The tree exists only during the build.

use std::collections::HashSet;
use std::ops::Range;

use super::centroids::{Centroids, Lowest};
use super::kmeans::KMeans;
use super::points::{BytePoints, Means};
use super::space::Space;
use crate::hnsw::HnswBuildParams;
use crate::rotation::next;
use crate::{BuildInput, Cancelled, Device, Rows};

pub(super) const SEED: u64 = HnswBuildParams::SEED;
const CELLS_MAX: usize = 1_024;
const CELLS_PER_POINT: usize = 4;
/// Points from which the centroid of a cell and of a list is trained.
const SAMPLE_PER_CELL: usize = 40;
const SAMPLE_PER_LIST: usize = 32;
const CELL_ITERATIONS: usize = 3;
const LIST_ITERATIONS: usize = 3;
/// Number of consecutive rows that the sample takes together, so that it needs fewer reads from the disk.
const RUN_ROWS: usize = 8;
/// Number of runs in one task of a thread.
const TASK_RUNS: usize = 128;
/// Number of points in one task of a thread.
const TASK_POINTS: usize = 4_096;

/// The list of a point, and its further choices. The list is repeated if there are too few.
pub(super) type NearestLists = [u32; CHOICES];
const CHOICES: usize = 6;

/// The centroids of the cells and of their lists.
pub(super) struct CentroidTree {
    cells: Centroids,
    /// For each cell: the position of its first list in `order`, and the centroids of its lists.
    lists: Vec<(u32, Centroids)>,
    /// The lists, cell by cell.
    order: Vec<u32>,
    /// The centroids of all lists.
    pub means: Means,
}

impl CentroidTree {
    /// Trains about `list_count` lists on a sample of these ascending rows.
    pub fn train(
        input: BuildInput<'_>,
        space: &Space,
        rows: &[u32],
        list_count: usize,
    ) -> Result<Self, Cancelled> {
        let points = sample(input, space, rows, list_count * SAMPLE_PER_LIST)?;
        let width = points.width();
        let all: Vec<u32> = (0..points.len() as u32).collect();
        let cell_count = list_count.clamp(1, CELLS_MAX);
        let step = (all.len() / (cell_count * SAMPLE_PER_CELL)).max(1);
        let some: Vec<u32> = all.iter().copied().step_by(step).collect();
        let kmeans = KMeans { count: cell_count, iterations: CELL_ITERATIONS, seed: SEED };
        let cell_means = kmeans.run(&points, &some, input)?;
        let cells = Centroids::new(&cell_means, 0..cell_means.len());
        let members = members_of(&cells, &points, input)?;
        let groups = input.map(&members, |members| {
            let count = (members.len() * list_count + all.len() / 2) / all.len().max(1);
            let kmeans = KMeans { count, iterations: LIST_ITERATIONS, seed: SEED };
            kmeans.run(&points, members, BuildInput { threads: 1, ..input })
        })?;
        let mut means = Means::zeros(0, width);
        let mut cell_lists = Vec::with_capacity(groups.len());
        for (cell, group) in groups.into_iter().enumerate() {
            let start = means.len();
            if members[cell].is_empty() {
                means.extend(&cell_means, cell..cell + 1);
            } else {
                means.extend(&group, 0..group.len());
            }
            cell_lists.push((start as u32..means.len() as u32).collect());
        }
        let mut tree = CentroidTree::new(cells, &cell_lists, means);
        // One more iteration lets points move to the lists of neighbouring cells.
        let tasks: Vec<&[u32]> = all.chunks(TASK_POINTS).collect();
        let lists = input.map(&tasks, |part| {
            Ok(tree.assign(input.progress.device(), &points, part[0]..part[0] + part.len() as u32))
        })?;
        let lists: Vec<u32> = lists.iter().flatten().map(|lists| lists[0]).collect();
        tree.means.update(&points, &all, &lists);
        Ok(CentroidTree::new(tree.cells, &cell_lists, tree.means))
    }

    /// Trains the cells for existing lists.
    pub fn over(means: Means, input: BuildInput<'_>) -> Result<CentroidTree, Cancelled> {
        let points = means.stretched(0..means.len());
        let all: Vec<u32> = (0..means.len() as u32).collect();
        let cell_means =
            KMeans { count: CELLS_MAX, iterations: LIST_ITERATIONS, seed: SEED }.run(&points, &all, input)?;
        let members = members_of(&Centroids::new(&cell_means, 0..cell_means.len()), &points, input)?;
        let (used, cell_lists): (Vec<_>, Vec<_>) =
            members.into_iter().enumerate().filter(|(_, lists)| !lists.is_empty()).unzip();
        Ok(CentroidTree::new(Centroids::new(&cell_means, used.into_iter()), &cell_lists, means))
    }

    fn new(cells: Centroids, cell_lists: &[Vec<u32>], means: Means) -> CentroidTree {
        let mut order = Vec::with_capacity(means.len());
        let mut lists = Vec::with_capacity(cell_lists.len());
        for numbers in cell_lists {
            lists.push((
                order.len() as u32,
                Centroids::new(&means, numbers.iter().map(|list| *list as usize)),
            ));
            order.extend(numbers);
        }
        CentroidTree { cells, lists, order, means }
    }

    /// Returns the nearest lists of each of these points.
    pub fn assign(&self, device: &dyn Device, points: &BytePoints, range: Range<u32>) -> Vec<NearestLists> {
        let all: Vec<u32> = range.clone().collect();
        let mut members = vec![Vec::new(); self.lists.len()];
        let mut nearest = Lowest::new(CELLS_PER_POINT);
        self.cells.score(device, points, &all, CELLS_PER_POINT, |point, scores| {
            nearest.clear();
            nearest.add(0, scores);
            nearest.positions().for_each(|cell| members[cell as usize].push(point));
        });
        let mut best = vec![Lowest::new(CHOICES); all.len()];
        for ((first, centroids), members) in self.lists.iter().zip(&members) {
            centroids.score(device, points, members, CHOICES, |point, scores| {
                best[(point - range.start) as usize].add(*first, scores)
            });
        }
        let lists = best.iter().map(|best| {
            let mut lists = best.positions().map(|position| self.order[position as usize]).peekable();
            let first = lists.peek().copied().unwrap_or(0);
            std::array::from_fn(|_| lists.next().unwrap_or(first))
        });
        lists.collect()
    }
}

/// Returns the points of each cell.
fn members_of(
    cells: &Centroids,
    points: &BytePoints,
    input: BuildInput<'_>,
) -> Result<Vec<Vec<u32>>, Cancelled> {
    let all: Vec<u32> = (0..points.len() as u32).collect();
    let mut members = vec![Vec::new(); cells.len()];
    for (point, cell) in all.iter().zip(cells.nearest(points, &all, input)?) {
        members[cell as usize].push(*point);
    }
    Ok(members)
}

/// Starts to load these ascending rows from the disk.
pub(super) fn request_rows(rows: Rows<'_>, numbers: &[u32]) {
    for run in numbers.chunk_by(|a, b| a + 1 == *b) {
        rows.will_read(run[0] as usize..run[0] as usize + run.len());
    }
}

/// Returns the points of about `count` rows from all parts of `numbers`. Equal rows occur once, so that
/// copies attract no centroids.
fn sample(
    input: BuildInput<'_>,
    space: &Space,
    numbers: &[u32],
    count: usize,
) -> Result<BytePoints, Cancelled> {
    let BuildInput { rows, threads, .. } = input;
    let mut seed = SEED;
    let run_count = count.min(numbers.len()).div_ceil(RUN_ROWS);
    let runs: Vec<&[u32]> = (0..run_count)
        .map(|run| {
            let stratum = run * numbers.len() / run_count..(run + 1) * numbers.len() / run_count;
            let start =
                stratum.start + next(&mut seed) as usize % (stratum.len().saturating_sub(RUN_ROWS) + 1);
            &numbers[start..stratum.end.min(start + RUN_ROWS)]
        })
        .collect();
    let mut points = BytePoints::with_capacity(run_count * RUN_ROWS, space.width());
    let mut hashes = HashSet::new();
    for wave in runs.chunks(TASK_RUNS * threads.max(1)) {
        let wave = wave.concat();
        request_rows(rows, &wave);
        let tasks: Vec<&[u32]> = wave.chunks(TASK_RUNS * RUN_ROWS).collect();
        let parts = input.map(&tasks, |task| {
            let mut part = BytePoints::with_capacity(task.len(), space.width());
            let mut point = vec![0.0; space.width()];
            let mut hashes = Vec::new();
            for row in task.iter().map(|row| rows.row(*row)) {
                space.map_row(row, &mut point);
                part.push(&point);
                hashes.push(crate::duplicates::hash(row));
            }
            Ok((part, hashes))
        })?;
        for (part, part_hashes) in parts {
            let new = (0..).zip(part_hashes).filter(|(_, hash)| hashes.insert(*hash));
            new.for_each(|(point, _)| points.push_from(&part, point));
        }
        rows.release(wave[0] as usize..wave[wave.len() - 1] as usize + 1);
    }
    Ok(points)
}
