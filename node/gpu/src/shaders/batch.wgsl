// The input of a scan, which `scan.rs` encodes. This file precedes the shaders that read it.

struct Batch {
    row_words: u32,
    rows: u32,
    queries: u32,
    is_angle: u32,
    // The fields of all queries, then their vectors, then the bitmaps of their accepted rows.
    data: array<u32>,
}

const FINALISTS = 0u;
const RESULT_START = 1u;
// 0 if the query accepts all rows.
const BITMAP_START = 2u;
const INVERSE_NORM = 3u;
const FIELDS = 4u;

// The key of a row that a query does not accept. The keys of all distances are lower.
const REJECTED = 0xffffffffu;

@group(0) @binding(0) var<storage> batch: Batch;

fn field(query: u32, number: u32) -> u32 {
    return batch.data[query * FIELDS + number];
}
