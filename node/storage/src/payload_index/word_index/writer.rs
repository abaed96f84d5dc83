//! Merges word indexes, and writes them to memory or to files. A merge joins the lists without reading any
//! text, and returns the same bytes as indexing all rows at once.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flotilla_env::fs;
use flotilla_model::record::Payload;

use super::super::directory::VerifiedFile;
use super::builder::{TextField, WordIndexBuilder};
use super::dictionary::Dictionary;
use super::sections::{ByteSink, FORMS, HIDDEN, SEVERAL, SectionWriter, TERMS};
use super::{IN_MEMORY, WordIndex};
use crate::Fault;
use crate::io_context::IoContext;

/// Writes the index of any number of rows with limited memory. The caller decides when to move the collected
/// rows to a temporary file.
pub(crate) struct WordIndexWriter {
    field: TextField,
    path: PathBuf,
    builder: WordIndexBuilder,
    parts: Vec<Arc<WordIndex>>,
}

impl WordIndexWriter {
    /// The temporary files have the name of `path` with a number.
    pub(crate) fn new(field: TextField, path: PathBuf) -> WordIndexWriter {
        WordIndexWriter { builder: WordIndexBuilder::new(&field), field, path, parts: Vec::new() }
    }

    pub(crate) fn add(&mut self, payload: &Payload) {
        self.builder.add(payload);
    }

    /// Estimates the memory for the rows since the last part, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.builder.bytes()
    }

    /// Moves the collected rows to a temporary file.
    pub(crate) fn end_part(&mut self) -> Result<(), Fault> {
        let path = self.path.with_added_extension(self.parts.len().to_string());
        self.parts.push(Arc::new(in_temporary_file(&path, |sink, path| self.builder.write(sink, path))?));
        self.builder = WordIndexBuilder::new(&self.field);
        Ok(())
    }

    /// Writes the index to its path. The caller syncs the file.
    pub(crate) fn finish(&self) -> Result<(), Fault> {
        write_file(&self.path, |sink| self.write(sink, Some(&self.path)))
    }

    /// Returns the index without keeping a file: in memory, if all rows are.
    pub(crate) fn finish_temporary(&self) -> Result<WordIndex, Fault> {
        if self.parts.is_empty() {
            self.builder.finish()
        } else {
            in_temporary_file(&self.path, |sink, path| self.write(sink, path))
        }
    }

    fn write(&self, sink: &mut ByteSink<'_>, path: Option<&Path>) -> Result<(), Fault> {
        if self.parts.is_empty() {
            return self.builder.write(sink, path);
        }
        let mut parts = self.parts.clone();
        parts.push(Arc::new(self.builder.finish()?));
        merge(&parts, sink, path)
    }
}

impl WordIndexBuilder {
    /// Returns the index of the rows so far, in memory.
    pub(crate) fn finish(&self) -> Result<WordIndex, Fault> {
        in_memory(|sink| self.write(sink, None))
    }
}

impl WordIndex {
    /// Returns the index of the rows of all parts in this order, in memory. Fails soon after `is_obsolete`
    /// returns true.
    pub(crate) fn merge(
        parts: &[Arc<WordIndex>],
        is_obsolete: &dyn Fn() -> bool,
    ) -> Result<WordIndex, Fault> {
        in_memory(|sink| {
            merge(parts, &mut |bytes| if is_obsolete() { Err(Fault::Cancelled) } else { sink(bytes) }, None)
        })
    }
}

/// Like [`WordIndex::merge`]. The caller syncs the file.
pub(crate) fn merge_to_file(parts: &[Arc<WordIndex>], path: &Path) -> Result<(), Fault> {
    write_file(path, |sink| merge(parts, sink, Some(path)))
}

