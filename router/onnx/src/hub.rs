//! Downloads from the Hugging Face hub. All functions block, and must run outside of an async runtime.
//!
//! ```text
//! CACHE/models--ORG--NAME/snapshots/COMMIT/FILE    shared with Hugging Face's tools
//! CACHE/models--ORG--NAME/flotilla/REVISION.json   the manifest of the first download
//! ```
//!
//! The manifest pins the commit. The cache's own `refs` cannot, because other programs update them.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use flotilla_models::Error;
use serde::{Deserialize, Serialize};

use crate::failure::OrFaulty;

const MANIFEST_BYTES_MAX: u64 = 16 << 20;
const FILE_BYTES_MAX: u64 = 8 << 30;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A mirror may fetch a whole file before it sends the first byte.
const READ_TIMEOUT: Duration = Duration::from_secs(120);
const CACHE_FAILURE: &str = "cannot use the folder for downloads (setting `models.cache_dir`)";

/// The hub and its cache. It does not implement `Debug`, because it contains a token.
#[derive(Clone)]
pub(crate) struct Hub {
    endpoint: String,
    token: Option<String>,
    cache: PathBuf,
    is_offline: bool,
}

/// A part of the hub's description of a revision.
#[derive(Deserialize, Serialize)]
struct Manifest {
    sha: String,
    siblings: Vec<ManifestFile>,
    #[serde(default)]
    tags: Vec<String>,
}

#[derive(Deserialize, Serialize)]
struct ManifestFile {
    rfilename: String,
}

/// One commit of a repository.
pub(crate) struct Repository {
    hub: Hub,
    /// `ORG/NAME`.
    name: String,
    folder: PathBuf,
    manifest: Manifest,
    manifest_path: PathBuf,
}

impl Hub {
    /// Reads the same environment variables as Hugging Face's tools.
    pub fn from_environment(cache_dir: Option<PathBuf>) -> Result<Hub, Error> {
        let cache = cache_dir
            .or_else(|| variable("HF_HUB_CACHE").map(PathBuf::from))
            .or_else(|| Some(Path::new(&variable("HF_HOME")?).join("hub")))
            .or_else(|| Some(Path::new(&variable("XDG_CACHE_HOME")?).join("huggingface/hub")))
            .or_else(|| Some(std::env::home_dir()?.join(".cache/huggingface/hub")));
        Ok(Hub {
            endpoint: variable("HF_ENDPOINT").unwrap_or_else(|| "https://huggingface.co".to_owned()),
            token: variable("HF_TOKEN"),
            cache: cache.ok_or("the user has no home folder").or_faulty(CACHE_FAILURE)?,
            is_offline: variable("HF_HUB_OFFLINE")
                .is_some_and(|value| ["1", "on", "true", "yes"].contains(&value.to_lowercase().as_str())),
        })
    }

    /// Resolves `ORG/NAME[@REVISION]` to its pinned commit, or else to its current commit.
    pub fn open(self, id: &str) -> Result<Repository, Error> {
        let (name, revision) = id.split_once('@').unwrap_or((id, "main"));
        if name.split('/').count() != 2 || !is_plain_path(name) || !is_plain_path(revision) {
            return Err(Error::Faulty(
                "a model on the hub has the form ORG/NAME or ORG/NAME@REVISION".into(),
            ));
        }
        let revision = revision.replace('/', "%2F");
        let folder = self.cache.join(format!("models--{}", name.replace('/', "--")));
        let manifest_path = folder.join(format!("flotilla/{revision}.json"));
        let bytes = match fs::read(&manifest_path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let mut bytes = Vec::new();
                let route = format!("api/models/{name}/revision/{revision}");
                self.download(id, &route, MANIFEST_BYTES_MAX, &mut bytes)?;
                bytes
            }
            result => result.or_faulty(CACHE_FAILURE)?,
        };
        let manifest: Manifest = serde_json::from_slice(&bytes).or_faulty("invalid list of files")?;
        if !is_plain_path(&manifest.sha) {
            return Err(Error::Faulty("the hub returned an invalid commit".to_owned()));
        }
        Ok(Repository { hub: self, name: name.to_owned(), folder, manifest, manifest_path })
    }

    /// `subject` names the download in errors.
    fn download(
        &self,
        subject: &str,
        route: &str,
        bytes_max: u64,
        target: &mut dyn Write,
    ) -> Result<(), Error> {
        let context = format!("cannot download `{subject}` from the Hugging Face hub");
        if self.is_offline {
            return Err("HF_HUB_OFFLINE is set; start once without it, or use a folder").or_faulty(&context);
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.or_faulty(&context)?.block_on(async {
            let mut response = self.get(route).await.map_err(|error| request_error(&context, error))?;
            let mut bytes = 0;
            while let Some(chunk) = response.chunk().await.map_err(|error| request_error(&context, error))? {
                bytes += chunk.len() as u64;
                if bytes > bytes_max {
                    return Err(Error::Faulty(format!("{context}: it exceeds {bytes_max} bytes")));
                }
                target.write_all(&chunk).or_faulty(CACHE_FAILURE)?;
            }
            Ok(())
        })
    }

    async fn get(&self, route: &str) -> reqwest::Result<reqwest::Response> {
        // Large files are on other hosts. A redirect to another host does not contain the token.
        let client = flotilla_models::client_builder()
            .redirect(reqwest::redirect::Policy::default())
            .connect_timeout(CONNECT_TIMEOUT)
            .read_timeout(READ_TIMEOUT)
            .build()?;
        let mut request = client.get(format!("{}/{route}", self.endpoint.trim_end_matches('/')));
        if let Some(token) = &self.token {
            request = request.bearer_auth(token.trim());
        }
        request.send().await?.error_for_status()
    }
}

