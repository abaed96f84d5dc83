//! One comparison of a folder with its records.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem::take;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use flotilla_client::{Client, CollectionChange, CollectionSpec, Get, Patch, Record, RecordParts, WriteMode};
use flotilla_documents::process::ParserProcess;
use flotilla_documents::{
    DocumentPart, LANGUAGES_ANNOTATION, PARSER_VERSION, PART_DELIMITER, check_name, part_key, with_languages,
};
use itertools::Itertools as _;
use serde::Serialize;
use serde_json::json;

use super::fields::{self, Fields};
use super::listing::{FolderListing, ListedFile};
use super::stored::{PartState, STATE_FIELD, StoredFile, StoredFiles, content_hash};
use crate::json;
use crate::progress::Progress;

/// An interruption loses at most one batch. A larger part is a batch of its own.
const BATCH_TEXT_BYTES: usize = 100_000;
const BATCH_RECORDS: usize = 100;
/// From this number or size of new files, a run stores their words first, and the server embeds them later.
const DEFERRED_FILES_MIN: usize = 10;
const DEFERRED_BYTES_MIN: u64 = 1 << 20;
/// Each part of a file repeats them.
const STORED_WARNINGS_MAX: usize = 20;

/// The reason to skip a file without a loss.
pub const NO_TEXT: &str = "the file contains no text";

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
}

#[derive(Serialize)]
pub struct SkippedFile {
    pub file: String,
    pub reason: String,
}

/// The errors of the parser by path, so that `--watch` retries a file only after a change.
pub type ParserFailures = HashMap<String, (ListedFile, String)>;

#[derive(Default)]
struct PendingWrites {
    records: Vec<Record>,
    text_bytes: usize,
    patches: Vec<Patch>,
    /// They are deleted last, because new records can copy their vectors.
    obsolete_keys: Vec<String>,
}

pub struct IngestPass<'a> {
    client: &'a Client,
    collection: &'a str,
    spec: CollectionSpec,
    fields: &'a Fields,
    listing: Arc<FolderListing>,
    stored: StoredFiles,
    prefix: String,
    parser: ParserProcess,
    pending: PendingWrites,
    defers_embedding: bool,
    /// Whether each written file is new, by its name.
    written: HashMap<String, bool>,
    /// The fields of the records that this run has read or replaced, by key.
    replaced: HashMap<String, (Fields, PartState)>,
    progress: Progress,
    report: IngestReport,
}

impl<'a> IngestPass<'a> {
    pub async fn new(
        client: &'a Client,
        collection: &'a str,
        fields: &'a Fields,
        mut listing: FolderListing,
    ) -> anyhow::Result<Self> {
        let stored = StoredFiles::read(client, collection, &mut listing).await?;
        let prefix = stored.prefix(&listing.root);
        let unsupported_files =
            listing.unsupported.iter().map(|path| format!("{prefix}{path}")).sorted().collect();
        let unsupported = listing.unsupported.len() as u64;
        Ok(IngestPass {
            client,
            collection,
            spec: client.get_collection(collection).await?.0.spec,
            progress: Progress::new("ingest", listing.files.len() as u64).with_noun("files"),
            listing: Arc::new(listing),
            fields,
            prefix,
            stored,
            parser: ParserProcess::default(),
            pending: PendingWrites::default(),
            defers_embedding: false,
            written: HashMap::new(),
            replaced: HashMap::new(),
            report: IngestReport { unsupported, unsupported_files, ..IngestReport::default() },
        })
    }

    pub async fn run(mut self, failures: &mut ParserFailures) -> anyhow::Result<IngestReport> {
        let listing = self.listing.clone();
        listing.errors.iter().for_each(|(path, reason)| self.skip(path, reason));
        failures.retain(|path, (file, _)| listing.files.get(path) == Some(file));
        // A renamed file must copy its vectors before another file overwrites its former records.
        let (known, new): (Vec<_>, Vec<_>) =
            listing.files.iter().partition(|(path, _)| self.stored.own.contains_key(&self.name(path)));
        let new_bytes: u64 = new.iter().map(|(_, file)| file.size).sum();
        let is_large = new.len() >= DEFERRED_FILES_MIN || new_bytes >= DEFERRED_BYTES_MIN;
        // An edit waits for the model, because only that reuses the vectors of its unchanged passages.
        for (files, defers_embedding) in [(new, is_large), (known, false)] {
            self.defers_embedding = defers_embedding;
            for (path, file) in files {
                if let Some(reason) = self.update_file(path, file, failures).await? {
                    self.skip(path, &reason);
                }
                self.progress.advance(1);
            }
            self.flush().await?;
        }
        self.remove_remaining_files();
        for patches in self.pending.patches.chunks(BATCH_RECORDS) {
            self.client.patch(self.collection, patches.to_vec()).await?;
        }
        for keys in self.pending.obsolete_keys.chunks(BATCH_RECORDS) {
            self.client.delete_keys(self.collection, keys.to_vec()).await?;
        }
        self.progress.clear();
        self.report.added = self.written.values().filter(|is_new| **is_new).count() as u64;
        self.report.updated = self.written.len() as u64 - self.report.added;
        Ok(self.report)
    }