fn in_memory(write: impl FnOnce(&mut ByteSink<'_>) -> Result<(), Fault>) -> Result<WordIndex, Fault> {
    let mut bytes = Vec::new();
    write(&mut |part| {
        bytes.extend_from_slice(part);
        Ok(())
    })?;
    bytes.shrink_to_fit();
    WordIndex::open(Path::new(IN_MEMORY), VerifiedFile::in_memory(bytes))
}

fn write_file(path: &Path, write: impl FnOnce(&mut ByteSink<'_>) -> Result<(), Fault>) -> Result<(), Fault> {
    let mut file = fs::create(path).at_path(path)?;
    write(&mut |bytes| file.write_all(bytes).at_path(path))
}

/// The file loses its name at once, and its space when the index is dropped. Reads must also work on a full
/// disk, so the index is in memory if the file cannot be written.
fn in_temporary_file(
    path: &Path,
    write: impl Fn(&mut ByteSink<'_>, Option<&Path>) -> Result<(), Fault>,
) -> Result<WordIndex, Fault> {
    let file = write_file(path, |sink| write(sink, Some(path)))
        .and_then(|()| VerifiedFile::unverified(path).at_path(path));
    // A file that remains is never read, and is removed with its segment.
    let _ = fs::remove_file(path);
    file.map_or_else(|_| in_memory(|sink| write(sink, None)), |file| WordIndex::open(path, file))
}

fn merge(parts: &[Arc<WordIndex>], sink: &mut ByteSink<'_>, path: Option<&Path>) -> Result<(), Fault> {
    let mut lengths = Vec::new();
    let mut bases = Vec::with_capacity(parts.len());
    for part in parts {
        bases.push(lengths.len() as u32);
        lengths.extend(part.lengths()?.0.iter().map(|length| u16::from_le_bytes(*length)));
    }
    let mut sections = SectionWriter::new(&lengths, sink, path);
    for section in [SEVERAL, HIDDEN] {
        for (part, base) in parts.iter().zip(&bases) {
            sections.list.add_list(part.list(part.section(section)?)?, *base);
        }
        sections.end_marks();
    }
    let mut has_terms = false;
    for part in parts {
        has_terms |= part.dictionary(TERMS)?.len() > 0;
    }
    // By part and by the ordinal of a form in it: the ordinal in the result. Only terms refer to it.
    let mut new_ordinals = vec![Vec::new(); parts.len()];
    let mut ordinal = 0;
    for_each_word(parts, FORMS, |form, values| {
        for (part, value) in values {
            sections.list.add_list(parts[*part].list_in(FORMS, value.clone())?, bases[*part]);
            if has_terms {
                new_ordinals[*part].push(ordinal);
            }
        }
        ordinal += 1;
        sections.end_form(form)
    })?;
    sections.end_dictionary()?;
    for_each_word(parts, TERMS, |term, values| {
        let mut forms: Vec<u32> = Vec::new();
        for (part, value) in values {
            let (old_ordinals, _) = parts[*part].term_entry(value.clone())?;
            forms.extend(old_ordinals.into_iter().filter_map(|old| new_ordinals[*part].get(old as usize)));
        }
        forms.sort_unstable();
        forms.dedup();
        for (part, value) in values.iter().filter(|_| forms.len() > 1) {
            sections
                .list
                .add_list(parts[*part].list_in(TERMS, value.clone())?.without_positions(), bases[*part]);
        }
        sections.end_term(term, &forms)
    })?;
    sections.end_dictionary()?;
    sections.finish()
}

/// Visits the words of one dictionary of all parts in ascending order, each with the parts that contain it
/// and its value in them.
fn for_each_word(
    parts: &[Arc<WordIndex>],
    section: usize,
    mut visit: impl FnMut(&[u8], &[(usize, std::ops::Range<usize>)]) -> Result<(), Fault>,
) -> Result<(), Fault> {
    let dictionaries: Vec<Dictionary<'_>> =
        parts.iter().map(|part| part.dictionary(section)).collect::<Result<_, _>>()?;
    let filled = dictionaries.iter().enumerate().filter(|(_, dictionary)| dictionary.len() > 0);
    let mut heads: BinaryHeap<_> =
        filled.map(|(part, dictionary)| Reverse((dictionary.word(0), part, 0))).collect();
    let mut values = Vec::with_capacity(parts.len());
    while let Some(Reverse((word, part, ordinal))) = heads.pop() {
        values.push((part, dictionaries[part].value(ordinal)));
        if ordinal + 1 < dictionaries[part].len() {
            heads.push(Reverse((dictionaries[part].word(ordinal + 1), part, ordinal + 1)));
        }
        if heads.peek().is_none_or(|Reverse((next, ..))| *next != word) {
            visit(word, &values)?;
            values.clear();
        }
    }
    Ok(())
}
