//! Opens the GPU of a node, if the build contains the feature `gpu`.

use std::sync::Arc;

use flotilla_node::index::{Device, Processor};

use crate::config::Gpu;

/// Returns the configured device. It never fails: the processor replaces a GPU that does not work.
pub(crate) fn open(config: &Gpu, memory_limit: u64) -> Arc<dyn Device> {
    match config.device.trim() {
        "none" => Arc::new(Processor),
        "auto" | "" => detect(None, config, memory_limit),
        name => detect(Some(name), config, memory_limit),
    }
}

#[cfg(feature = "gpu")]
fn detect(name: Option<&str>, config: &Gpu, memory_limit: u64) -> Arc<dyn Device> {
    /// A device without its own memory may use this fraction (1/n) of the memory limit.
    const SHARED_MEMORY_DIVISOR: u64 = 4;
    Arc::new(flotilla_gpu::Gpu::open(&flotilla_gpu::Options {
        name,
        memory_bytes: (config.memory_mb > 0).then_some(config.memory_mb << 20),
        shared_memory_bytes: memory_limit / SHARED_MEMORY_DIVISOR,
        is_forced: config.force,
        clock: std::time::Instant::now,
    }))
}

#[cfg(not(feature = "gpu"))]
fn detect(name: Option<&str>, config: &Gpu, _: u64) -> Arc<dyn Device> {
    if name.is_some() || *config != Gpu::default() {
        tracing::warn!(
            "ignoring the settings gpu.*, because this build has no GPU support: use a package or the image, or build with `--features gpu`"
        );
    }
    Arc::new(Processor)
}
