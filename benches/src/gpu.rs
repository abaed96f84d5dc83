//! `flotilla-bench gpu` compares the results and the speed of a GPU with those of one core.

#[cfg(feature = "gpu")]
mod comparison;

use std::num::NonZeroUsize;
use std::path::PathBuf;

#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  flotilla-bench gpu
  flotilla-bench gpu --device nvidia --vectors base.npy --queries query.npy --query-count 1000")]
#[cfg_attr(not(feature = "gpu"), allow(dead_code))]
pub(super) struct GpuArgs {
    /// A part of the name of the device; default: the best device that is not software
    #[arg(long)]
    device: Option<String>,
    /// File with the vectors; default: random vectors with 384 dimensions
    #[arg(long, requires = "queries")]
    vectors: Option<PathBuf>,
    /// File with the queries
    #[arg(long, requires = "vectors")]
    queries: Option<PathBuf>,
    /// Maximum number of vectors
    #[arg(long, default_value = "100000")]
    rows: NonZeroUsize,
    /// Maximum number of queries
    #[arg(long, default_value = "64")]
    query_count: NonZeroUsize,
    /// Queries per call; a server combines up to 64 of one request
    #[arg(long, default_value = "64")]
    batch: NonZeroUsize,
    /// Hits per query
    #[arg(long, default_value_t = 10)]
    limit: u16,
}

#[cfg(not(feature = "gpu"))]
impl GpuArgs {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        anyhow::bail!("this build has no GPU support: build with `--features gpu`")
    }
}
