// Radix selection (Alabi et al., 2012). Four rounds of `count` and `narrow` find the threshold byte by byte:
// the lowest key after the finalists. `gather` returns the rows below it. The work does not depend on k.

const DIGITS = 256u;
const GROUP_KEYS = 4096u;

struct Selection {
    // The known bytes of the threshold, and their mask.
    threshold: u32,
    known: u32,
    // Number of keys below the known bytes.
    below: u32,
    counts: array<atomic<u32>, DIGITS>,
}

@group(0) @binding(1) var<storage, read_write> selections: array<Selection>;
@group(0) @binding(2) var<storage> keys: array<u32>;
// For each query: the threshold, the number of finalists, and their rows in any order.
@group(0) @binding(3) var<storage, read_write> results: array<atomic<u32>>;

var<workgroup> counts: array<atomic<u32>, DIGITS>;

@compute @workgroup_size(DIGITS)
fn count(@builtin(workgroup_id) group: vec3u, @builtin(local_invocation_index) lane: u32) {
    let query = group.y;
    let known = selections[query].known;
    let threshold = selections[query].threshold;
    let shift = 24u - countOneBits(known);
    let end = min(batch.rows, (group.x + 1u) * GROUP_KEYS);
    atomicStore(&counts[lane], 0u);
    workgroupBarrier();
    for (var row = group.x * GROUP_KEYS + lane; row < end; row += DIGITS) {
        let key = keys[query * batch.rows + row];
        if (key & known) == threshold {
            atomicAdd(&counts[(key >> shift) % DIGITS], 1u);
        }
    }
    workgroupBarrier();
    atomicAdd(&selections[query].counts[lane], atomicLoad(&counts[lane]));
}

@compute @workgroup_size(1)
fn narrow(@builtin(workgroup_id) group: vec3u) {
    let query = group.y;
    let finalists = field(query, FINALISTS);
    var below = selections[query].below;
    var chosen = 0u;
    for (var digit = 0u; digit < DIGITS; digit++) {
        let found = atomicExchange(&selections[query].counts[digit], 0u);
        // If all rows are finalists, each round chooses the last digit, and the threshold is `REJECTED`.
        if chosen == digit && digit < DIGITS - 1u && below + found <= finalists {
            below += found;
            chosen++;
        }
    }
    let shift = 24u - countOneBits(selections[query].known);
    selections[query].threshold |= chosen << shift;
    selections[query].known |= (DIGITS - 1u) << shift;
    selections[query].below = below;
}

@compute @workgroup_size(DIGITS)
fn gather(@builtin(workgroup_id) group: vec3u, @builtin(local_invocation_index) lane: u32) {
    let query = group.y;
    let threshold = selections[query].threshold;
    let start = field(query, RESULT_START);
    if group.x == 0u && lane == 0u {
        atomicStore(&results[start], threshold);
    }
    let end = min(batch.rows, (group.x + 1u) * GROUP_KEYS);
    for (var row = group.x * GROUP_KEYS + lane; row < end; row += DIGITS) {
        if keys[query * batch.rows + row] < threshold {
            let position = atomicAdd(&results[start + 1u], 1u);
            atomicStore(&results[start + 2u + position], row);
        }
    }
}
