//! A partition's folder that a restore builds: first from files, then from pages of changes.
//!
//! All steps can be repeated after a crash. The file `STAGED` marks the end of the first phase. From then on,
//! the state machine's state in the manifest is the number of the last durable page.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::fs;
use flotilla_env::transfer::{self, IncomingFile};
use flotilla_index::Progress;
use flotilla_model::backup::BlobFile;
use flotilla_model::ids::LogIndex;
use flotilla_model::record::Key;
use flotilla_model::schema::CollectionSpec;
use roaring::RoaringBitmap;

use super::page::{self, ChangePage, KeptKeys};
use crate::io_context::IoContext;
use crate::manifest::{MANIFEST, Manifest};
use crate::{Digest, Fault, InPlace, Options, Store, StoredRow, View, digest};

const STAGED: &str = "STAGED";
/// Size at which staged rows are sealed, in bytes. It is small, because a node can stage hundreds of
/// partitions at once.
const SEAL_BYTES: usize = 8 << 20;

/// See the module.
#[derive(Debug)]
pub struct StagedFolder {
    dir: PathBuf,
    spec: Arc<CollectionSpec>,
    options: Options,
    /// The store and the number of its last page, after the first phase.
    opened: Option<(Store, u64)>,
    /// The rows of each segment in an unfinished series of [`KeptKeys`]. Nothing becomes durable during a
    /// series, so a crash repeats it as a whole.
    kept: Vec<RoaringBitmap>,
}

impl StagedFolder {
    /// Creates the folder, or continues with its content.
    pub fn open(dir: &Path, spec: Arc<CollectionSpec>, options: Options) -> Result<StagedFolder, Fault> {
        fs::create_dir_all(dir).at_path(dir)?;
        // Graphs are built after the restore, while the collection already answers reads.
        let options = Options { seal_bytes: SEAL_BYTES, graph_rows_min: usize::MAX, ..options };
        let mut folder = StagedFolder { dir: dir.to_owned(), spec, options, opened: None, kept: Vec::new() };
        if fs::exists(&dir.join(STAGED)).at_path(dir)? {
            folder.open_store()?;
        }
        Ok(folder)
    }

    /// Returns the number of the last applied page; `None` while the folder accepts files.
    pub fn sequence(&self) -> Option<u64> {
        self.opened.as_ref().map(|(_, sequence)| *sequence)
    }

    /// Returns the files with their present lengths.
    pub fn files(&self) -> Result<Vec<BlobFile>, Fault> {
        let paths = fs::read_tree(&self.dir).at_path(&self.dir)?.files.into_iter();
        let files = paths.map(|path| Ok(BlobFile { bytes: fs::open(&self.dir.join(&path))?.len()?, path }));
        files.collect::<std::io::Result<_>>().at_path(&self.dir)
    }

    /// Writes a piece of a file. Does nothing after the first phase, because the piece then is a repetition.
    ///
    /// # Errors
    /// [`Fault::Damaged`] if no partition's folder contains such a path, or if the piece would leave a gap.
    pub fn write(&self, file: &str, offset: u64, data: &[u8]) -> Result<(), Fault> {
        if !is_partition_file(file) {
            return Err(Fault::damaged(&self.dir, 0, format!("{file:?} is not a file of a partition")));
        }
        if self.opened.is_some() {
            return Ok(());
        }
        let path = self.dir.join(file);
        path.parent().into_iter().try_for_each(fs::create_dir_all).at_path(&path)?;
        let file = IncomingFile::open(&path).at_path(&path)?;
        let len = file.received().at_path(&path)?;
        if len < offset {
            return Err(Fault::damaged(&path, len, "a piece of the file is missing"));
        }
        file.write(offset, data).at_path(&path)
    }

    /// Ends the first phase: makes the files durable, verifies them and opens the store.
    fn store(&mut self) -> Result<&mut (Store, u64), Fault> {
        if self.opened.is_none() {
            transfer::sync_tree(&self.dir).at_path(&self.dir)?;
            if fs::exists(&self.dir.join(MANIFEST)).at_path(&self.dir)? {
                // Opening a store ignores damaged graphs, but a restore must not hide damage.
                for entry in Manifest::read(&self.dir)?.segments {
                    let dir = crate::store::segment_dir(&self.dir, entry.number);
                    entry.graphs.iter().try_for_each(|graph| graph.file.verify(&dir))?;
                }
            }
            Store::open(&self.dir, self.spec.clone(), self.options)?.0.verify()?;
            fs::write_atomic(&self.dir.join(STAGED), &[]).at_path(&self.dir)?;
            self.open_store()?;
        }
        self.opened.as_mut().ok_or(Fault::Cancelled)
    }

    fn open_store(&mut self) -> Result<(), Fault> {
        let (store, restored) = Store::open(&self.dir, self.spec.clone(), self.options)?;
        store.declare_vectors(restored.applied, &self.spec.vector_slots);
        store.publish(restored.applied);
        // Any other state is that of `finish`, after which no page follows.
        let finished = if restored.machine.is_empty() { 0 } else { u64::MAX };
        let sequence = restored.machine[..].try_into().map_or(finished, u64::from_le_bytes);
        self.opened = Some((store, sequence));
        Ok(())
    }

