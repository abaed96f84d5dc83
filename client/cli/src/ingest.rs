//! `flotilla ingest`: keeps the documents of a folder in a collection.
//!
//! The records contain the whole state, so a run can stop at any time, and the next one continues it.
//!
//! ```text
//! session   prepares the collection, and starts one pass, or with `--watch` one for each change
//! pass      compares the files with the records, and writes the differences
//! model     selects the model of a new collection
//! options   the fields and the encoding of a run
//! report    the summary
//! listing   the files of the folder
//! stored    the files in the collection
//! ```

#[cfg(feature = "documents")]
mod listing;
#[cfg(feature = "documents")]
mod model;
#[cfg(feature = "documents")]
mod options;
#[cfg(feature = "documents")]
mod pass;
#[cfg(feature = "documents")]
mod report;
#[cfg(feature = "documents")]
mod session;
#[cfg(feature = "documents")]
mod stored;

use std::path::PathBuf;

use clap::Args;

use crate::collection_name::{NAME_ID, OptionalCollection};
use crate::output::OutputFormat;
use crate::target::Target;

/// The error of a build without the feature.
pub const NOT_BUILT: &str =
    "this build cannot read documents: use a package or the image, or build with `--features documents`";

/// The error of a run that has stored everything except for this number of skipped and incomplete files.
#[derive(Debug)]
pub struct UnreadFiles(pub u64);

impl std::fmt::Display for UnreadFiles {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let files = crate::output::counted(self.0, "file");
        write!(formatter, "{files} skipped or incomplete; correct such files, or list them in .ignore")
    }
}

impl std::error::Error for UnreadFiles {}

/// Arguments of `flotilla ingest`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla ingest ./docs --data ./data
  flotilla ingest ./wiki --collection wiki --watch
  flotilla ingest ./offers --field team=sales

Omits hidden files, symbolic links, and the files in .gitignore and .ignore. Later runs write only the changes, and remove the
records of deleted files. A file that cannot be read is reported, and loses its records; the exit code is then 3.")]
#[cfg_attr(not(feature = "documents"), allow(dead_code))]
#[command(mut_arg(NAME_ID, |name| name.help("Name of the collection [default: documents]")))]
pub struct IngestArgs {
    /// Folder with documents, sheets, slides, mails, scans and source files, or one such file
    folder: PathBuf,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    collection: OptionalCollection,
    /// Embedding model of a new collection, or `none` for words alone [default: the only model of the server,
    /// or else minishlab/potion-retrieval-32M]
    #[arg(long)]
    model: Option<String>,
    /// A field for all records, such as team=sales. Can be repeated. A value that is valid JSON is read as
    /// JSON
    #[arg(long = "field", value_name = "NAME=VALUE")]
    fields: Vec<String>,
    /// Encoding of the texts that are not Unicode and declare no other one, such as windows-1251 [default: a
    /// guess, which the summary names]
    #[arg(long, value_name = "LABEL")]
    encoding: Option<String>,
    /// Follow the changes of the folder until Ctrl-C
    #[arg(long)]
    watch: bool,
    /// Format of the summary
    #[arg(long, value_enum, default_value = "table")]
    output: OutputFormat,
}

impl IngestArgs {
    /// Updates the collection, and prints a summary.
    #[cfg(feature = "documents")]
    pub async fn run(self) -> anyhow::Result<()> {
        // A pattern of the shell can expand to two folders.
        if let Some(name) = self.collection.argument()
            && self.folder != std::path::Path::new(name)
            && std::path::Path::new(name).exists()
        {
            anyhow::bail!(
                "ingest reads one folder, but `{name}` is a second path; for a collection, write {}",
                crate::shell::option("--collection", name)
            );
        }
        // A misspelled folder must not create a database.
        let listing = listing::FolderListing::read(&self.folder)?;
        let options = options::RunOptions::parse(&self.fields, self.encoding.as_deref())?;
        let client = self.target.client_with_models(self.model.as_slice()).await?;
        let collection = self.collection.given().unwrap_or("documents").to_owned();
        let mut session = session::IngestSession::new(client, collection, options, self.output);
        session.prepare_collection(self.model).await?;
        let unread = session.update(&listing, !self.watch).await?;
        if self.watch {
            session.watch(listing).await;
        }
        anyhow::ensure!(unread == 0, UnreadFiles(unread));
        Ok(())
    }

    /// Returns an error, because this build lacks the command.
    #[cfg(not(feature = "documents"))]
    pub async fn run(self) -> anyhow::Result<()> {
        anyhow::bail!(NOT_BUILT)
    }
}
