// Selects at most `job.count` of the lowest keys of a query, by two histograms of their highest 22 bits.

const LANES = 256u;
const BINS = 2048u;
const LANE_BINS = BINS / LANES;
// Keys that a lane loads together, so that it waits for the memory only once.
const LOADS = 8u;

var<workgroup> bins: array<atomic<u32>, BINS>;
var<workgroup> lane_counts: array<u32, LANES>;
// The selected keys are those below this one, and this is their number.
var<workgroup> threshold: u32;
var<workgroup> below: u32;
var<workgroup> written: atomic<u32>;

fn load_keys(start: u32, first: u32, len: u32) -> array<u32, LOADS> {
    var keys: array<u32, LOADS>;
    for (var i = 0u; i < LOADS; i++) {
        let position = first + i * LANES;
        keys[i] = select(REJECTED, work[start + min(position, len - 1u)], position < len);
    }
    return keys;
}

// Determines the 11 bits of the threshold from the bit `shift` on.
fn narrow(start: u32, len: u32, lane: u32, shift: u32) {
    let prefix = threshold;
    let room = job.count - below;
    for (var i = 0u; i < LANE_BINS; i++) {
        atomicStore(&bins[i * LANES + lane], 0u);
    }
    workgroupBarrier();
    for (var first = lane; first < len; first += LOADS * LANES) {
        var keys = load_keys(start, first, len);
        for (var i = 0u; i < LOADS; i++) {
            let bin = (keys[i] - prefix) >> shift;
            if keys[i] != REJECTED && keys[i] >= prefix && bin < BINS {
                atomicAdd(&bins[bin], 1u);
            }
        }
    }
    workgroupBarrier();
    var own = 0u;
    for (var i = 0u; i < LANE_BINS; i++) {
        own += atomicLoad(&bins[lane * LANE_BINS + i]);
    }
    lane_counts[lane] = own;
    workgroupBarrier();
    // Only one lane has the first bin that does not fit. If all fit, the last lane takes the last bin.
    if own > 0u || lane == LANES - 1u {
        var sum = 0u;
        for (var other = 0u; other < lane; other++) {
            sum += lane_counts[other];
        }
        if sum <= room && (sum + own > room || lane == LANES - 1u) {
            var bin = lane * LANE_BINS;
            while bin < BINS - 1u && sum + atomicLoad(&bins[bin]) <= room {
                sum += atomicLoad(&bins[bin]);
                bin++;
            }
            threshold = prefix + (bin << shift);
            below += sum;
        }
    }
    workgroupBarrier();
}

fn find_threshold(start: u32, len: u32, lane: u32) {
    if lane == 0u {
        threshold = 0u;
        below = 0u;
        atomicStore(&written, 0u);
    }
    workgroupBarrier();
    narrow(start, len, lane, 21u);
    narrow(start, len, lane, 10u);
}

// Selects the groups with the lowest keys.
@compute @workgroup_size(LANES)
fn groups(@builtin(workgroup_id) tile: vec3u, @builtin(local_invocation_index) lane: u32) {
    let start = keys_of(tile.x);
    let selection = selection_of(tile.x);
    find_threshold(start, job.groups, lane);
    for (var first = lane; first < job.groups; first += LOADS * LANES) {
        var keys = load_keys(start, first, job.groups);
        for (var i = 0u; i < LOADS; i++) {
            if keys[i] < threshold {
                let entry = entry_of(tile.x, atomicAdd(&written, 1u));
                work[entry] = first + i * LANES;
                work[entry + 1u] = keys[i];
            }
        }
    }
    if lane == 0u {
        work[selection] = threshold;
        work[selection + 1u] = below;
        work[selection + 2u] = 0u;
    }
}

// Selects the rows with the lowest keys in these groups.
@compute @workgroup_size(LANES)
fn rows(@builtin(workgroup_id) tile: vec3u, @builtin(local_invocation_index) lane: u32) {
    let start = keys_of(tile.x);
    let selection = selection_of(tile.x);
    let len = work[selection + 1u] * GROUP;
    let result = tile.x * (2u + 3u * job.count);
    find_threshold(start, len, lane);
    let query = bitcast<vec4f>(job.data[cell(tile.x, job.cells)]);
    for (var position = lane; position < len; position += LANES) {
        let key = work[start + position];
        if key < threshold {
            let row = work[entry_of(tile.x, position / GROUP)] * GROUP + position % GROUP;
            let at = result + 2u + 3u * atomicAdd(&written, 1u);
            results[at] = row;
            results[at + 1u] = key;
            results[at + 2u] = bitcast<u32>(error_with(query, bitcast<vec4f>(page[cell(row, job.cells)])));
        }
    }
    if lane == 0u {
        results[result] = min(threshold, work[selection]);
        // The processor rejects an impossible number.
        results[result + 1u] = select(below, 0xffffffffu, work[selection + 2u] != 0u);
    }
}
