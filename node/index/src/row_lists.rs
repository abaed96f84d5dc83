//! Lists of short rows: the vectors of a record that has several, or the index-value pairs of a sparse
//! vector.
//!
//! A block of lists contains [`Rows`] and the end of each list. No list spans two parts of the rows. All
//! searches here are exact.

use std::ops::Range;

use flotilla_meter as meter;

use super::{Distance, Neighbor, Rows, Stats, TopK};

/// Read-ahead of a scan over lists in files, in 32-bit words.
const READ_AHEAD_WORDS: usize = 1 << 20;

/// A borrowed block of lists.
#[derive(Clone, Copy, Debug)]
pub struct RowLists<'a> {
    rows: Rows<'a>,
    ends: &'a [u32],
}

/// Error: the ends of the lists are not in ascending order, or the last one differs from the number of rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the ends of the lists must be in ascending order, and the last one must equal the number of rows")]
pub struct InvalidListEnds;

impl<'a> RowLists<'a> {
    /// Divides `rows` into lists; list `i` ends before row `ends[i]`.
    ///
    /// # Errors
    /// [`InvalidListEnds`] if the ends are not in ascending order or the last one differs from the number of
    /// rows. Lists may be empty.
    pub fn new(rows: Rows<'a>, ends: &'a [u32]) -> Result<Self, InvalidListEnds> {
        let last = ends.last().map_or(0, |end| *end as usize);
        if last == rows.len() && ends.is_sorted() { Ok(Self { rows, ends }) } else { Err(InvalidListEnds) }
    }

    /// Like [`RowLists::new`], but without the check. Only for ends that were checked before.
    pub fn from_checked(rows: Rows<'a>, ends: &'a [u32]) -> Self {
        Self { rows, ends }
    }

    /// Number of lists, including empty ones.
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// True if there are no lists.
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Returns the first row and the end of a list. The range is empty if the list does not exist.
    pub fn bounds(&self, list: u32) -> (u32, u32) {
        let list = list as usize;
        let end = self.ends.get(list).copied().unwrap_or(0);
        let start = list.checked_sub(1).and_then(|previous| self.ends.get(previous)).copied().unwrap_or(0);
        (start.min(end), end)
    }

    /// Returns the list that contains a row, or the number of lists if the row does not exist.
    pub fn list_of(&self, row: u32) -> u32 {
        self.ends.partition_point(|end| *end <= row) as u32
    }

    /// Returns the values of all rows of a list. Empty if the list does not exist.
    pub fn words(&self, list: u32) -> &'a [f32] {
        let (start, end) = self.bounds(list);
        self.rows.values(start as usize..end as usize)
    }

    /// Returns the late-interaction distance: for each row of the query, the similarity of the most similar
    /// row of the list; then the negated sum. The distance to an empty list is infinite. `similarity`
    /// converts a distance to a similarity and must decrease as the distance grows.
    pub fn late_interaction(
        &self,
        list: u32,
        distance: Distance,
        query: Rows<'_>,
        similarity: impl Fn(f32) -> f32,
        stats: &mut Stats,
    ) -> f32 {
        let kernel = distance.kernel();
        let (start, end) = self.bounds(list);
        stats.visited += 1;
        stats.distances += u64::from(end - start) * query.len() as u64;
        let list_rows = (end - start) as usize;
        meter::read(list_rows * self.rows.dims() * size_of::<f32>());
        let mut sum = 0.0_f32;
        for i in 0..query.len() as u32 {
            let vector = query.row(i);
            meter::charge(list_rows * (3 + vector.len() / 8));
            let mut nearest = f32::INFINITY;
            let mut row = start;
            while row + 4 <= end {
                let four = self.rows.four([row, row + 1, row + 2, row + 3]);
                nearest = kernel.four(vector, &four).into_iter().fold(nearest, f32::min);
                row += 4;
            }
            for row in row..end {
                nearest = nearest.min(kernel.one(vector, self.rows.row(row)));
            }
            sum += similarity(nearest);
        }
        -sum
    }

    /// Returns the negated dot product of a sparse query and a list, or `None` if they have no common index.
    /// Both contain pairs of index and value in ascending order of index.
    pub fn sparse_distance(&self, list: u32, query: &[f32]) -> Option<f32> {
        let words = self.words(list);
        meter::read(size_of_val(words));
        meter::charge(10 + query.len());
        let mut sum = None;
        let mut list_pairs = pairs(words).peekable();
        for (index, value) in pairs(query) {
            while list_pairs.next_if(|(other, _)| *other < index).is_some() {}
            if let Some((_, other)) = list_pairs.next_if(|(other, _)| *other == index) {
                sum = Some(sum.unwrap_or(0.0_f32) + value * other);
            }
        }
        sum.map(|sum| -sum)
    }

    /// Adds each accepted list to `top`, with the distance that `distance` returns. Omits lists without a
    /// distance.
    pub fn scan(
        &self,
        accepts: impl Fn(u32) -> bool,
        mut distance: impl FnMut(u32) -> Option<f32>,
        top: &mut TopK,
    ) {
        let mut loaded = 0..0;
        for row in (0..self.ends.len() as u32).filter(|list| accepts(*list)) {
            if self.rows.file().is_some() {
                self.load(row, &mut loaded);
            }
            if let Some(distance) = distance(row) {
                top.push(Neighbor { row, distance });
            }
        }
        self.rows.release(loaded);
    }

    /// Replaces the `loaded` rows by a range that contains `list`, unless they contain it. Reads ahead only
    /// if the list is adjacent to them, because a filter may skip most lists.
    fn load(&self, list: u32, loaded: &mut Range<usize>) {
        let (start, end) = self.bounds(list);
        let rows = start as usize..end as usize;
        if rows.end <= loaded.end {
            return;
        }
        let ahead = if rows.start <= loaded.end { READ_AHEAD_WORDS / self.rows.dims() } else { 0 };
        self.rows.release(std::mem::replace(loaded, rows.start..rows.end + ahead));
        self.rows.will_read(loaded.clone());
    }
}

