// The data of one job: the search of one page by some queries. Each kernel includes this file.
//
// Rows and queries are stored in groups of 32 vectors. A group contains the first 16 bytes of each vector,
// then the next 16 of each, and so on, and finally the terms of each. So neighbouring lanes read neighbouring
// cells. The terms are the unit, the length and the error, and then the base of a row, or the position of the
// filter of a query.

const GROUP = 32u;
// The key of a row that a filter rejects, or that does not exist.
const REJECTED = 0xffffffffu;
// The base of a row that only fills its group. Real bounds are far lower.
const PADDING = 3e38;

struct Job {
    // Cells with bytes per vector, a multiple of 4.
    cells: u32,
    // Groups of rows, a multiple of 8.
    groups: u32,
    queries: u32,
    // Maximum number of finalists per query.
    count: u32,
    // The queries, then the bitmaps of their filters.
    data: array<vec4u>,
}

@group(0) @binding(0) var<storage> job: Job;
@group(0) @binding(1) var<storage> page: array<vec4u>;
// For each query: its keys, then its selection. That consists of the threshold, the number of groups, a flag
// for an unconfirmed key, and the number and the key of each group.
@group(0) @binding(2) var<storage, read_write> work: array<u32>;
// For each query: the threshold and the number of its finalists, then the row, key and error of each.
@group(0) @binding(3) var<storage, read_write> results: array<u32>;

fn cell(vector: u32, number: u32) -> u32 {
    return (vector / GROUP * (job.cells + 1u) + number) * GROUP + vector % GROUP;
}

fn keys_max() -> u32 {
    return max(job.groups, job.count * GROUP);
}

fn keys_of(query: u32) -> u32 {
    return query * (keys_max() + 3u + 2u * job.count);
}

fn selection_of(query: u32) -> u32 {
    return keys_of(query) + keys_max();
}

fn entry_of(query: u32, position: u32) -> u32 {
    return selection_of(query) + 3u + 2u * position;
}

// These two functions are those of `BoundTerms`.
fn error_with(query: vec4f, row: vec4f) -> f32 {
    return query.y * row.z + query.z * row.y;
}

fn lower_bound(query: vec4f, row: vec4f, product: f32) -> f32 {
    return row.w - query.x * row.x * product - error_with(query, row);
}

// Returns an integer with the order of the bound.
fn key_of(bound: f32) -> u32 {
    let bits = bitcast<u32>(bound);
    return select(select(bits | 0x80000000u, ~bits, bits >= 0x80000000u), REJECTED, bound > PADDING / 2.0);
}

fn bound_of(key: u32) -> f32 {
    return bitcast<f32>(select(~key, key & 0x7fffffffu, key >= 0x80000000u));
}

// Returns one bit for each row of a group that the filter of the query accepts.
fn accepted(query: vec4u, group: u32) -> u32 {
    if query.w == 0u {
        return 0xffffffffu;
    }
    return job.data[query.w + group / 4u][group % 4u];
}
