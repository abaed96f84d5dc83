//! Describes the segments of a store for operators.

use std::collections::BTreeMap;

use super::Store;

/// The size and the indexes of a segment.
#[derive(Clone, Debug)]
pub struct SegmentSummary {
    /// The number in the name of its folder; `None` for a growing segment.
    pub number: Option<u64>,
    /// Number of rows, including deleted ones.
    pub rows: u32,
    /// Number of rows that are neither deleted nor replaced.
    pub live: u32,
    /// Size of the files, or the memory of a growing segment.
    pub bytes: u64,
    /// The kind of each vector index, by the name of the vector.
    pub indexes: BTreeMap<String, String>,
}

impl Store {
    /// Returns the growing segments with rows, and then the sealed segments.
    pub fn segment_summaries(&self) -> Vec<SegmentSummary> {
        let state = self.state.lock();
        let growing = state.in_memory().filter(|rows| rows.rows() > 0).map(|rows| SegmentSummary {
            number: None,
            rows: rows.rows(),
            live: rows.live(),
            bytes: rows.bytes() as u64,
            indexes: BTreeMap::new(),
        });
        let sealed = state.sealed.iter().map(|segment| {
            let indexes = state.spec.vectors.keys().filter_map(|name| {
                Some((name.clone(), segment.index_size(state.spec.vector_ordinal(name)?)?.kind.to_owned()))
            });
            SegmentSummary {
                number: Some(segment.number()),
                rows: segment.rows(),
                live: segment.live(),
                bytes: segment.disk_bytes(),
                indexes: indexes.collect(),
            }
        });
        growing.chain(sealed).collect()
    }
}
