//! The reasons for which the processor replaces the GPU.

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Fallback {
    #[error("no GPU was found")]
    NoDevice,
    #[error("gpu.device is {name:?}, but the devices are {found:?}")]
    UnknownName { name: String, found: Vec<String> },
    #[error("the GPU returned a wrong result for {0}")]
    WrongResult(String),
    #[error("the GPU was lost: {0}")]
    Lost(String),
    #[error("the GPU has no free memory for a submission")]
    OutOfMemory,
    #[error("the data does not fit into the free memory of the GPU, or into gpu.memory_mb")]
    OverBudget,
    #[error("the upload of the segment is not complete")]
    Uploading,
    #[error("the kernels do not support the vectors")]
    Unsupported,
    #[error("rows beyond the finalists may be tied with the hits")]
    Ties,
}

impl Fallback {
    /// Returns the value of the label `reason` in the metrics.
    pub fn label(&self) -> &'static str {
        match self {
            Self::NoDevice | Self::UnknownName { .. } => "no_device",
            Self::WrongResult(_) => "wrong_result",
            Self::Lost(_) => "lost",
            Self::OutOfMemory | Self::OverBudget => "memory",
            Self::Uploading => "uploading",
            Self::Unsupported => "unsupported",
            Self::Ties => "ties",
        }
    }

    /// Whether the device must not be used again.
    pub fn is_permanent(&self) -> bool {
        matches!(self, Self::WrongResult(_) | Self::Lost(_) | Self::OutOfMemory)
    }

    pub fn wrong_scan() -> Fallback {
        Fallback::WrongResult("a scan".to_owned())
    }

    /// Joins the lines of a message of wgpu, for the log.
    pub fn lost(error: impl ToString) -> Fallback {
        Fallback::Lost(error.to_string().split_whitespace().collect::<Vec<_>>().join(" "))
    }
}
