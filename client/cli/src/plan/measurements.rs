//! Measured values that a plan shows next to the rules of thumb, with their sources.
//!
//! Each value appears in a file under `benches/results`, and a test checks this. After a change,
//! `UPDATE_GENERATED=1 cargo test -p flotilla-cli --lib sizing` updates the page "Cluster".

/// The costs of a collection with clusters, with default settings.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ClusterRun {
    pub vectors: u64,
    pub dims: u64,
    /// Size of a stored component. Plans assume 4 bytes.
    pub component_bytes: u64,
    /// Each one had its own node.
    pub partitions: u64,
    /// Bytes on disk per vector, including its key.
    pub disk_bytes: f64,
    /// Resident bytes per vector after at least 1,000 searches. Plans add [`BASE_BYTES`].
    pub memory_bytes: f64,
    /// CPU time of all processes per search for 10 hits, in microseconds.
    pub search_cpu_us: f64,
    /// KiB read per search if the full vectors are not cached.
    pub search_read_kib: f64,
    /// CPU time per vector until it is indexed, in microseconds.
    pub load_cpu_us: f64,
    /// Path of the results file in the repository.
    pub file: &'static str,
}

/// The runs from which plans for clusters are scaled, ascending by size.
pub const CLUSTER_RUNS: [ClusterRun; 3] = [
    ClusterRun {
        vectors: 1_000_000,
        dims: 768,
        component_bytes: 4,
        partitions: 1,
        disk_bytes: 3_390.0,
        memory_bytes: 287.0,
        search_cpu_us: 1_247.0,
        search_read_kib: 165.0,
        load_cpu_us: 147.0,
        file: "benches/results/large.txt",
    },
    ClusterRun {
        vectors: 10_000_000,
        dims: 384,
        component_bytes: 4,
        partitions: 1,
        disk_bytes: 1_726.0,
        memory_bytes: 124.0,
        search_cpu_us: 2_672.0,
        search_read_kib: 445.0,
        load_cpu_us: 89.0,
        file: "benches/results/large.txt",
    },
    ClusterRun {
        vectors: 100_000_000,
        dims: 128,
        component_bytes: 1,
        partitions: 4,
        disk_bytes: 217.0,
        memory_bytes: 61.0,
        search_cpu_us: 20_608.0,
        search_read_kib: 2_262.0,
        load_cpu_us: 55.0,
        file: "benches/results/nodes.txt",
    },
];

/// The CPU time of a search in a partition grows with this power of its vectors. The file of the largest run
/// derives it.
pub const SIZE_EXPONENT: f64 = 0.23;
/// The same for the dimensions. A cautious assumption: small partitions had 0.02, because longer codes are
/// also more accurate.
pub const DIMS_EXPONENT: f64 = 0.25;

/// Memory of a process without vectors, in bytes.
pub const BASE_BYTES: u64 = 150 << 20;

/// Number of vectors in the measured graphs.
pub const GRAPH_VECTORS: u64 = 100_000;
/// Dimensions of the vectors in the measured graphs.
pub const GRAPH_DIMS: u64 = 384;
/// Links per vertex of the measured graphs.
pub const GRAPH_M: u64 = 16;

/// A measured value and its source.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Measurement {
    pub value: f64,
    /// Path of the results file in the repository.
    pub file: &'static str,
    /// The exact text in the results file.
    pub text: &'static str,
}

/// Memory per vector in bytes, with a graph without codes.
pub const PLAIN_GRAPH_MEMORY: Measurement = Measurement {
    value: 1_668.783_44,
    file: "benches/results/plan-engine.txt",
    text: "\"bytes_per_vector\":1668.78344",
};

/// Memory per vector in bytes, with a graph and the codes of `scalar`.
pub const GRAPH_MEMORY: Measurement = Measurement {
    value: 4_173.0,
    file: "benches/results/plan-vectors.txt",
    text: "Size: 4,173 bytes per vector in memory with `scalar`",
};

/// Disk space per vector in bytes, with a graph and the codes of `scalar`.
pub const GRAPH_DISK: Measurement = Measurement {
    value: 4_384.0,
    file: "benches/results/plan-vectors.txt",
    text: "4,384 on disk with\nrecords",
};

/// Disk space per record without vectors, in bytes.
pub const RECORD: Measurement =
    Measurement { value: 193.0, file: "benches/results/plan-records.txt", text: "bytes per row 193" };

/// Queries per second per CPU at a recall of 0.99, for a graph alone.
pub const GRAPH_QPS: Measurement = Measurement {
    value: 4_137.0,
    file: "benches/results/plan-quantization.txt",
    text: "recall@10 0.99: flotilla 4137 QPS/CPU-s",
};

/// CPU time of the nodes per search of a small collection, in microseconds. It includes the records of the
/// hits.
pub const SERVED_SEARCH: Measurement =
    Measurement { value: 818.0, file: "benches/results/scaleout.txt", text: "818 µs on the nodes" };

/// CPU time of a router per call to a node, in microseconds.
pub const ROUTED_SEARCH: Measurement =
    Measurement { value: 353.0, file: SERVED_SEARCH.file, text: "353 µs in the router" };

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measurements_match_result_files() {
        for measurement in
            [PLAIN_GRAPH_MEMORY, GRAPH_MEMORY, GRAPH_DISK, RECORD, GRAPH_QPS, SERVED_SEARCH, ROUTED_SEARCH]
        {
            let path = format!("{}/../../{}", env!("CARGO_MANIFEST_DIR"), measurement.file);
            let file = std::fs::read_to_string(&path).unwrap();
            assert!(
                file.contains(measurement.text),
                "{} does not contain: {}",
                measurement.file,
                measurement.text
            );
            let digits: String =
                measurement.text.chars().filter(|c| c.is_ascii_digit() || *c == '.' || *c == ' ').collect();
            let numbers = digits.split(' ').filter_map(|word| word.trim_matches('.').parse::<f64>().ok());
            assert!(
                numbers.into_iter().any(|number| number == measurement.value),
                "{} is not {}",
                measurement.text,
                measurement.value
            );
        }
    }

    #[test]
    fn cluster_runs_match_result_files() {
        for run in CLUSTER_RUNS {
            let name = run.file;
            let file =
                std::fs::read_to_string(format!("{}/../../{name}", env!("CARGO_MANIFEST_DIR"))).unwrap();
            let words = file.split(|c: char| !c.is_ascii_digit() && c != '.' && c != ',');
            let numbers: Vec<f64> =
                words.filter_map(|word| word.replace(',', "").trim_matches('.').parse().ok()).collect();
            for value in
                [run.disk_bytes, run.memory_bytes, run.search_cpu_us, run.search_read_kib, run.load_cpu_us]
            {
                assert!(numbers.contains(&value), "{name} does not contain {value}");
            }
        }
    }
}
