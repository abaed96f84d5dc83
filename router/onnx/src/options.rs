//! The configuration of the runtime and of its models.

use std::path::PathBuf;

use flotilla_models::Error;

/// Converts a file to the red, green and blue bytes of each pixel, row by row. It may block.
pub type PictureDecoder = fn(&[u8], PictureShape) -> Result<Vec<u8>, Error>;

/// The size in which a model reads a picture.
#[derive(Clone, Copy, Debug)]
pub struct PictureShape {
    /// In pixels.
    pub width: u32,
    /// In pixels.
    pub height: u32,
    /// The model reads the middle of the picture, scaled to this short side. `None`: all of it, stretched.
    pub short_side: Option<u32>,
    /// Otherwise, the filter is bilinear.
    pub is_bicubic: bool,
}

/// The settings that all local models of a process share.
#[derive(Clone, Debug)]
pub struct Options {
    /// Number of threads for each of queries, reranking and records. With 0, records use half of the cores,
    /// and the others use all cores.
    pub threads: usize,
    /// The folder for downloads. `None` selects the cache of Hugging Face's own tools.
    pub cache_dir: Option<PathBuf>,
    /// For the models that read pictures.
    pub decoder: PictureDecoder,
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
