//! The arguments of `flotilla-bench engine`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

/// Arguments of `flotilla-bench engine`.
#[derive(Args, Clone, Debug)]
pub struct EngineArgs {
    /// Vectors to index, one per row (.npy).
    #[arg(long, value_name = "FILE")]
    pub vectors: PathBuf,
    /// Vectors to search for, one per row (.npy).
    #[arg(long, value_name = "FILE")]
    pub queries: PathBuf,
    /// Row numbers of each query's true neighbors, nearest first (.npy, at least `limit` columns) [default:
    /// computed by an exact scan].
    #[arg(long, value_name = "FILE")]
    pub truth: Option<PathBuf>,
    /// Number of neighbors to return.
    #[arg(long, default_value_t = 10)]
    pub limit: usize,
    /// Beam widths to measure, one result line each.
    #[arg(long, value_delimiter = ',', default_value = "16,32,64,128,256")]
    pub ef: Vec<usize>,
    /// Re-rank this many times the limit with the full vectors [default: depends on the quantization].
    #[arg(long, value_name = "TIMES")]
    pub oversampling: Option<f32>,
    /// Links per row (twice as many on the bottom layer).
    #[arg(long, default_value_t = 16)]
    pub m: u16,
    /// Effort of the index build.
    #[arg(long, default_value_t = 200)]
    pub ef_construction: u16,
    /// Distance metric.
    #[arg(long, value_enum, default_value = "cosine")]
    pub distance: DistanceName,
    /// Build threads [default: number of cores]. Searches use one thread.
    #[arg(long)]
    pub threads: Option<usize>,
    /// Quantized vectors that a search reads before the full vectors.
    #[arg(long, value_enum, default_value = "scalar")]
    pub quantization: QuantizationName,
    /// Kind of index.
    #[arg(long, value_enum, default_value = "hnsw", conflicts_with = "records")]
    pub index: IndexName,
    /// Datatype of each component. Only f32 vectors are quantized.
    #[arg(long, value_enum, default_value = "f32", conflicts_with = "records")]
    pub datatype: DatatypeName,
    /// Form of each record's vector.
    #[arg(long, value_enum, default_value = "dense")]
    pub form: FormName,
    /// Rows of the files per record and per query with `--form multi`.
    #[arg(long, value_name = "ROWS", default_value_t = 8)]
    pub members: usize,
    /// Measure an exact scan instead of the index.
    #[arg(long)]
    pub exact: bool,
    /// Number of measured passes over the queries, after one warm-up pass.
    #[arg(long, default_value_t = 3)]
    pub passes: usize,
    /// Measure a sealed segment with these records (.parquet, .jsonl; one per vector). Field types are
    /// inferred.
    #[arg(long, value_name = "FILE")]
    pub records: Option<PathBuf>,
    /// Search only records that match this filter. The truth must belong to the same filter.
    #[arg(long, value_name = "FILTER", requires = "records")]
    pub filter: Option<String>,
}

/// Command line names of distance metrics.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum DistanceName {
    /// One minus the cosine of the angle. Vectors are normalized first.
    Cosine,
    /// The negative dot product.
    Dot,
    /// Squared Euclidean distance.
    Euclidean,
}

/// Command line names of index kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum IndexName {
    /// HNSW graph.
    Hnsw,
    /// Locality-sensitive hashing.
    Lsh,
    /// No index: each search scans all vectors.
    Flat,
}

/// Command line names of datatypes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum DatatypeName {
    /// 32 bits.
    F32,
    /// 16 bits, rounded.
    F16,
    /// 8 bits, rounded. Each vector is scaled so that its largest component is 127.
    I8,
    /// One bit that is set if the component is above 0. Uses the Hamming distance.
    Bit,
}

/// Command line names of vector forms.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum FormName {
    /// One row of the file.
    Dense,
    /// The nonzero components of a row. Uses the dot product and an inverted index.
    Sparse,
    /// Several consecutive rows. Uses MaxSim.
    Multi,
}

/// Command line names of quantizations.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum QuantizationName {
    /// None: searches read full vectors.
    None,
    /// 8 bits per value, and one-bit sketches of neighbors.
    Scalar,
    /// One-bit sketches.
    Binary,
    /// Product quantization with one byte per eight values.
    Product,
}
