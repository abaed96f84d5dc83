//! Trains the centroids of the lists, and assigns rows to them, with hierarchical k-means of two levels.
//!
//! The first level has up to [`CELLS_MAX`] cells, and each cell has centroids of lists in proportion to its
//! points. A point is compared with all cells, and then with the lists of its [`CELLS_PER_POINT`] nearest
//! cells. So the cost per row hardly grows with the number of lists. The first level is wide, because a few
//! centroids cannot separate many clusters. The tree exists only during the build.

use std::collections::HashSet;
use std::ops::Range;

use super::format::LINKS;
use super::kmeans::{BytePoints, Centroids, KMeans, Lowest, Means, lowest};
use super::space::Space;
use crate::rotation::next;
use crate::{BuildInput, Cancelled, Device};

const CELLS_MAX: usize = 1_024;
const LISTS_PER_CELL_MIN: usize = 4;
const CELLS_PER_POINT: usize = 4;
/// Points from which the centroid of a cell and of a list is trained.
const SAMPLE_PER_CELL: usize = 40;
const SAMPLE_PER_LIST: usize = 32;
const CELL_ITERATIONS: usize = 6;
const LIST_ITERATIONS: usize = 3;
/// Number of consecutive rows that the sample takes together, so that it needs fewer reads from the disk.
const RUN_ROWS: usize = 8;
/// Number of runs in one task of a thread.
const TASK_RUNS: usize = 128;
/// Number of points in one task of a thread.
const TASK_POINTS: usize = 4_096;

/// Number of centroids that are compared with each other at a time, to find the links.
const LINK_PART_LISTS: usize = 512;

/// The centroids of the cells and of their lists.
pub(super) struct CentroidTree {
    cells: Centroids,
    /// For each cell: the number of its first list, and the centroids of its lists.
    lists: Vec<(u32, Centroids)>,
    /// The centroids of all lists.
    pub means: Means,
}

impl CentroidTree {
    /// Trains about `list_count` lists on a sample of the rows.
    pub fn train(
        input: BuildInput<'_>,
        space: &Space,
        list_count: usize,
        seed: u64,
    ) -> Result<Self, Cancelled> {
        let points = sample(input, space, list_count * SAMPLE_PER_LIST, seed)?;
        let width = points.width();
        let all: Vec<u32> = (0..points.len() as u32).collect();
        let cell_count = (list_count / LISTS_PER_CELL_MIN).clamp(1, CELLS_MAX);
        let step = (all.len() / (cell_count * SAMPLE_PER_CELL)).max(1);
        let some: Vec<u32> = all.iter().copied().step_by(step).collect();
        let kmeans = KMeans { count: cell_count, iterations: CELL_ITERATIONS, seed };
        let cell_means = kmeans.run(&points, &some, input)?;
        let cells = Centroids::new(&cell_means, 0..cell_means.len());
        let mut members = vec![Vec::new(); cells.len()];
        for (point, cell) in all.iter().zip(cells.nearest(&points, &all, input)?) {
            members[cell as usize].push(*point);
        }
        let groups = input.map(&members, |members| {
            let count = (members.len() * list_count + all.len() / 2) / all.len().max(1);
            let kmeans = KMeans { count, iterations: LIST_ITERATIONS, seed };
            kmeans.run(&points, members, BuildInput { threads: 1, ..input })
        })?;
        let mut means = Means::zeros(0, width);
        let mut ranges = Vec::with_capacity(groups.len());
        for (cell, group) in groups.into_iter().enumerate() {
            let start = means.len();
            if members[cell].is_empty() {
                means.extend(&cell_means, cell..cell + 1);
            } else {
                means.extend(&group, 0..group.len());
            }
            ranges.push(start..means.len());
        }
        let mut tree = CentroidTree { cells, lists: Vec::new(), means };
        tree.prepare_lists(&ranges);
        // One more iteration lets points move to the lists of neighbouring cells.
        let tasks: Vec<&[u32]> = all.chunks(TASK_POINTS).collect();
        let lists = input.map(&tasks, |part| {
            Ok(tree.assign(input.progress.device(), &points, part[0]..part[0] + part.len() as u32))
        })?;
        tree.means.update(&points, &all, &lists.concat());
        tree.prepare_lists(&ranges);
        Ok(tree)
    }

