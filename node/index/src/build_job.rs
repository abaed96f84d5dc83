//! A complete description of an index build, so that another process can run it.

use std::fmt;

use crate::any_index::IndexBuildParams;
use crate::clusters::BaseIndex;
use crate::{AnyIndex, BuildInput, Calibration, Cancelled, Clusters, VectorIndex as _};

/// How an index is built.
#[derive(Clone, Copy, Debug)]
pub enum BuildMethod<'a> {
    /// From the rows alone.
    New(IndexBuildParams),
    /// See [`Clusters::build_coarse`].
    Coarse,
    /// See [`Clusters::update`].
    Update(BaseIndex<'a>),
}

/// One build.
#[derive(Clone, Copy, Debug)]
pub struct BuildJob<'a> {
    /// The rows, and the resources of a build in this process.
    pub input: BuildInput<'a>,
    /// Determines the kind of the index.
    pub method: BuildMethod<'a>,
    /// The approximate memory of the build without its rows, in bytes. The index is smaller.
    pub memory_bytes: u64,
}

/// Decides where builds run.
pub trait BuildDispatcher: fmt::Debug + Send + Sync {
    /// Returns an index like that of [`BuildJob::run`], and blocks until then.
    fn dispatch(&self, job: BuildJob<'_>) -> Result<AnyIndex, Cancelled>;
}

impl BuildJob<'_> {
    /// Like [`BuildJob::run`], through the dispatcher of the progress if it has one.
    pub fn dispatch(self) -> Result<AnyIndex, Cancelled> {
        self.input
            .progress
            .dispatcher
            .as_ref()
            .map_or_else(|| self.run(), |dispatcher| dispatcher.dispatch(self))
    }

    /// Builds and calibrates the index in this process.
    ///
    /// # Errors
    /// [`Cancelled`] if the progress of the input was cancelled before the end.
    pub fn run(self) -> Result<AnyIndex, Cancelled> {
        let mut index = match self.method {
            BuildMethod::New(params) => AnyIndex::build(self.input, &params)?,
            BuildMethod::Coarse => AnyIndex::Clusters(Clusters::build_coarse(self.input)?),
            BuildMethod::Update(base) => AnyIndex::Clusters(Clusters::update(self.input, base)?),
        };
        if index.calibration() == Calibration::default() {
            index.calibrate(self.input)?;
        }
        Ok(index)
    }
}
