//! The methods that all wrappers of a [`SegmentView`](crate::SegmentView) pass on.

/// Forwards the methods that depend on neither the live rows nor the payloads to the field `segment`.
macro_rules! forward_row_access {
    () => {
        fn sealed_files(&self) -> Option<crate::SealedFiles> {
            self.segment.sealed_files()
        }

        fn request(&self, row: u32, has_payload: bool, has_vectors: bool) {
            self.segment.request(row, has_payload, has_vectors);
        }

        fn request_if_small(&self) {
            self.segment.request_if_small();
        }

        fn rows(&self) -> u32 {
            self.segment.rows()
        }

        fn key(&self, row: u32) -> Result<Key, Fault> {
            self.segment.key(row)
        }

        fn origin_index(&self, row: u32) -> LogIndex {
            self.segment.origin_index(row)
        }

        fn prefetch(&self, row: u32, part: crate::PrefetchPart) {
            self.segment.prefetch(row, part);
        }

        fn payload_fault(&self, row: u32) -> Fault {
            self.segment.payload_fault(row)
        }

        fn is_indexed(&self, vector: &str) -> bool {
            self.segment.is_indexed(vector)
        }

        fn calibration(&self, vector: &str) -> Option<flotilla_index::Calibration> {
            self.segment.calibration(vector)
        }

        fn clusters(&self, vector: &str) -> Option<&flotilla_index::Clusters> {
            self.segment.clusters(vector)
        }

        fn packs_all_codes(&self, vector: &str) -> bool {
            self.segment.packs_all_codes(vector)
        }

        fn packs_codes(&self, vector: &str, rows: &FilterMatches) -> bool {
            self.segment.packs_codes(vector, rows)
        }

        fn has_codes(&self, vector: &str) -> bool {
            self.segment.has_codes(vector)
        }

        fn passages_per_row(&self, vector: &str) -> usize {
            self.segment.passages_per_row(vector)
        }

        fn creates_codes(&self, vector: &str) -> bool {
            self.segment.creates_codes(vector)
        }

        fn sparse_index(&self, vector: &str) -> Option<crate::SparseIndex<'_>> {
            self.segment.sparse_index(vector)
        }
    };
}

pub(crate) use forward_row_access;
