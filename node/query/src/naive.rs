//! A simple segment in memory, as a reference for tests. Its graph search is intentionally poor: it misses
//! rows and returns too few.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_index::{Bitset, Neighbor, Stats};
use flotilla_model::filter::CompiledFilter;
use flotilla_model::ids::LogIndex;
use flotilla_model::record::{Key, Payload, Vector};
use flotilla_model::schema::Distance;
use flotilla_storage::RowsByKey;
use flotilla_storage::row::encode_payload;
use flotilla_storage::{
    Fault, FilterMatches, Method, NearestQuery, SegmentView, SparseStats, StoredRow, TextField, WordIndexPart,
};

#[derive(Clone, Debug)]
pub(super) struct NaiveRow {
    pub(super) key: Key,
    pub(super) version: LogIndex,
    pub(super) payload: Payload,
    pub(super) vector: Option<Vec<f32>>,
    pub(super) is_live: bool,
}

#[derive(Clone, Debug)]
pub(super) struct NaiveSegment {
    pub(super) rows: Vec<NaiveRow>,
    pub(super) distance: Distance,
    pub(super) is_indexed: bool,
    /// The graph search finds one of this many accepted rows.
    pub(super) graph_finds_one_in: usize,
    /// Number of evaluated filters.
    pub(super) evaluations: Arc<AtomicU64>,
}

pub(super) fn distance(kind: Distance, a: &[f32], b: &[f32]) -> f32 {
    let dot: f32 = a.iter().zip(b).map(|(a, b)| a * b).sum();
    match kind {
        Distance::Cosine => 1.0 - dot,
        Distance::Dot => -dot,
        Distance::Euclidean => a.iter().zip(b).map(|(a, b)| (a - b) * (a - b)).sum(),
        Distance::Manhattan | Distance::Hamming => a.iter().zip(b).map(|(a, b)| (a - b).abs()).sum(),
    }
}

impl NaiveSegment {
    fn live_rows(&self) -> impl Iterator<Item = (u32, &NaiveRow)> {
        (0..).zip(&self.rows).filter(|(_, row)| row.is_live)
    }
}

impl SegmentView for NaiveSegment {
    fn rows(&self) -> u32 {
        self.rows.len() as u32
    }

    fn live(&self) -> u32 {
        self.live_rows().count() as u32
    }

    fn is_live(&self, row: u32) -> bool {
        self.rows.get(row as usize).is_some_and(|row| row.is_live)
    }

    fn key(&self, row: u32) -> Result<Key, Fault> {
        Ok(self.rows[row as usize].key.clone())
    }

    fn write_index(&self, row: u32) -> LogIndex {
        self.version(row)
    }

    fn version(&self, row: u32) -> LogIndex {
        self.rows[row as usize].version
    }

    fn expires_at_ms(&self, _: u32) -> Result<Option<u64>, Fault> {
        Ok(None)
    }

    fn find(&self, key: &Key) -> Result<Option<u32>, Fault> {
        Ok(self.live_rows().find(|(_, row)| row.key == *key).map(|(number, _)| number))
    }

    fn payload(&self, row: u32) -> Result<Payload, Fault> {
        Ok(self.rows[row as usize].payload.clone())
    }

    fn stored(&self, row: u32) -> Result<StoredRow, Fault> {
        let NaiveRow { key, payload, .. } = &self.rows[row as usize];
        let payload =
            encode_payload(payload).map_err(|error| Fault::damaged("memory", 0, error.to_string()))?;
        Ok(StoredRow { key: key.to_bytes(), vectors: Vec::new(), payload, version: 0 })
    }

    fn vector(&self, _: &str, row: u32) -> Result<Option<Vector>, Fault> {
        Ok(self.rows[row as usize].vector.clone().map(Vector::Dense))
    }

    fn matching(&self, filter: &CompiledFilter) -> Result<FilterMatches, Fault> {
        self.evaluations.fetch_add(1, Ordering::Relaxed);
        let passing = self.live_rows().filter(|(_, row)| filter.matches(&row.key, &row.payload));
        Ok(Bitset::with_rows(self.rows.len(), passing.map(|(number, _)| number)).into())
    }

    fn nearest(&self, request: &NearestQuery<'_>, stats: &mut Stats) -> Result<Vec<Neighbor>, Fault> {
        let accepted = |number: &u32| request.rows.is_none_or(|rows| rows.contains(*number));
        let mut found: Vec<Neighbor> = self
            .live_rows()
            .filter(|(number, _)| accepted(number))
            .filter_map(|(number, row)| Some((number, row.vector.as_ref()?)))
            .map(|(row, vector)| Neighbor { row, distance: distance(self.distance, request.query, vector) })
            .collect();
        stats.distances += found.len() as u64;
        if let (Method::Graph { ef }, true) = (request.method, self.is_indexed) {
            assert!(ef >= request.limit);
            found = found.into_iter().step_by(self.graph_finds_one_in).collect();
        }
        found.sort();
        found.truncate(request.limit);
        Ok(found)
    }

    fn add_sparse_stats(&self, _: &str, _: Option<&FilterMatches>, _: &mut SparseStats) -> Result<(), Fault> {
        unreachable!("the segment has only dense vectors")
    }

    fn words(&self, _: &TextField) -> Result<Vec<WordIndexPart>, Fault> {
        unreachable!("the tests of texts use real segments")
    }

    fn identity(&self) -> Option<u64> {
        None
    }

    fn is_indexed(&self, _: &str) -> bool {
        self.is_indexed
    }

    fn by_key(&self, after: Option<&Key>) -> RowsByKey<'_> {
        let is_next = |key: &Key| after.is_none_or(|after| key > after);
        let rows = self.live_rows().filter(|(_, row)| is_next(&row.key));
        let sorted: BTreeMap<Key, u32> = rows.map(|(number, row)| (row.key.clone(), number)).collect();
        Box::new(sorted.into_iter().map(Ok))
    }
}
