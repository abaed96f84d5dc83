//! Derives the index of a merged segment from that of its largest source, which stays unchanged.
//!
//! New rows join the existing lists, and the other rows keep their lists and sketches, so their vectors are
//! not read. A list that has become too long, too short or mostly new is dissolved. Its rows, and the new
//! rows that fit no list, train additional centroids. So lists split and merge locally, and follow a drift of
//! the data, as in SPFresh (Xu et al., SOSP 2023). The [copies](super::copies) in a dissolved list are lost
//! until their rows are encoded again.

use super::Clusters;
use super::build::{Copies, RowEncoder, list_count};
use super::copies::COPY;
use super::list_writer::{ListWriter, NONE};
use super::points::Means;
use super::space::Space;
use super::tree::{CentroidTree, SEED};
use crate::codes::sketch;
use crate::codes::sketch_writer::SketchWriter;
use crate::{Bitset, BuildInput, Cancelled, Distance, VectorIndex as _};

/// Limits of the length of a list, relative to the mean length in a new index.
const LENGTH_MIN: f32 = 0.25;
const LENGTH_MAX: f32 = 1.75;
/// A new row fits no list if it is further from its centroid than the other rows by this many standard
/// deviations.
const MISFIT_DEVIATIONS: f32 = 2.0;
/// The centre of the data may move by this share of the squared distance of the rows from it. The sketches
/// in row order are relative to the old centre, and lose accuracy.
const CENTRE_SHIFT_MAX: f32 = 0.25;
/// The calibration stays valid until this fraction of the rows has changed: 1/5.
const CALIBRATED_CHANGE_DIVISOR: usize = 5;

/// An index that contains some of the rows of a new one.
#[derive(Clone, Copy, Debug)]
pub struct BaseIndex<'a> {
    /// It may be damaged.
    pub index: &'a Clusters,
    /// The new number of each of its rows, or `u32::MAX` for a removed one.
    pub new_rows: &'a [u32],
}

/// The rows that a list of the base would have.
struct ListChange {
    kept: usize,
    added: usize,
    /// The highest `scale` of a fitting row. This factor of a sketch grows with the distance from the
    /// centroid.
    scale_max: f32,
}

impl Clusters {
    /// Builds the index of `input`, and reuses as much of `base` as possible. It builds a new one if that is
    /// about as cheap, or if `base` is damaged or outdated. After a small change, it keeps the calibration.
    ///
    /// # Errors
    /// [`Cancelled`] if `progress` was cancelled before the end.
    pub fn update(input: BuildInput<'_>, base: BaseIndex<'_>) -> Result<Clusters, Cancelled> {
        let Some(space) = &base.space_for(input) else { return Clusters::build(input, &()) };
        let (lists, means) = base.new_lists(input, space)?;
        let tree = CentroidTree::over(means, input)?;
        let encoder = RowEncoder { input, space, tree: &tree, copies: Copies::Add };
        let mut writer = encoder.list_writer();
        let mut row_codes = encoder.sketch_writer();
        base.copy_lists(&lists, &mut writer, row_codes.as_mut(), input)?;
        let missing = base.rows_outside(&lists, input);
        let mut index = encoder.finish(&missing, writer, row_codes)?;
        let removed = base.new_rows.iter().filter(|row| **row == NONE).count();
        index.header.has_removed_rows = base.index.has_removed_rows() || removed > 0;
        let changed_rows = base.index.header.changed_rows as usize + missing.len().max(removed);
        if changed_rows <= input.rows.len() / CALIBRATED_CHANGE_DIVISOR {
            index.set_calibration(base.index.calibration());
            index.header.changed_rows = changed_rows as u32;
        }
        Ok(index)
    }
}

