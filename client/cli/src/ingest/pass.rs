//! One comparison of a folder with its records.

use std::collections::HashMap;
use std::mem::take;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use flotilla_client::{
    Client, CollectionChange, CollectionSpec, FieldType, Get, Patch, Record, RecordParts, WriteMode,
};
use flotilla_documents::process::ParserProcess;
use flotilla_documents::{
    Document, DocumentPart, Fields, Format, FormerParts, LANGUAGES_ANNOTATION, LANGUAGES_BY_RECORD,
    OCR_REMEDY, PARSER_VERSION, PREVIEW_FIELD, PartState, STATE_FIELD, check_name, content_hash, has_ocr,
};
use itertools::Itertools as _;
use serde_json::json;

use super::listing::{FolderListing, ListedFile};
use super::options::RunOptions;
use super::report::{IngestReport, SkippedFile};
use super::stored::{StoredFile, StoredFiles};
use crate::json;
use crate::progress::Progress;

/// An interruption loses at most one batch. A larger file is a batch of its own.
const BATCH_TEXT_BYTES: usize = 100_000;
/// The same if no write waits for a slow model.
const FAST_BATCH_TEXT_BYTES: usize = 1 << 20;
const BATCH_RECORDS: usize = 100;
/// A file with more parts needs several writes.
const WRITE_PARTS_MAX: usize = 32;
/// From this number of new files or size of new texts, a run stores the words first, and the server embeds
/// them later.
const DEFERRED_FILES_MIN: usize = 10;
const DEFERRED_BYTES_MIN: u64 = 1 << 20;
/// Each part of a file repeats them.
const STORED_WARNINGS_MAX: usize = 20;

/// The reason to skip a file without a loss.
pub const NO_TEXT: &str = "the file contains no text";

/// The errors of the parser by path, so that `--watch` retries a file only after a change.
pub type ParserFailures = HashMap<String, (ListedFile, String)>;

#[derive(Default)]
struct PendingWrites {
    /// Each with all its parts, because the server embeds all records of a write before it stores one.
    files: Vec<PendingFile>,
    text_bytes: usize,
    patches: Vec<Patch>,
}

struct PendingFile {
    state: PartState,
    records: Vec<Record>,
    stored: StoredFile,
}

pub struct IngestPass<'a> {
    client: &'a Client,
    collection: &'a str,
    spec: CollectionSpec,
    options: &'a RunOptions,
    listing: Arc<FolderListing>,
    stored: StoredFiles,
    prefix: String,
    parser: ParserProcess,
    pending: PendingWrites,
    defers_embedding: bool,
    /// The fields of the records that this run has read or replaced, by key.
    replaced: FormerParts,
    progress: Progress,
    report: IngestReport,
}