    /// Groups the centroids by cell. `ranges` contains the lists of each cell.
    fn prepare_lists(&mut self, ranges: &[Range<usize>]) {
        let lists =
            ranges.iter().map(|range| (range.start as u32, Centroids::new(&self.means, range.clone())));
        self.lists = lists.collect();
    }

    /// Returns the nearest other lists of each list, by their stretched centroids; `u32::MAX` if there are
    /// too few.
    pub fn links(&self, input: BuildInput<'_>) -> Result<Vec<[u32; LINKS]>, Cancelled> {
        let count = self.means.len();
        let points = self.means.stretched(0..count);
        let all: Vec<u32> = (0..count as u32).collect();
        // Parts of the centroids stay in the processor's cache while a task compares them with its lists.
        let starts = (0..count).step_by(LINK_PART_LISTS);
        let parts: Vec<_> = starts
            .map(|start| (start, Centroids::new(&self.means, start..count.min(start + LINK_PART_LISTS))))
            .collect();
        let tasks: Vec<&[u32]> = all.chunks(LINK_PART_LISTS).collect();
        let links = input.map(&tasks, |lists| {
            let mut nearest = vec![Lowest::new(LINKS + 1); lists.len()];
            for (start, centroids) in &parts {
                centroids.score(input.progress.device(), &points, lists, |list, scores| {
                    nearest[(list - lists[0]) as usize].add(*start as u32, scores)
                });
            }
            let links = lists.iter().zip(nearest).map(|(list, nearest)| {
                let mut others = nearest.positions().filter(|other| other != list);
                std::array::from_fn(|_| others.next().unwrap_or(u32::MAX))
            });
            Ok(links.collect::<Vec<_>>())
        })?;
        Ok(links.concat())
    }

    /// Returns the list of each of these points.
    pub fn assign(&self, device: &dyn Device, points: &BytePoints, range: Range<u32>) -> Vec<u32> {
        let all: Vec<u32> = range.clone().collect();
        let mut members = vec![Vec::new(); self.lists.len()];
        let mut nearest = Lowest::new(CELLS_PER_POINT);
        self.cells.score(device, points, &all, |point, scores| {
            nearest.clear();
            nearest.add(0, scores);
            nearest.positions().for_each(|cell| members[cell as usize].push(point));
        });
        let mut best = vec![(0, f32::INFINITY); all.len()];
        for ((first, centroids), members) in self.lists.iter().zip(&members) {
            centroids.score(device, points, members, |point, scores| {
                let (list, score) = lowest(scores);
                let best = &mut best[(point - range.start) as usize];
                if score < best.1 {
                    *best = (first + list, score);
                }
            });
        }
        best.into_iter().map(|(list, _)| list).collect()
    }
}

/// Returns the points of about `count` rows from all parts of `rows`. Equal rows occur once, so that copies
/// attract no centroids.
fn sample(
    input: BuildInput<'_>,
    space: &Space,
    count: usize,
    mut seed: u64,
) -> Result<BytePoints, Cancelled> {
    let BuildInput { rows, threads, .. } = input;
    let run_count = count.min(rows.len()).div_ceil(RUN_ROWS);
    let runs: Vec<Range<usize>> = (0..run_count)
        .map(|run| {
            let stratum = run * rows.len() / run_count..(run + 1) * rows.len() / run_count;
            let start =
                stratum.start + next(&mut seed) as usize % (stratum.len().saturating_sub(RUN_ROWS) + 1);
            start..stratum.end.min(start + RUN_ROWS)
        })
        .collect();
    let mut points = BytePoints::with_capacity(run_count * RUN_ROWS, space.width());
    let mut hashes = HashSet::new();
    for wave in runs.chunks(TASK_RUNS * threads.max(1)) {
        wave.iter().for_each(|run| rows.will_read(run.clone()));
        let tasks: Vec<&[Range<usize>]> = wave.chunks(TASK_RUNS).collect();
        let parts = input.map(&tasks, |runs| {
            let mut part = BytePoints::with_capacity(runs.len() * RUN_ROWS, space.width());
            let mut point = vec![0.0; space.width()];
            let mut hashes = Vec::new();
            for row in runs.iter().cloned().flatten().map(|row| rows.row(row as u32)) {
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
        rows.release(wave[0].start..wave[wave.len() - 1].end);
    }
    Ok(points)
}