impl BaseIndex<'_> {
    /// Whether [`Clusters::update`] would use the base. It is then intact.
    pub fn is_reusable(self, input: BuildInput<'_>) -> bool {
        self.space_for(input).is_some()
    }

    /// Returns the space of the base, unless a new index is better.
    fn space_for(self, input: BuildInput<'_>) -> Option<Space> {
        let Clusters { header, space, .. } = self.index;
        let kept = self.new_rows.iter().filter(|row| **row != NONE).count();
        let is_same_kind = header.distance == input.distance
            && header.words as usize == input.rows.dims()
            && header.seed == SEED;
        // Coarse indexes and those of 0.2.0 have no copies, and their kept rows would get none.
        if !is_same_kind || self.index.is_outdated() || header.copies == 0 || 2 * kept <= input.rows.len() {
            return None;
        }
        let fitted = Space::fit(input.rows, input.distance, header.seed);
        let body = self.index.body();
        let lengths = (0..header.lists).map(|number| body.list(number).rows_squared_length());
        let shift_max = CENTRE_SHIFT_MAX * lengths.sum::<f32>() / header.lists as f32;
        let is_near = Distance::Euclidean.between(&fitted.centre, &space.centre) <= shift_max;
        (is_near && self.index.verify_all())
            .then(|| Space::new(input.distance, space.centre.clone(), fitted.query_length, header.seed))
    }

    /// Returns the lists of the base that remain, and their centroids followed by the additional ones.
    fn new_lists(self, input: BuildInput<'_>, space: &Space) -> Result<(Vec<u32>, Means), Cancelled> {
        let all: Vec<u32> = (0..self.index.header.lists).collect();
        let mut changes: Vec<ListChange> = all.iter().map(|list| self.change_of(*list)).collect();
        let tree = CentroidTree::over(self.means(&all), input)?;
        let mut fitting = Vec::new();
        let encoder = RowEncoder { input, space, tree: &tree, copies: Copies::Omit };
        encoder.encode_rows(&self.rows_outside(&all, input), None, &mut |row, bytes| {
            let change = &mut changes[row.lists[0] as usize];
            if sketch::read(bytes, space.width()).factors.scale <= change.scale_max {
                change.added += 1;
                fitting.push((row.row, row.lists[0]));
            }
            Ok(())
        })?;
        let length = input.rows.len() as f32 / list_count(input.rows.len()) as f32;
        let lists: Vec<u32> =
            all.into_iter().filter(|list| changes[*list as usize].keeps_list(length)).collect();
        fitting.retain(|(_, list)| changes[*list as usize].keeps_list(length));
        let mut unplaced = self.rows_outside(&lists, input);
        unplaced.retain(|row| fitting.binary_search_by_key(row, |(row, _)| *row).is_err());
        let mut means = self.means(&lists);
        // The remaining lists have grown, so the new ones start shorter.
        let full_lists = (unplaced.len() as f32 / length).round() as usize;
        let count =
            list_count(input.rows.len()).saturating_sub(lists.len()).clamp(full_lists, 2 * full_lists);
        if count > 0 || lists.is_empty() {
            let added = CentroidTree::train(input, space, &unplaced, count.max(1))?.means;
            means.extend(&added, 0..added.len());
        }
        Ok((lists, means))
    }

    /// Returns the new number of a row that keeps its sketch. Equal rows are grouped again instead, because
    /// the first one may be removed. Returns `None` for the link of a copy.
    fn new_row(self, row: u32) -> Option<u32> {
        let new_row = self.new_rows.get(row as usize).copied().filter(|row| *row != NONE)?;
        (!self.index.header.has_duplicates || self.index.duplicates().rows(row).nth(1).is_none())
            .then_some(new_row)
    }

    /// Returns the rows of the input that have no own sketch in these lists, ascending.
    fn rows_outside(self, lists: &[u32], input: BuildInput<'_>) -> Vec<u32> {
        let inside = self.rows_inside(lists, input);
        (0..input.rows.len() as u32).filter(|row| !inside.contains(*row)).collect()
    }

    fn rows_inside(self, lists: &[u32], input: BuildInput<'_>) -> Bitset {
        let body = self.index.body();
        let rows = lists.iter().flat_map(|list| body.blocks(&body.list(*list))).flat_map(|block| block.links);
        Bitset::with_rows(input.rows.len(), rows.filter_map(|row| self.new_row(*row)))
    }

    fn change_of(self, list: u32) -> ListChange {
        let body = self.index.body();
        let slots = body.blocks(&body.list(list)).flat_map(|block| block.links.iter().zip(block.scale));
        let scales: Vec<f32> = slots.filter_map(|(row, scale)| self.new_row(*row).map(|_| *scale)).collect();
        let count = scales.len().max(1) as f32;
        let mean = scales.iter().sum::<f32>() / count;
        let variance = scales.iter().map(|scale| (scale - mean).powi(2)).sum::<f32>() / count;
        ListChange { kept: scales.len(), added: 0, scale_max: mean + MISFIT_DEVIATIONS * variance.sqrt() }
    }

    fn means(self, lists: &[u32]) -> Means {
        let body = self.index.body();
        let mut means = Means::zeros(0, body.width);
        lists
            .iter()
            .for_each(|list| means.push(body.centroid(*list), body.list(*list).rows_squared_length()));
        means
    }

    /// Copies the sketches and the links of these lists to the first lists of the new index.
    fn copy_lists(
        self,
        lists: &[u32],
        writer: &mut ListWriter,
        mut row_codes: Option<&mut SketchWriter>,
        input: BuildInput<'_>,
    ) -> Result<(), Cancelled> {
        let body = self.index.body();
        let kept = self.rows_inside(lists, input);
        for (number, old) in (0..).zip(lists) {
            let list = body.list(*old);
            let links =
                body.links(*old).iter().filter_map(|link| Some(lists.binary_search(link).ok()? as u32));
            writer.keep_list(number, &list, links);
            let mut copied = 0;
            for block in body.blocks(&list) {
                for (slot, &row) in block.links.iter().enumerate() {
                    // A row that is encoded again gets a new copy.
                    let new_row = self.new_row(row & !COPY).filter(|row| kept.contains(*row));
                    let Some(new_row) = new_row else { continue };
                    writer.keep_row(number, new_row | row & COPY, &block, slot);
                    if row & COPY != 0 {
                        continue;
                    }
                    if let Some((to, from)) = row_codes.as_deref_mut().zip(self.index.row_codes()) {
                        to.write(
                            new_row as usize,
                            &from.bytes()[from.sketch_range(row as usize..row as usize + 1)],
                        );
                    }
                    copied += 1;
                }
            }
            input.progress.advance(copied)?;
        }
        Ok(())
    }
}

impl ListChange {
    /// Whether the list remains, if lists should have this length.
    fn keeps_list(&self, length: f32) -> bool {
        let relative_length = (self.kept + self.added) as f32 / length;
        self.added <= self.kept
            && relative_length >= LENGTH_MIN
            && (relative_length <= LENGTH_MAX || self.added == 0)
    }
}