impl<'a> IngestPass<'a> {
    pub async fn new(
        client: &'a Client,
        collection: &'a str,
        options: &'a RunOptions,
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
            options,
            prefix,
            stored,
            parser: ParserProcess::new(options.encoding),
            pending: PendingWrites::default(),
            defers_embedding: false,
            replaced: FormerParts::new(),
            report: IngestReport { unsupported, unsupported_files, ..IngestReport::default() },
        })
    }

    pub async fn run(mut self, failures: &mut ParserFailures) -> anyhow::Result<IngestReport> {
        let listing = self.listing.clone();
        self.prepare_search().await;
        listing.errors.iter().for_each(|(path, reason)| self.skip(path, reason));
        failures.retain(|path, (file, _)| listing.files.get(path) == Some(file));
        // A renamed file must copy its vectors before another file overwrites its former records.
        let (known, new): (Vec<_>, Vec<_>) =
            listing.files.iter().partition(|(path, _)| self.stored.own.contains_key(&self.name(path)));
        let new_bytes: u64 = new.iter().map(|(_, file)| file.size).sum();
        let sizes = new.iter().map(|(_, file)| (file.format, file.size)).collect();
        super::model::announce(self.client, &self.spec, &self.progress, sizes).await;
        let is_large = new.len() >= DEFERRED_FILES_MIN || new_bytes >= DEFERRED_BYTES_MIN;
        // An edit waits for the model, because only that reuses the vectors of its unchanged passages.
        for (files, defers_embedding) in [(new, is_large), (known, false)] {
            self.defers_embedding = defers_embedding;
            for (path, file) in files {
                self.update_file(path, file, failures).await?;
                self.progress.advance(1);
            }
            self.flush(false).await?;
        }
        self.remove_remaining_files().await?;
        for patches in self.pending.patches.chunks(BATCH_RECORDS) {
            self.client.patch(self.collection, patches.to_vec()).await?;
        }
        self.progress.clear();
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

    fn report_state(&mut self, state: &PartState) {
        let name = self.name(&state.path);
        for reason in &state.warnings {
            self.progress.print(&format!("incomplete {}: {}", name.escape_debug(), reason.escape_debug()));
        }
        let file = SkippedFile { file: name, reason: state.warnings.join("; ") };
        self.report.incomplete.extend((!state.warnings.is_empty()).then_some(file));
    }

    /// Lets searches find inflections, and identifiers if there is source code. It precedes the first write,
    /// so that the run remains one step of an undo. A key that may only write must still store the files.
    async fn prepare_search(&self) {
        let mut change = CollectionChange::default();
        let has_code = self.listing.files.values().any(|file| file.format == Format::Code);
        if has_code && self.spec.fields.get("text") == Some(&FieldType::TEXT) {
            change.drop_fields.push("text".to_owned());
            change.add_fields.extend(FieldType::from_name("text/code").map(|kind| ("text".to_owned(), kind)));
        } else if self
            .spec
            .annotations
            .get(LANGUAGES_ANNOTATION)
            .is_some_and(|own| own == LANGUAGES_BY_RECORD)
        {
            return;
        }
        if !self.spec.fields.contains_key("language") {
            change.add_fields.insert("language".to_owned(), FieldType::Keyword);
        }
        change.annotations.insert(LANGUAGES_ANNOTATION.to_owned(), LANGUAGES_BY_RECORD.to_owned());
        if let Err(error) = self.client.update_collection(self.collection, &change).await {
            self.progress.print(&format!("searches can miss inflected words and identifiers: {error}"));
        }
    }

    /// Whether the same file would now have other records.
    fn is_outdated(&self, state: &PartState) -> bool {
        state.parser < PARSER_VERSION
            || state.folder != self.listing.root
            || state.lacks_fields(&self.options.fields)
            || self.options.encoding.is_some_and(|own| !["", own.name()].contains(&state.encoding.as_str()))
            || (state.lacks_ocr || state.warnings.iter().any(|text| text.ends_with(OCR_REMEDY))) && has_ocr()
    }

    async fn update_file(
        &mut self,
        path: &str,
        file: &ListedFile,
        failures: &mut ParserFailures,
    ) -> anyhow::Result<()> {
        let name = self.name(path);
        if self.stored.foreign.contains_key(&name) {
            self.skip(path, "a record from another source has this key");
            return Ok(());
        }
        let stored = self.stored.own.remove(&name).unwrap_or_default();
        let former = stored.complete_state().filter(|state| !self.is_outdated(state));
        if let Some(state) = former.filter(|state| file.has_timestamp_of(state)) {
            self.report_state(state);
            self.report.unchanged += 1;
            return Ok(());
        }
        let mut state =
            PartState { folder: self.listing.root.clone(), path: path.to_owned(), ..PartState::default() };
        if let Some((_, reason)) = failures.get(path) {
            return self.withdraw(state, stored, reason).await;
        }
        let content = match check_name(&name).and_then(|()| self.listing.content(path)) {
            Ok(content) => content,
            Err(error) => return self.withdraw(state, stored, &error.to_string()).await,
        };
        state.file_hash = content_hash(&content);
        if let Some(former) = former.filter(|former| former.file_hash == state.file_hash) {
            self.report_state(former);
            self.update_timestamp(stored, file);
            return Ok(());
        }
        let mut document = match self.parser.parse(file.format, &content)? {
            Ok(document) => document,
            Err(reason) => {
                failures.insert(path.to_owned(), (*file, reason.clone()));
                return self.withdraw(state, stored, &reason).await;
            }
        };
        self.remove_rejected_fields(&mut document);
        let parts = document.parts(&name);
        if parts.is_empty() {
            return self
                .withdraw(state, stored, if content.trim_ascii().is_empty() { "" } else { NO_TEXT })
                .await;
        }
        let guessed = document.guessed_encodings.iter().join(", ");
        self.report.guessed_encodings.extend((!guessed.is_empty()).then(|| (name, guessed.clone())));
        let state = PartState {
            size: content.len() as u64,
            modified_us: file.modified_us,
            parser: PARSER_VERSION,
            lacks_ocr: file.format == Format::Image && !has_ocr(),
            warnings: document.warnings.into_iter().take(STORED_WARNINGS_MAX).collect(),
            encoding: self
                .options
                .encoding
                .filter(|_| guessed.is_empty())
                .map_or(guessed, |own| own.name().to_owned()),
            ..state
        };
        self.write_file(parts, state, stored).await
    }

    /// A file must not stop the run with a value that the collection rejects.
    fn remove_rejected_fields(&self, Document { fields, warnings, .. }: &mut Document) {
        fields.retain(|field, value| {
            let payload = json::payload_from(Fields::from_iter([(field.clone(), value.clone())]));
            let error = self.spec.check_payload("", &payload).err();
            warnings.extend(error.iter().map(|error| format!("a field of the file is not stored: {error}")));
            error.is_none()
        });
    }

    /// Removes the text of a file that has none or cannot be stored, and reports a reason that is not empty.
    /// One record remains if the next text needs its fields.
    async fn withdraw(
        &mut self,
        state: PartState,
        mut stored: StoredFile,
        reason: &str,
    ) -> anyhow::Result<()> {
        if !reason.is_empty() {
            self.skip(&state.path, reason);
        }
        let key = self.name(&state.path);
        let former = self.former_fields(&state, &stored).await?;
        let had_text = stored.0.values().any(|part| part.text_hash != content_hash(b""));
        self.report.removed += u64::from(had_text);
        if former.values().any(|(payload, state)| state.own_fields(payload).next().is_some()) {
            let mut parts = [DocumentPart { payload: Fields::from_iter([("file".into(), json!(key))]), key }];
            // Without the version of the parser, the next run reads the file again.
            let state = PartState { folder: state.folder, path: state.path, ..PartState::default() };
            state.update(&mut parts, &stored.0, &former, &self.options.fields);
            if stored.0.remove(&parts[0].key).is_none() || had_text {
                self.upsert(&parts.map(to_record), false).await?;
            }
        }
        self.delete(stored.0.into_keys().collect()).await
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
        state: PartState,
        stored: StoredFile,
    ) -> anyhow::Result<()> {
        let former = self.former_fields(&state, &stored).await?;
        state.clone().update(&mut parts, &stored.0, &former, &self.options.fields);
        let mut records = Vec::new();
        let mut bytes = 0;
        let mut new_bytes = 0;
        for part in parts {
            let text_hash = content_hash(part.text().as_bytes());
            let size = part.text().len()
                + part.payload.get(PREVIEW_FIELD).and_then(|url| url.as_str()).map_or(0, str::len);
            let is_new = !stored.0.contains_key(&part.key);
            bytes += size;
            new_bytes += if self.stored.keys_by_text_hash.contains_key(&text_hash) { 0 } else { size };
            let record = records.push_mut(to_record(part));
            if is_new {
                self.copy_vectors(record, &text_hash).await?;
            }
        }
        let is_large = new_bytes as u64 >= DEFERRED_BYTES_MIN;
        let bytes_max = if self.has_slow_model() && !self.defers_embedding {
            BATCH_TEXT_BYTES
        } else {
            FAST_BATCH_TEXT_BYTES
        };
        let count: usize = self.pending.files.iter().map(|file| file.records.len()).sum();
        if self.pending.text_bytes + bytes > bytes_max
            || count + records.len() > self.client.batch_size(BATCH_RECORDS)
        {
            self.flush(false).await?;
        }
        self.pending.files.push(PendingFile { state, records, stored });
        self.pending.text_bytes += bytes;
        if is_large { self.flush(true).await } else { Ok(()) }
    }

    /// A static model costs less than a second write.
    fn has_slow_model(&self) -> bool {
        self.spec.embeddings.values().any(|embedding| embedding.pooling != "static")
    }

    /// Returns the former payloads of a file without their texts, by key. They follow its content to a new
    /// name.
    async fn former_fields(&mut self, state: &PartState, stored: &StoredFile) -> anyhow::Result<FormerParts> {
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
        let files =
            self.stored.by_file_hash.get(&new.file_hash).filter(|_| !new.file_hash.is_empty())?.iter();
        let files = files.filter_map(|file| Some((file.state()?, file)));
        let sources = files.filter(|(former, _)| self.has_lost_content(former));
        sources.max_by_key(|(former, _)| common_bytes(&former.path, &new.path)).map(|(_, file)| file)
    }

    fn has_lost_content(&self, former: &PartState) -> bool {
        let path = &former.path;
        match self.listing.files.get(path) {
            Some(file) if file.has_timestamp_of(former) => false,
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

    /// `is_large`: whether the model would need too long for the write.
    async fn flush(&mut self, is_large: bool) -> anyhow::Result<()> {
        let mut files = take(&mut self.pending.files);
        self.pending.text_bytes = 0;
        let defers = (self.defers_embedding || is_large) && self.has_slow_model();
        let mut records = Vec::from_iter(files.iter().flat_map(|file| file.records.iter().cloned()));
        // A rejected text, or the name of a hidden record, must not block the other files on every run.
        while let Err(error) = self.upsert(&records, defers).await {
            let reason = error.root_cause().to_string();
            let rejected = files.iter().position(|file| {
                let causes = ["model", "the key belongs to a record outside the row filter"];
                let mut pairs = file.records.iter().cartesian_product(causes);
                pairs.any(|(record, cause)| reason.contains(&format!("record `{}`: {cause}", record.key)))
            });
            let PendingFile { state, records: own, stored } = files.remove(rejected.ok_or(error)?);
            records.retain(|record| own.iter().all(|other| other.key != record.key));
            self.withdraw(state, stored, &reason).await?;
        }
        for PendingFile { state, records, mut stored } in files {
            self.report_state(&state);
            *if stored.0.is_empty() { &mut self.report.added } else { &mut self.report.updated } += 1;
            stored.0.retain(|key, _| records.iter().all(|record| record.key.to_string() != *key));
            self.delete(stored.0.into_keys().collect()).await?;
        }
        Ok(())
    }

    async fn upsert(&self, records: &[Record], defers_embedding: bool) -> anyhow::Result<()> {
        let client = self.client.clone();
        let client = if defers_embedding { client.with_deferred_embedding() } else { client };
        let has_parts =
            records.iter().filter(|record| record.payload.contains_key("origin")).count() > WRITE_PARTS_MAX;
        for records in records.chunks(if has_parts { WRITE_PARTS_MAX } else { usize::MAX }) {
            client
                .upsert_despite_overload(
                    self.collection,
                    records,
                    WriteMode::Upsert,
                    Duration::ZERO,
                    |error| {
                        self.progress.print(&format!("waiting for the server: {error}"));
                        true
                    },
                )
                .await
                .with_context(|| format!("writing the records from {} on", records[0].key))?;
            self.progress.advance(0);
        }
        Ok(())
    }

    async fn delete(&self, keys: Vec<String>) -> anyhow::Result<()> {
        for keys in keys.chunks(BATCH_RECORDS) {
            self.client.delete_keys(self.collection, keys.to_vec()).await?;
        }
        Ok(())
    }

    /// Removes the files that are deleted or cannot be listed, or that now have another prefix because their
    /// folder has moved. They are last, because new records can copy their vectors.
    async fn remove_remaining_files(&mut self) -> anyhow::Result<()> {
        let mut keys = Vec::new();
        for file in take(&mut self.stored.own).into_values() {
            let Some(state) = file.state().cloned() else { continue };
            let is_missing = self.listing.lacks(&state.path);
            if is_missing
                && self.listing.errors.keys().any(|failed| Path::new(&state.path).starts_with(failed))
            {
                self.withdraw(state, file, "").await?;
            } else if is_missing || self.listing.files.contains_key(&state.path) {
                self.report.removed += 1;
                keys.extend(file.0.into_keys());
            }
        }
        self.delete(keys).await
    }
}

fn to_record(DocumentPart { key, payload }: DocumentPart) -> Record {
    Record { payload: json::payload_from(payload), ..Record::new(key) }
}

/// Counts the equal bytes at the start and at the end of two paths.
fn common_bytes(a: &str, b: &str) -> usize {
    let start = a.bytes().zip(b.bytes()).take_while(|(a, b)| a == b).count();
    start + a.bytes().rev().zip(b.bytes().rev()).take_while(|(a, b)| a == b).count()
}