impl Repository {
    /// Omits the names that are not safe in a path or a URL.
    pub fn file_names(&self) -> impl Iterator<Item = &str> {
        self.manifest.siblings.iter().map(|file| file.rfilename.as_str()).filter(|name| is_plain_path(name))
    }

    /// Returns the path of one of [`Self::file_names`] in the cache, after a download if it is missing.
    pub fn fetch(&self, file: &str) -> Result<PathBuf, Error> {
        let commit = &self.manifest.sha;
        let path = self.folder.join("snapshots").join(commit).join(file);
        self.create_once(&path, |target| {
            tracing::info!(repository = self.name, commit, file, "downloading a file of a model");
            self.hub.download(file, &format!("{}/resolve/{commit}/{file}", self.name), FILE_BYTES_MAX, target)
        })?;
        Ok(path)
    }

    /// Makes all later calls of [`Hub::open`] use this commit.
    pub fn pin(&self) -> Result<(), Error> {
        self.create_once(&self.manifest_path, |target| {
            serde_json::to_writer(target, &self.manifest).or_faulty(CACHE_FAILURE)
        })
    }

    /// Opens the repository that this one is a conversion of: its declared base model, if that has the same
    /// name. A base model with another name was trained further, possibly with another pooling.
    pub fn original(&self) -> Result<Option<Repository>, Error> {
        let bases = self.manifest.tags.iter().filter_map(|tag| tag.strip_prefix("base_model:"));
        let mut bases = bases.filter(|base| is_plain_path(base));
        let original = bases.find(|base| model_name(base) == model_name(&self.name));
        original.map(|id| self.hub.clone().open(id)).transpose()
    }

    /// Creates a file atomically, unless it exists. Of several processes, one writes and the others wait.
    fn create_once(
        &self,
        path: &Path,
        write: impl FnOnce(&mut File) -> Result<(), Error>,
    ) -> Result<(), Error> {
        // A complete cache may be read-only.
        if path.exists() {
            return Ok(());
        }
        let own_folder = self.folder.join("flotilla");
        fs::create_dir_all(&own_folder).or_faulty(CACHE_FAILURE)?;
        let lock = File::create(own_folder.join("lock")).or_faulty(CACHE_FAILURE)?;
        lock.lock().or_faulty(CACHE_FAILURE)?;
        if path.exists() {
            return Ok(());
        }
        // The name is fixed, so the next download replaces the remains of a killed process.
        let partial = own_folder.join("partial");
        let mut file = File::create(&partial).or_faulty(CACHE_FAILURE)?;
        write(&mut file).inspect_err(|_| drop(fs::remove_file(&partial)))?;
        file.sync_all().or_faulty(CACHE_FAILURE)?;
        path.parent().map_or(Ok(()), fs::create_dir_all).or_faulty(CACHE_FAILURE)?;
        fs::rename(partial, path).or_faulty(CACHE_FAILURE)
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn model_name(repository: &str) -> String {
    repository.rsplit('/').next().unwrap_or_default().to_lowercase().trim_end_matches("-onnx").to_owned()
}

/// Returns whether a path remains below its base, and needs no escapes in a URL.
pub(crate) fn is_plain_path(path: &str) -> bool {
    path.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-".contains(&byte))
        && path.split('/').all(|step| !["", ".", ".."].contains(&step))
}

fn request_error(context: &str, error: reqwest::Error) -> Error {
    match error.status().map(|status| status.as_u16()) {
        Some(status @ (401 | 403 | 404)) => Error::Faulty(format!(
            "{context}: status {status}; check the name and the revision, and HF_TOKEN for a private model"
        )),
        Some(status @ (408 | 429 | 500 | 502..)) => Error::Unavailable(format!("{context}: status {status}")),
        Some(status) => Error::Faulty(format!("{context}: status {status}")),
        None => {
            // The cause may contain an address, so only the log receives it.
            tracing::warn!(error = ?error.without_url(), "{context}");
            Error::Unavailable(format!("{context}: the connection failed"))
        }
    }
}