    fn name(&self, path: &str) -> String {
        format!("{}{path}", self.prefix)
    }

    fn skip(&mut self, path: &str, reason: &str) {
        let file = self.name(path);
        self.progress.print(&format!("skipped {}: {reason}", file.escape_debug()));
        self.report.skipped.push(SkippedFile { file, reason: reason.to_owned() });
    }

    fn warn(&mut self, name: &str, warnings: &[String]) {
        for reason in warnings {
            self.progress.print(&format!("incomplete {}: {}", name.escape_debug(), reason.escape_debug()));
        }
        let file = SkippedFile { file: name.to_owned(), reason: warnings.join("; ") };
        self.report.incomplete.extend((!warnings.is_empty()).then_some(file));
    }

    /// Returns the reason if it skips the file.
    async fn update_file(
        &mut self,
        path: &str,
        file: &ListedFile,
        failures: &mut ParserFailures,
    ) -> anyhow::Result<Option<String>> {
        let name = self.name(path);
        let stored = self.stored.own.remove(&name).unwrap_or_default();
        let former = stored.complete_state().filter(|state| state.folder == self.listing.root);
        let former = former.filter(|state| !state.is_outdated() && !fields::are_new(self.fields, state));
        if let Some(state) = former
            && state.has_timestamp_of(file)
        {
            self.warn(&name, &state.warnings);
            self.report.unchanged += 1;
            return Ok(None);
        }
        if let Some((_, reason)) = failures.get(path) {
            return Ok(Some(reason.clone()));
        }
        if self.stored.foreign.contains_key(&name) {
            return Ok(Some("a record from another source has this key".to_owned()));
        }
        let content = match check_name(&name).and_then(|()| self.listing.content(path)) {
            Ok(content) => content,
            Err(error) => return Ok(Some(error.to_string())),
        };
        let file_hash = content_hash(&content);
        if let Some(state) = former.filter(|state| state.file_hash == file_hash) {
            self.warn(&name, &state.warnings);
            self.update_timestamp(stored, file);
            return Ok(None);
        }
        let mut document = match self.parser.parse(file.format, &content)? {
            Ok(document) => document,
            Err(reason) => {
                failures.insert(path.to_owned(), (*file, reason.clone()));
                return Ok(Some(reason));
            }
        };
        // A file must not stop the run with a value that the collection rejects.
        document.fields.retain(|field, value| {
            let payload = json::payload_from(Fields::from_iter([(field.clone(), value.clone())]));
            let result = self.spec.check_payload("", &payload);
            result
                .map_err(|error| {
                    document.warnings.push(format!("a field of the file is not stored: {error}"))
                })
                .is_ok()
        });
        self.warn(&name, &document.warnings);
        let parts = document.parts(&name);
        if parts.is_empty() && !content.trim_ascii().is_empty() {
            self.skip(path, NO_TEXT);
        }
        self.add_languages(&parts).await;
        let state = PartState {
            folder: self.listing.root.clone(),
            path: path.to_owned(),
            size: content.len() as u64,
            modified_us: file.modified_us,
            file_hash,
            parts: parts.len(),
            parser: PARSER_VERSION,
            warnings: document.warnings.into_iter().take(STORED_WARNINGS_MAX).collect(),
            ..PartState::default()
        };
        self.write_file(parts, state, stored).await.map(|()| None)
    }

    /// A key that may only write cannot change the collection, but must still store the files.
    async fn add_languages(&mut self, parts: &[DocumentPart]) {
        let present = self.spec.annotations.get(LANGUAGES_ANNOTATION).map(String::as_str);
        let Some(languages) = with_languages(present, parts) else { return };
        let annotations = [(LANGUAGES_ANNOTATION.to_owned(), languages)].into();
        let change = CollectionChange { annotations, ..CollectionChange::default() };
        if let Err(error) = self.client.update_collection(self.collection, &change).await {
            self.progress.print(&format!("searches miss inflected words: {LANGUAGES_ANNOTATION}: {error}"));
        }
        self.spec.annotations.extend(change.annotations);
    }