    /// Applies the page with this number, unless it was applied already.
    ///
    /// # Errors
    /// [`Fault::Damaged`] if an earlier page is missing, or if a row does not fit the collection.
    pub fn apply(&mut self, sequence: u64, page: ChangePage) -> Result<(), Fault> {
        if !self.is_next(sequence)? {
            return Ok(());
        }
        if !self.kept.is_empty() {
            return Err(page::damaged("the kept keys before it are incomplete".to_owned()));
        }
        let (store, last) = self.store()?;
        let keys: Option<Vec<Key>> = page.deleted.iter().map(|key| Key::from_bytes(key)).collect();
        let keys = keys.filter(|_| page.written.iter().all(|row| row.decode().is_ok()));
        let keys = keys.ok_or_else(|| page::damaged("a key or a payload is invalid".to_owned()))?;
        let index = store.view().at.saturating_add(1);
        store.delete(index, &keys)?;
        store.upsert(index, page.written)?;
        store.publish(index);
        let mut patches = page.patched.iter().peekable();
        while patches.peek().is_some() {
            let view = store.view();
            let mut rows: Vec<StoredRow> = Vec::new();
            // A small page can patch many large records, and one of them several times.
            while let Some(patch) = patches
                .next_if(|next| rows.len() < PATCHES_PER_WRITE && rows.iter().all(|row| row.key != next.key))
            {
                let [_, row] = patch.apply(&view)?;
                row.decode().map_err(|_| page::damaged("a patched payload is invalid".to_owned()))?;
                rows.push(row);
            }
            store.upsert_with(view.at.saturating_add(1), rows, Some(&InPlace::new(true)))?;
            store.publish(view.at.saturating_add(1));
            // After a crash the page is repeated, and a patch has the same result again.
            seal_if_full(store, *last)?;
        }
        *last = sequence;
        seal_if_full(store, sequence)
    }

    /// Applies a page of kept keys like [`StagedFolder::apply`]. The last page of a series deletes the other
    /// records.
    pub fn keep(&mut self, sequence: u64, page: &KeptKeys) -> Result<(), Fault> {
        if !self.is_next(sequence)? {
            return Ok(());
        }
        let view = self.view()?;
        let mut kept = std::mem::take(&mut self.kept);
        assert!(kept.is_empty() || kept.len() == view.len(), "the segments stay the same during a series");
        kept.resize(view.len(), RoaringBitmap::new());
        for key in &page.keys {
            let found = Key::from_bytes(key).map(|key| view.find(&key)).transpose()?.flatten();
            let (ordinal, row) = found.ok_or_else(|| page::damaged("a kept record is missing".to_owned()))?;
            kept[ordinal].insert(row);
        }
        let (store, last) = self.store()?;
        *last = sequence;
        let Some(covered) = &page.covered else {
            self.kept = kept;
            return Ok(());
        };
        let index = view.at.saturating_add(1);
        for (segment, kept) in view.segments().zip(kept) {
            for row in segment.live_rows().filter(|row| !kept.contains(*row)) {
                let key = segment.key(row)?;
                if covered.contains(&key.to_bytes()) {
                    store.delete(index, &[key])?;
                }
            }
        }
        store.publish(index);
        Ok(())
    }

    /// Returns false if the page with this number was applied already. Fails if an earlier page is missing.
    fn is_next(&mut self, sequence: u64) -> Result<bool, Fault> {
        match self.store()?.1 {
            last if sequence > last.saturating_add(1) => {
                Err(page::damaged(format!("page {sequence} cannot follow page {last}")))
            }
            last => Ok(sequence > last),
        }
    }

    /// Returns the records so far. Ends the first phase.
    pub fn view(&mut self) -> Result<View, Fault> {
        Ok(self.store()?.0.view())
    }

    /// Makes all records durable. `machine` encodes the state machine's state for a log index and a rolling
    /// digest.
    ///
    /// The log of the partition starts at `index_min` or later, and above all restored versions, so that new
    /// versions differ from them.
    pub fn finish(
        mut self,
        index_min: LogIndex,
        machine: impl FnOnce(LogIndex, Digest) -> Result<Vec<u8>, Fault>,
    ) -> Result<(), Fault> {
        let (store, _) = self.store()?;
        while store.seal()?.is_some() {}
        let view = store.view();
        let versions =
            view.segments().flat_map(|segment| segment.live_rows().map(move |row| segment.version(row)));
        let index = versions.fold(view.at, u64::max).saturating_add(1).max(index_min);
        if !store.freeze(index, machine(index, digest::recount(&view)?)?) {
            return Err(Fault::damaged(store.manifest_path(), 0, "no log index is left"));
        }
        store.seal().map(drop)
    }
}

/// Makes the records durable with the number of the last complete page, if they fill the memory.
fn seal_if_full(store: &Store, sequence: u64) -> Result<(), Fault> {
    if store.needs_seal() {
        store.freeze(store.view().at, sequence.to_le_bytes().to_vec());
        while store.seal()?.is_some() {}
        while store.fold_patches(Duration::ZERO, &Progress::new())? {}
        // Each write looks for its key in all segments, so their number must stay small.
        while store.status().segments > SEGMENTS_MAX && store.compact(&Progress::new())? {}
    }
    Ok(())
}

const PATCHES_PER_WRITE: usize = 64;
/// Number of staged segments above which they are merged.
const SEGMENTS_MAX: u64 = 64;

/// Whether the path is `MANIFEST`, `seg-N/NAME` or `seg-N/payload/NAME`. Such a path never leaves the folder.
fn is_partition_file(path: &str) -> bool {
    match path.split('/').collect::<Vec<_>>()[..] {
        [name] => name == MANIFEST,
        [segment, name] | [segment, "payload", name] => {
            crate::store::segment_number(segment).is_some() && is_file_name(name)
        }
        _ => false,
    }
}

fn is_file_name(name: &str) -> bool {
    name.len() <= 128
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
        && flotilla_env::names::is_portable(name)
}
