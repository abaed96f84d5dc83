// Products with packed bytes, which every device has. A lane multiplies one row with `QUERIES` queries.

const LANES = 256u;
const GROUPS = LANES / GROUP;
// Exceeds the relative difference between the bounds of two kernels, for the largest width.
const ROUNDING_MAX = 0.004;

var<workgroup> minima: array<atomic<u32>, GROUPS * QUERIES>;

fn dot16(a: vec4u, b: vec4u) -> i32 {
    return dot4I8Packed(a.x, b.x) + dot4I8Packed(a.y, b.y) + dot4I8Packed(a.z, b.z) + dot4I8Packed(a.w, b.w);
}

// Returns the keys of a row for the queries from `first` on.
fn row_keys(row: u32, first: u32) -> array<u32, QUERIES> {
    var row_cell = cell(row, 0u);
    var query_cell = cell(first, 0u);
    var sums: array<i32, QUERIES>;
    for (var number = 0u; number < job.cells; number += 2u) {
        let even = page[row_cell];
        let odd = page[row_cell + GROUP];
        for (var i = 0u; i < QUERIES; i++) {
            sums[i] += dot16(even, job.data[query_cell + i]) + dot16(odd, job.data[query_cell + GROUP + i]);
        }
        row_cell += 2u * GROUP;
        query_cell += 2u * GROUP;
    }
    let terms = bitcast<vec4f>(page[row_cell]);
    var keys: array<u32, QUERIES>;
    for (var i = 0u; i < QUERIES; i++) {
        let query = job.data[query_cell + i];
        let key = key_of(lower_bound(bitcast<vec4f>(query), terms, f32(sums[i])));
        keys[i] = select(REJECTED, key, (accepted(query, row / GROUP) & (1u << (row % GROUP))) != 0u);
    }
    return keys;
}

// Writes the lowest key of each group of rows.
@compute @workgroup_size(LANES)
fn scan(@builtin(workgroup_id) tile: vec3u, @builtin(local_invocation_index) lane: u32) {
    if lane < GROUPS * QUERIES {
        atomicStore(&minima[lane], REJECTED);
    }
    workgroupBarrier();
    var keys = row_keys(tile.y * LANES + lane, tile.x * QUERIES);
    for (var i = 0u; i < QUERIES; i++) {
        atomicMin(&minima[i * GROUPS + lane / GROUP], keys[i]);
    }
    workgroupBarrier();
    let query = tile.x * QUERIES + lane / GROUPS;
    if lane < GROUPS * QUERIES && query < job.queries {
        work[keys_of(query) + tile.y * GROUPS + lane % GROUPS] = atomicLoad(&minima[lane]);
    }
}

// Writes the key of each row in the selected groups of one query, and rejects the rows beyond the threshold
// of the groups. `QUERIES` must be 1.
//
// A row of each group must confirm the key from the scan. A scan that errs makes some keys too low, and the
// selection prefers those. So this also reveals faults that the processor, which sees only finalists, cannot.
@compute @workgroup_size(LANES)
fn refine(@builtin(workgroup_id) tile: vec3u, @builtin(local_invocation_index) lane: u32) {
    let position = tile.y * LANES + lane;
    let selection = selection_of(tile.x);
    let is_selected = position / GROUP < work[selection + 1u];
    atomicStore(&minima[lane / GROUP], REJECTED);
    workgroupBarrier();
    if is_selected {
        let entry = entry_of(tile.x, position / GROUP);
        let row = work[entry] * GROUP + position % GROUP;
        let key = row_keys(row, tile.x)[0];
        work[keys_of(tile.x) + position] = select(REJECTED, key, key < work[selection]);
        let query = bitcast<vec4f>(job.data[cell(tile.x, job.cells)]);
        let terms = bitcast<vec4f>(page[cell(row, job.cells)]);
        let rounding = error_with(query, terms) + ROUNDING_MAX * (abs(terms.w) + query.y * terms.y);
        if key != REJECTED && key <= key_of(bound_of(work[entry + 1u]) + rounding) {
            atomicStore(&minima[lane / GROUP], key);
        }
    }
    workgroupBarrier();
    if is_selected && atomicLoad(&minima[lane / GROUP]) == REJECTED {
        work[selection + 2u] = 1u;
    }
}