    /// Saves the next run from reading the file.
    fn update_timestamp(&mut self, stored: StoredFile, file: &ListedFile) {
        self.report.unchanged += 1;
        if let Some(modified_us) = file.modified_us {
            let field = format!("{STATE_FIELD}.modified_us");
            let patches = stored.0.into_keys().map(|key| Patch::new(key).set(&field, modified_us as i64));
            self.pending.patches.extend(patches);
        }
    }

    async fn write_file(
        &mut self,
        mut parts: Vec<DocumentPart>,
        mut state: PartState,
        mut stored: StoredFile,
    ) -> anyhow::Result<()> {
        let former = self.former_fields(&state, &stored).await?;
        // An empty file keeps one record for the fields that its next text needs.
        if parts.is_empty() && former.values().any(|former| fields::own(former).next().is_some()) {
            let key = self.name(&state.path);
            parts.push(DocumentPart { payload: Fields::from_iter([("file".into(), json!(key))]), key });
            state.parts = 1;
        }
        if parts.is_empty() {
            self.report.removed += u64::from(!stored.0.is_empty());
        } else {
            self.written.insert(self.name(&state.path), stored.0.is_empty());
        }
        let hashes: Vec<String> = parts.iter().map(|part| content_hash(text_of(part).as_bytes())).collect();
        let keys = assign_keys(&self.name(&state.path), &hashes, &stored);
        for (mut part, key, text_hash) in itertools::izip!(parts, keys, hashes) {
            let bytes = text_of(&part).len();
            if self.pending.text_bytes + bytes > BATCH_TEXT_BYTES
                || self.pending.records.len() >= self.client.batch_size(BATCH_RECORDS)
            {
                self.flush().await?;
            }
            let own = former.get(&key).or(former.values().next());
            fields::combine(&mut part.payload, self.fields, own, &mut state);
            let is_new = stored.0.remove(&key).is_none();
            let mut record = Record { payload: json::payload_from(part.payload), ..Record::new(key) };
            if is_new {
                self.copy_vectors(&mut record, &text_hash).await?;
            }
            state.text_hash = text_hash;
            self.pending.records.push(record.field(STATE_FIELD, json::value_from(json!(state))));
            self.pending.text_bytes += bytes;
        }
        self.pending.obsolete_keys.extend(stored.0.into_keys());
        Ok(())
    }

    /// Returns the former payloads of a file without their texts, by key. They follow its content to a new
    /// name.
    async fn former_fields(
        &mut self,
        state: &PartState,
        stored: &StoredFile,
    ) -> anyhow::Result<BTreeMap<String, (Fields, PartState)>> {
        let is_edit = stored.state().is_none_or(|former| former.file_hash != state.file_hash);
        let moved = self.stored.moved_by_path.get(&state.path).and_then(|name| self.stored.own.get(name));
        let renamed = if is_edit { self.renamed_file(state) } else { None };
        let source = moved.filter(|_| stored.0.is_empty()).or(renamed).unwrap_or(stored).clone();
        // Another file can still receive the fields of the replaced records.
        for (key, state) in source.0.iter().chain(&stored.0) {
            if !self.replaced.contains_key(key) {
                let get = Get::new([key.as_str()]).with(RecordParts::PAYLOAD);
                for record in self.client.get(self.collection, get).await?.records {
                    let fields = record.payload.iter().filter(|(name, _)| *name != "text");
                    let fields = fields.map(|(name, value)| (name.to_string(), json::value_to(value)));
                    self.replaced.insert(key.clone(), (fields.collect(), state.clone()));
                }
            }
        }
        Ok(source
            .0
            .into_keys()
            .filter_map(|key| Some((key.clone(), self.replaced.get(&key)?.clone())))
            .collect())
    }

    /// Returns the file that had this content and no longer has it. Of several, that with the most similar
    /// path.
    fn renamed_file(&self, new: &PartState) -> Option<&StoredFile> {
        let files = self.stored.by_file_hash.get(&new.file_hash)?.iter();
        let files = files.filter_map(|file| Some((file.state()?, file)));
        let sources = files.filter(|(former, _)| self.has_lost_content(former));
        sources.max_by_key(|(former, _)| common_bytes(&former.path, &new.path)).map(|(_, file)| file)
    }

