//! Opens the GPU of a node, if the build contains the feature `gpu`.

use std::sync::Arc;

use flotilla_node::index::{Device, Processor};

use crate::config::Gpu;

/// Returns the configured device. It never fails: the processor replaces a GPU that does not work.
pub(crate) fn open(config: &Gpu) -> Arc<dyn Device> {
    match config.device.trim() {
        "none" => Arc::new(Processor),
        "auto" | "" => detect(None, config),
        name => detect(Some(name), config),
    }
}

#[cfg(feature = "gpu")]
fn detect(name: Option<&str>, config: &Gpu) -> Arc<dyn Device> {
    Arc::new(flotilla_gpu::Gpu::open(&flotilla_gpu::Options {
        name,
        memory_bytes: config.memory_mb << 20,
        is_forced: config.force,
        clock: std::time::Instant::now,
    }))
}

#[cfg(not(feature = "gpu"))]
fn detect(name: Option<&str>, config: &Gpu) -> Arc<dyn Device> {
    if name.is_some() || *config != Gpu::default() {
        tracing::warn!(
            "ignoring the settings gpu.*, because this build has no GPU support: use a package or the image, or build with `--features gpu`"
        );
    }
    Arc::new(Processor)
}
