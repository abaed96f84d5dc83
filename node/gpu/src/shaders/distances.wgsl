// Computes the distances of 64 rows to 8 queries per workgroup, as integers with the order of the distances.
// An invocation runs at most 2 loop rounds per dimension.

// 1 for 32-bit floats, 2 for 16-bit floats, 4 for signed bytes.
override VALUES_PER_WORD: u32;
override IS_EUCLIDEAN: bool;

const TILE_ROWS = 64u;
const TILE_QUERIES = 8u;
const TILE_DIMS = 32u;
// An odd distance between the rows avoids conflicts between memory banks.
const ROW_STRIDE = TILE_DIMS + 1u;

struct Page {
    first_row: u32,
    rows: u32,
    words: array<u32>,
}

@group(0) @binding(1) var<storage> page: Page;
@group(0) @binding(2) var<storage, read_write> keys: array<u32>;

var<workgroup> row_tile: array<u32, TILE_ROWS * ROW_STRIDE>;
// For each dimension, the values of the queries 0 to 3, then those of 4 to 7.
var<workgroup> query_tile: array<vec4f, 2u * TILE_DIMS>;

fn decode(word: u32, dim: u32) -> f32 {
    if VALUES_PER_WORD == 4u {
        return f32(bitcast<i32>(word << (24u - 8u * (dim % 4u))) >> 24u);
    }
    if VALUES_PER_WORD == 2u {
        // `unpack2x16float` may flush subnormal values, which are too large for the error bound.
        let bits = word >> (16u * (dim % 2u));
        let magnitude = bits & 0x7fffu;
        let normal = bitcast<f32>((magnitude << 13u) + (112u << 23u));
        let value = select(normal, f32(magnitude) * 0x1p-24f, magnitude < 0x400u);
        return select(value, -value, (bits & 0x8000u) != 0u);
    }
    return bitcast<f32>(word);
}

fn query_value(query: u32, dim: u32) -> f32 {
    let word = dim / VALUES_PER_WORD;
    if query >= batch.queries || word >= batch.row_words {
        return 0.0;
    }
    return decode(batch.data[batch.queries * FIELDS + query * batch.row_words + word], dim);
}

fn terms(queries: vec4f, value: f32) -> vec4f {
    if IS_EUCLIDEAN {
        // A difference of norms and products would lose all digits for near vectors.
        let difference = queries - value;
        return difference * difference;
    }
    return queries * -value;
}

fn key_of(query: u32, row: u32, sum: f32, square: f32) -> u32 {
    let bitmap = field(query, BITMAP_START);
    if bitmap != 0u && ((batch.data[bitmap + row / 32u] >> (row % 32u)) & 1u) == 0u {
        return REJECTED;
    }
    var value = sum;
    if batch.is_angle != 0u && square > 0.0 {
        value = sum * bitcast<f32>(field(query, INVERSE_NORM)) * inverseSqrt(square);
    }
    let bits = bitcast<u32>(value);
    return select(bits | 0x80000000u, ~bits, bits >= 0x80000000u);
}

@compute @workgroup_size(TILE_ROWS)
fn distances(@builtin(workgroup_id) group: vec3u, @builtin(local_invocation_index) lane: u32) {
    let first_row = group.x * TILE_ROWS;
    let first_query = group.y * TILE_QUERIES;
    let row_words = batch.row_words;
    let rows = page.rows;
    let tile_words = TILE_DIMS / VALUES_PER_WORD;
    var low = vec4f();
    var high = vec4f();
    var square = 0.0;
    for (var start = 0u; start < row_words; start += tile_words) {
        // Neighbouring invocations read neighbouring words.
        for (var i = lane; i < TILE_ROWS * tile_words; i += TILE_ROWS) {
            let row = i / tile_words;
            let column = i % tile_words;
            var word = 0u;
            if first_row + row < rows && start + column < row_words {
                word = page.words[(first_row + row) * row_words + start + column];
            }
            row_tile[row * ROW_STRIDE + column] = word;
        }
        let query = first_query + 4u * (lane % 2u);
        let dim = start * VALUES_PER_WORD + lane / 2u;
        query_tile[lane] = vec4f(
            query_value(query, dim),
            query_value(query + 1u, dim),
            query_value(query + 2u, dim),
            query_value(query + 3u, dim),
        );
        workgroupBarrier();
        for (var i = 0u; i < TILE_DIMS; i++) {
            let value = decode(row_tile[lane * ROW_STRIDE + i / VALUES_PER_WORD], i);
            low += terms(query_tile[2u * i], value);
            high += terms(query_tile[2u * i + 1u], value);
            square += value * value;
        }
        workgroupBarrier();
    }
    if first_row + lane >= rows {
        return;
    }
    let row = page.first_row + first_row + lane;
    for (var i = 0u; i < min(TILE_QUERIES, batch.queries - first_query); i++) {
        let sum = select(low, high, i >= 4u)[i % 4u];
        keys[(first_query + i) * batch.rows + row] = key_of(first_query + i, row, sum, square);
    }
}