    fn has_lost_content(&self, former: &PartState) -> bool {
        let path = &former.path;
        match self.listing.files.get(path) {
            Some(file) if former.has_timestamp_of(file) => false,
            Some(_) => {
                self.listing.content(path).is_ok_and(|content| content_hash(&content) != former.file_hash)
            }
            // A run for one file does not list the others.
            None => self.listing.lacks(path) || !Path::new(&self.listing.root).join(path).exists(),
        }
    }

    /// Adds the derived vectors of a stored record with the same text.
    async fn copy_vectors(&self, record: &mut Record, text_hash: &str) -> anyhow::Result<()> {
        let Some(key) = self.stored.keys_by_text_hash.get(text_hash) else { return Ok(()) };
        let mut found =
            self.client.get(self.collection, Get::new([key.as_str()]).with(RecordParts::ALL)).await?;
        let Some(mut original) = found.records.pop() else { return Ok(()) };
        for (name, embedding) in &self.spec.embeddings {
            if embedding.text(&original.payload) == embedding.text(&record.payload) {
                record.vectors.extend(original.vectors.remove_entry(name));
            }
        }
        Ok(())
    }

    async fn flush(&mut self) -> anyhow::Result<()> {
        let mut records = take(&mut self.pending.records);
        self.pending.text_bytes = 0;
        // A rejected text, or the name of a hidden record, must not block the other files on every run.
        while let Err(error) = self.upsert(&records).await {
            let reason = error.root_cause().to_string();
            let rejected = records.iter().position(|record| {
                let causes = ["model", "the key belongs to a record outside the row filter"];
                causes.iter().any(|cause| reason.contains(&format!("record `{}`: {cause}", record.key)))
            });
            let key = records.remove(rejected.ok_or(error)?).key.to_string();
            let name = key.split(PART_DELIMITER).next().unwrap_or_default();
            if self.written.remove(name).is_some() {
                self.skip(&name[self.prefix.len()..], &reason);
            }
        }
        Ok(())
    }

    async fn upsert(&mut self, records: &[Record]) -> anyhow::Result<()> {
        let Some((first, last)) = records.first().zip(records.last()) else { return Ok(()) };
        let client = self.client.clone();
        let client = if self.defers_embedding { client.with_deferred_embedding() } else { client };
        client
            .upsert_despite_overload(self.collection, records, WriteMode::Upsert, Duration::ZERO, |error| {
                self.progress.print(&format!("waiting for the server: {error}"));
                true
            })
            .await
            .with_context(|| format!("writing the records from {} to {}", first.key, last.key))?;
        self.progress.advance(0);
        Ok(())
    }

    /// Removes the files that are deleted, or that now have another prefix because their folder has moved.
    fn remove_remaining_files(&mut self) {
        let skipped: BTreeSet<&String> = self.report.skipped.iter().map(|skipped| &skipped.file).collect();
        for file in take(&mut self.stored.own).into_values() {
            let Some(PartState { path, .. }) = file.state() else { continue };
            let is_replaced = self.listing.files.contains_key(path) && !skipped.contains(&self.name(path));
            if is_replaced || self.listing.lacks(path) {
                self.report.removed += 1;
                self.pending.obsolete_keys.extend(file.0.into_keys());
            }
        }
    }
}

/// Counts the equal bytes at the start and at the end of two paths.
fn common_bytes(a: &str, b: &str) -> usize {
    let start = a.bytes().zip(b.bytes()).take_while(|(a, b)| a == b).count();
    start + a.bytes().rev().zip(b.bytes().rev()).take_while(|(a, b)| a == b).count()
}

fn text_of(part: &DocumentPart) -> &str {
    part.payload.get("text").and_then(|text| text.as_str()).unwrap_or_default()
}

/// An unchanged part keeps its key, and so its vectors, even if the number of earlier parts changes. The key
/// of the first part is always the name of the file.
fn assign_keys(name: &str, text_hashes: &[String], stored: &StoredFile) -> Vec<String> {
    let later_parts = stored.0.iter().filter(|(key, _)| *key != name);
    let mut keys_by_hash: HashMap<_, _> = later_parts.map(|(key, part)| (&part.text_hash, key)).collect();
    let kept: Vec<Option<&String>> =
        (0..).zip(text_hashes).map(|(index, hash)| keys_by_hash.remove(hash).filter(|_| index > 0)).collect();
    let mut free = (1..).map(|number| part_key(name, number)).filter(|key| !kept.contains(&Some(key)));
    kept.iter().filter_map(|key| key.cloned().or_else(|| free.next())).collect()
}
