// Multiplies 16 left rows with 16 right rows of signed bytes per workgroup. The sums are exact integers.

const TILE = 16u;
// An odd distance between the rows avoids conflicts between memory banks.
const ROW_STRIDE = TILE + 1u;

struct Factors {
    row_words: u32,
    left_rows: u32,
    right_rows: u32,
    // Products per left row, a multiple of `TILE`.
    stride: u32,
    // The left rows, then the right rows.
    words: array<u32>,
}

@group(0) @binding(0) var<storage> factors: Factors;
@group(0) @binding(1) var<storage, read_write> products: array<i32>;

var<workgroup> left_tile: array<u32, TILE * ROW_STRIDE>;
var<workgroup> right_tile: array<u32, TILE * ROW_STRIDE>;

fn load(row: u32, end: u32, column: u32) -> u32 {
    if row >= end || column >= factors.row_words {
        return 0u;
    }
    return factors.words[row * factors.row_words + column];
}

@compute @workgroup_size(TILE, TILE)
fn product(@builtin(workgroup_id) group: vec3u, @builtin(local_invocation_id) lane: vec3u) {
    let left = group.y * TILE + lane.y;
    let right = factors.left_rows + group.x * TILE + lane.y;
    let cell = lane.y * ROW_STRIDE + lane.x;
    var sum = 0;
    for (var start = 0u; start < factors.row_words; start += TILE) {
        left_tile[cell] = load(left, factors.left_rows, start + lane.x);
        right_tile[cell] = load(right, factors.left_rows + factors.right_rows, start + lane.x);
        workgroupBarrier();
        for (var i = 0u; i < TILE; i++) {
            sum += dot4I8Packed(left_tile[lane.y * ROW_STRIDE + i], right_tile[lane.x * ROW_STRIDE + i]);
        }
        workgroupBarrier();
    }
    if left < factors.left_rows {
        products[left * factors.stride + group.x * TILE + lane.x] = sum;
    }
}
