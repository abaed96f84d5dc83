//! The configuration of the runtime and of its models.

use std::path::PathBuf;

/// The settings that all local models of a process share.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Number of threads for each of queries, reranking and records. With 0, records use half of the cores,
    /// and the others use all cores.
    pub threads: usize,
    /// The folder for downloads. `None` selects the cache of Hugging Face's own tools.
    pub cache_dir: Option<PathBuf>,
}

/// The location of the files of a model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ModelSource {
    /// A repository on the Hugging Face hub, as `ORG/NAME` or `ORG/NAME@REVISION`.
    Hub(String),
    /// A folder with the layout of such a repository.
    Folder(PathBuf),
}

/// A model, and the settings that override its files.
#[derive(Clone, Debug)]
pub struct LocalModel {
    /// The repository or the folder.
    pub source: ModelSource,
    /// The ONNX file, relative to the source. The default is `onnx/model.onnx` or `model.onnx`.
    pub file: Option<String>,
    /// `mean`, `cls` or `last`.
    pub pooling: Option<String>,
    /// Number of tokens after which texts are cut, including the special tokens.
    pub tokens_max: Option<u32>,
    /// The default prefix of the texts of searches.
    pub query_prefix: Option<String>,
    /// The default prefix of the texts of records.
    pub passage_prefix: Option<String>,
}
