// Products on matrix units, for devices with subgroups of 32 lanes.
//
// The units multiply 16-bit floats, which hold every byte exactly. A workgroup converts `STEP` cells of its
// queries and rows at a time, while it loads the next ones. Each subgroup keeps the sums of `QUERY_BLOCKS` x
// `ROW_BLOCKS` blocks of 16 x 16 in its registers.

enable f16;
enable wgpu_cooperative_matrix;

const LANES = 32u * QUERY_SUBGROUPS * ROW_SUBGROUPS;
const QUERIES = 16u * QUERY_BLOCKS * QUERY_SUBGROUPS;
const ROWS = 16u * ROW_BLOCKS * ROW_SUBGROUPS;
const QUERY_LOADS = QUERIES * STEP / LANES;
const ROW_LOADS = ROWS * STEP / LANES;
// Lines have 16 spare bytes, which avoid conflicts between memory banks.
const LINE = 4u * STEP + 2u;
const SUM_LINE = 5u;

// The converted values: one line for each query, then one for each row.
var<workgroup> lines: array<vec4h, (QUERIES + ROWS) * LINE>;
// The order of a matrix in the registers is unknown, so a lane receives its query's sums with 16 rows here.
var<workgroup> lane_sums: array<vec4f, LANES * SUM_LINE>;
var<workgroup> row_terms: array<vec4f, ROWS>;

// Converts four bytes, in another order. From 1,024 on, the lowest bits of such a float count in steps of 1.
fn halves(word: u32) -> vec4h {
    let raised = (vec2u(word, word >> 8u) & vec2u(0x00ff00ffu)) ^ vec2u(0x64806480u);
    return vec4h(bitcast<vec2h>(raised.x) - vec2h(1152.0h), bitcast<vec2h>(raised.y) - vec2h(1152.0h));
}

fn convert(line: u32, number: u32, bytes: vec4u) {
    for (var i = 0u; i < 4u; i++) {
        lines[line * LINE + 4u * number + i] = halves(bytes[i]);
    }
}

// Returns the lowest bound of a query among the 16 rows of the tile from `row` on, if `mask` has their bits.
fn minimum_of(query: vec4f, row: u32, mask: u32, lane: u32) -> f32 {
    var minimum = PADDING;
    for (var i = 0u; i < 4u; i++) {
        let sums = lane_sums[lane * SUM_LINE + i];
        for (var j = 0u; j < 4u; j++) {
            let bound = lower_bound(query, row_terms[row + 4u * i + j], sums[j]);
            minimum = select(minimum, min(minimum, bound), (mask & (1u << (4u * i + j))) != 0u);
        }
    }
    return minimum;
}

// Writes the lowest key of each group of rows.
@compute @workgroup_size(LANES)
fn scan(@builtin(workgroup_id) tile: vec3u, @builtin(local_invocation_index) lane: u32) {
    let subgroup = lane / 32u;
    let own_query = subgroup % QUERY_SUBGROUPS * 16u * QUERY_BLOCKS;
    let own_row = subgroup / QUERY_SUBGROUPS * 16u * ROW_BLOCKS;
    for (var row = lane; row < ROWS; row += LANES) {
        row_terms[row] = bitcast<vec4f>(page[cell(tile.y * ROWS + row, job.cells)]);
    }
    var query_cells: array<u32, QUERY_LOADS>;
    var row_cells: array<u32, ROW_LOADS>;
    var queries: array<vec4u, QUERY_LOADS>;
    var rows: array<vec4u, ROW_LOADS>;
    for (var i = 0u; i < QUERY_LOADS; i++) {
        query_cells[i] = cell(tile.x * QUERIES + (lane + i * LANES) % QUERIES, (lane + i * LANES) / QUERIES);
        queries[i] = job.data[query_cells[i]];
    }
    for (var i = 0u; i < ROW_LOADS; i++) {
        row_cells[i] = cell(tile.y * ROWS + (lane + i * LANES) % ROWS, (lane + i * LANES) / ROWS);
        rows[i] = page[row_cells[i]];
    }
    var sums: array<array<coop_mat16x16<f32, C>, ROW_BLOCKS>, QUERY_BLOCKS>;
    for (var done = 0u; done < job.cells; done += STEP) {
        for (var i = 0u; i < QUERY_LOADS; i++) {
            convert((lane + i * LANES) % QUERIES, (lane + i * LANES) / QUERIES, queries[i]);
        }
        for (var i = 0u; i < ROW_LOADS; i++) {
            convert(QUERIES + (lane + i * LANES) % ROWS, (lane + i * LANES) / ROWS, rows[i]);
        }
        workgroupBarrier();
        let next = min(done + STEP, job.cells - STEP) * GROUP;
        for (var i = 0u; i < QUERY_LOADS; i++) {
            queries[i] = job.data[query_cells[i] + next];
        }
        for (var i = 0u; i < ROW_LOADS; i++) {
            rows[i] = page[row_cells[i] + next];
        }
        for (var number = 0u; number < STEP; number++) {
            var left: array<coop_mat16x16<f16, A>, QUERY_BLOCKS>;
            for (var i = 0u; i < QUERY_BLOCKS; i++) {
                let line = own_query + 16u * i;
                left[i] = coopLoadT<coop_mat16x16<f16, A>>(&lines[line * LINE + 4u * number], LINE);
            }
            for (var j = 0u; j < ROW_BLOCKS; j++) {
                let line = QUERIES + own_row + 16u * j;
                let right = coopLoad<coop_mat16x16<f16, B>>(&lines[line * LINE + 4u * number], LINE);
                for (var i = 0u; i < QUERY_BLOCKS; i++) {
                    sums[i][j] = coopMultiplyAdd(left[i], right, sums[i][j]);
                }
            }
        }
        workgroupBarrier();
    }
    for (var i = 0u; i < QUERY_BLOCKS; i += 2u) {
        let number = tile.x * QUERIES + own_query + 16u * i + lane % 32u;
        let query = job.data[cell(number, job.cells)];
        var minimum = PADDING;
        for (var j = 0u; j < ROW_BLOCKS; j++) {
            coopStoreT(sums[i][j], &lane_sums[subgroup * 32u * SUM_LINE], SUM_LINE);
            coopStoreT(sums[i + 1u][j], &lane_sums[(subgroup * 32u + 16u) * SUM_LINE], SUM_LINE);
            workgroupBarrier();
            let row = own_row + 16u * j;
            let group = (tile.y * ROWS + row) / GROUP;
            let mask = accepted(query, group) >> (16u * (j % 2u));
            minimum = min(minimum, minimum_of(bitcast<vec4f>(query), row, mask, lane));
            if j % 2u == 1u {
                if number < job.queries {
                    work[keys_of(number) + group] = key_of(minimum);
                }
                minimum = PADDING;
            }
            workgroupBarrier();
        }
    }
}
