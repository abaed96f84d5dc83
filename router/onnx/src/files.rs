//! The files of a model, in a folder or on the hub.

use std::fs::{self, File};
use std::io::{BufReader, Read};
use std::path::PathBuf;

use flotilla_models::Error;
use serde::de::DeserializeOwned;

use crate::failure::OrFaulty;
use crate::hub::{Hub, Repository, is_plain_path};
use crate::options::ModelSource;

const DEFAULT_GRAPHS: [&str; 2] = ["onnx/model.onnx", "model.onnx"];
/// A model with two towers can have a graph for each.
const TOWER_GRAPHS: [&str; 4] = ["onnx/text_model.onnx", "text_model.onnx", "onnx/model.onnx", "model.onnx"];
/// The names from Transformers.js, Optimum and sentence-transformers. They must not depend on the processor,
/// because all machines of a cluster need the same weights.
const QUANTIZED_GRAPHS: [&str; 3] =
    ["onnx/model_quantized.onnx", "model_quantized.onnx", "onnx/model_quint8_avx2.onnx"];
const JSON_BYTES_MAX: u64 = 16 << 20;

/// The family of a model, which determines its files.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Transformer,
    CrossEncoder,
    /// `folder` is empty or ends with `/`. Model2Vec omits unknown tokens.
    Static {
        folder: String,
        is_model2vec: bool,
    },
    /// CLIP or SigLIP.
    Towers {
        is_siglip: bool,
    },
}

/// All names of files are relative, with `/` as the separator.
pub(crate) enum ModelFiles {
    Folder(PathBuf),
    Hub(Box<Repository>),
}

impl ModelFiles {
    pub fn open(source: &ModelSource, cache_dir: Option<PathBuf>) -> Result<ModelFiles, Error> {
        match source {
            ModelSource::Folder(folder) => {
                fs::read_dir(folder).or_faulty("cannot open its folder")?;
                Ok(ModelFiles::Folder(folder.clone()))
            }
            ModelSource::Hub(id) => {
                Ok(ModelFiles::Hub(Box::new(Hub::from_environment(cache_dir)?.open(id)?)))
            }
        }
    }

    pub fn contains(&self, name: &str) -> bool {
        match self {
            // An unreadable file must cause an error, not a default.
            ModelFiles::Folder(folder) => {
                is_plain_path(name) && folder.join(name).try_exists().unwrap_or(true)
            }
            ModelFiles::Hub(repository) => repository.file_names().any(|file| file == name),
        }
    }

    /// Returns the local path of a file, after a download if necessary.
    pub fn path(&self, name: &str) -> Result<PathBuf, Error> {
        if !self.contains(name) {
            return Err(Error::Faulty(format!("has no file `{name}`")));
        }
        match self {
            ModelFiles::Folder(folder) => Ok(folder.join(name)),
            ModelFiles::Hub(repository) => repository.fetch(name),
        }
    }

    pub fn read(&self, name: &str) -> Result<Vec<u8>, Error> {
        fs::read(self.path(name)?).or_faulty(&format!("cannot read `{name}`"))
    }

    /// Returns the default value for a missing file.
    pub fn json<T: DeserializeOwned + Default>(&self, name: &str) -> Result<T, Error> {
        if !self.contains(name) {
            return Ok(T::default());
        }
        let context = format!("cannot read `{name}`");
        let file = File::open(self.path(name)?).or_faulty(&context)?;
        serde_json::from_reader(BufReader::new(file.take(JSON_BYTES_MAX))).or_faulty(&context)
    }

    /// Returns the name of the ONNX file for texts, which is empty for a static model.
    pub fn graph<'a>(
        &self,
        configured: Option<&'a str>,
        kind: &Kind,
        is_quantized: bool,
    ) -> Result<&'a str, Error> {
        let find = |names: &[&'static str]| names.iter().copied().find(|name| self.contains(name));
        let graph = match kind {
            _ if is_quantized => {
                let graph = find(&QUANTIZED_GRAPHS).filter(|_| *kind == Kind::Transformer);
                return graph.ok_or_else(|| Error::Faulty("has no 8-bit weights".to_owned()));
            }
            Kind::Static { .. } => Some(""),
            Kind::Towers { .. } => configured.or(find(&TOWER_GRAPHS)),
            Kind::Transformer | Kind::CrossEncoder => configured.or(find(&DEFAULT_GRAPHS)),
        };
        graph.ok_or_else(|| {
            Error::Faulty(format!(
                "has no ONNX weights ({}); use a conversion of the model to ONNX, or set `file` in `models.local`",
                DEFAULT_GRAPHS.join(" or ")
            ))
        })
    }

    /// Returns the names of the files that contain the weights of a large graph.
    pub fn external_data(&self, graph: &str) -> Vec<String> {
        let first = [format!("{graph}_data"), format!("{graph}.data")];
        let further = (1..100).map(|part| format!("{graph}_data_{part}"));
        first.into_iter().chain(further).filter(|name| self.contains(name)).collect()
    }

    /// Conversions to ONNX usually omit the files of sentence-transformers. Returns the
    /// [original](Repository::original) in that case.
    pub fn pipeline(&self) -> Result<Option<ModelFiles>, Error> {
        let (ModelFiles::Hub(repository), false) = (self, self.contains("modules.json")) else {
            return Ok(None);
        };
        Ok(repository.original()?.map(Box::new).map(ModelFiles::Hub))
    }

    /// See [`Repository::pin`].
    pub fn pin(&self) -> Result<(), Error> {
        let ModelFiles::Hub(repository) = self else { return Ok(()) };
        repository.pin()
    }
}
