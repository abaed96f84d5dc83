//! Measured values that a plan shows next to the rules of thumb, with their sources.
//!
//! Each value appears in a file under `benches/results`, and a test checks this. The values are for 384 dimensions and M
//! 16; plans for other dimensions scale them and mention it. The memory for `binary` is the limit under which a process
//! still worked, including mapped files, since it reads full vectors from disk.

use super::PlanQuantization;

/// Dimensions of the measured vectors.
pub const DIMS: u64 = 384;

/// A measured value and its source.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Measurement {
    pub value: f64,
    /// Path of the results file in the repository.
    pub file: &'static str,
    /// The exact text in the results file.
    pub text: &'static str,
}

/// Memory per vector in bytes, including graph and codes.
pub const fn memory(codes: PlanQuantization) -> Measurement {
    match codes {
        PlanQuantization::None => Measurement {
            value: 1_668.783_44,
            file: "benches/results/2026-11-21-engine-P.txt",
            text: "\"bytes_per_vector\":1668.78344",
        },
        PlanQuantization::Scalar => Measurement {
            value: 4_173.0,
            file: "benches/results/2026-11-22-vectors.txt",
            text: "Size: 4,173 bytes per vector in memory with `scalar`",
        },
        PlanQuantization::Binary => Measurement {
            value: 400.0,
            file: "benches/results/2026-11-22-memory.txt",
            text: "limit 144,855,040 bytes (400 bytes per vector and 100 MiB)",
        },
    }
}

/// Measured base memory of a process without vectors, in bytes.
pub const BASE_BYTES: u64 = 100 << 20;

/// Disk space per vector in bytes, with `scalar`.
pub const DISK: Measurement = Measurement {
    value: 4_384.0,
    file: "benches/results/2026-11-22-vectors.txt",
    text: "4,384 on disk with\nrecords",
};

/// Disk space per record without vectors, in bytes.
pub const RECORD: Measurement =
    Measurement { value: 193.0, file: "benches/results/2026-11-22-records.txt", text: "bytes per row 193" };

/// Queries per second per CPU at a recall of 0.99, for the index alone with 100,000 vectors.
pub const QPS: Measurement = Measurement {
    value: 4_137.0,
    file: "benches/results/2026-11-22-quantization.txt",
    text: "recall@10 0.99: flotilla 4137 QPS/CPU-s",
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measurements_match_result_files() {
        let measurements = [
            memory(PlanQuantization::None),
            memory(PlanQuantization::Scalar),
            memory(PlanQuantization::Binary),
            DISK,
            RECORD,
            QPS,
        ];
        for measurement in measurements {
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
}
