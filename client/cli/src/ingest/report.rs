//! The summary of a pass.

use std::collections::BTreeMap;
use std::fmt;

use itertools::Itertools as _;
use serde::Serialize;

use crate::output::counted;

const NAMED_FILES_MAX: usize = 20;

/// The numbers of files. A renamed file counts as added and as removed.
#[derive(Default, Serialize)]
pub struct IngestReport {
    pub added: u64,
    pub updated: u64,
    pub removed: u64,
    pub unchanged: u64,
    pub unsupported: u64,
    pub unsupported_files: Vec<String>,
    pub skipped: Vec<SkippedFile>,
    /// The stored files with a part that could not be read.
    pub incomplete: Vec<SkippedFile>,
    /// By the name of the file.
    pub guessed_encodings: BTreeMap<String, String>,
}

#[derive(Serialize)]
pub struct SkippedFile {
    pub file: String,
    pub reason: String,
}

impl fmt::Display for IngestReport {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let IngestReport { updated, removed, unchanged, unsupported, .. } = self;
        let added = counted(self.added, "file");
        write!(formatter, "{added} added, {updated} updated, {removed} removed, {unchanged} unchanged, ")?;
        write!(formatter, "{} skipped, {unsupported} unsupported", self.skipped.len())?;
        if !self.incomplete.is_empty() {
            write!(formatter, ", {} incomplete", self.incomplete.len())?;
        }
        let guesses = self.guessed_encodings.iter();
        let guesses = guesses.map(|(file, name)| (format!("guessed {name} (--encoding overrides it)"), file));
        let lists = self.unsupported_files.iter().map(|file| ("unsupported".to_owned(), file)).chain(guesses);
        for (label, files) in lists.into_group_map().into_iter().sorted() {
            let names = files.iter().take(NAMED_FILES_MAX).map(|name| name.escape_debug()).join(", ");
            let rest = if files.len() > NAMED_FILES_MAX { "; --output json lists all" } else { "" };
            write!(formatter, "\n{label}: {names}{rest}")?;
        }
        Ok(())
    }
}