/// Returns the index-value pairs of a sparse vector, which alternate in its words.
pub fn pairs(words: &[f32]) -> impl Iterator<Item = (u32, f32)> + '_ {
    words.as_chunks::<2>().0.iter().map(|[index, value]| (index.to_bits(), *value))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(pairs: &[(u32, f32)]) -> Vec<f32> {
        pairs.iter().flat_map(|(index, value)| [f32::from_bits(*index), *value]).collect()
    }

    #[test]
    fn new_rejects_invalid_ends() {
        let data = [1.0; 12];
        let rows = Rows::new(&data, 2).unwrap();
        let lists = RowLists::new(rows, &[1, 1, 6]).unwrap();
        assert_eq!([0, 1, 2, 3].map(|list| lists.words(list).len()), [2, 0, 10, 0]);
        assert_eq!([0, 1, 5, 6].map(|row| lists.list_of(row)), [0, 2, 2, 3]);
        assert!([&[1, 5][..], &[3, 2, 6], &[7], &[]].iter().all(|ends| RowLists::new(rows, ends).is_err()));
        assert!(RowLists::new(Rows::new(&[], 3).unwrap(), &[]).unwrap().is_empty());
    }

    #[test]
    fn sparse_distance_uses_common_indices() {
        let data = [words(&[(0, 2.0), (7, 3.0), (u32::MAX, -1.0)]), words(&[(8, 1.0)])].concat();
        let lists = RowLists::new(Rows::new(&data, 2).unwrap(), &[3, 4]).unwrap();
        let query = words(&[(0, 0.5), (1, 9.0), (7, 2.0), (u32::MAX, 4.0)]);
        assert_eq!((lists.sparse_distance(0, &query), lists.sparse_distance(1, &query)), (Some(-3.0), None));
        let orthogonal = words(&[(0, 1.5), (7, -1.0)]);
        assert_eq!(lists.sparse_distance(0, &orthogonal), Some(0.0), "the indices are common");
    }

    #[test]
    fn late_interaction_uses_most_similar_rows() {
        let data = [1.0, 0.0, 0.0, 1.0, 0.6, 0.8];
        let lists = RowLists::new(Rows::new(&data, 2).unwrap(), &[2, 2, 3]).unwrap();
        let query = Rows::new(&[1.0, 0.0, 0.0, 2.0], 2).unwrap();
        let mut stats = Stats::default();
        let mut late =
            |list| lists.late_interaction(list, Distance::Dot, query, |distance| -distance, &mut stats);
        assert_eq!(late(0), -3.0);
        assert_eq!(late(1), f32::INFINITY);
        assert!((late(2) + 2.2).abs() < 1e-6);
        assert_eq!(stats.distances, 6);
    }
}
