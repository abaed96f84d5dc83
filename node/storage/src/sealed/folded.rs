//! Folded patches: the changed fields of all rows of a sealed segment, written and indexed again.
//!
//! A fold adds the folder `fields.<number>` with a [`FieldGroup`]. It has the layout of a segment without
//! keys and vectors. The newest folder also has the write index, the version and the expiry time of each
//! row. The other files of the segment stay as they are, and so do its name and its objects.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flotilla_env::fs;
use flotilla_model::ids::LogIndex;
use flotilla_model::schema::FieldType;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::damage::FileCursor;
use super::draft::{CANCEL_CHECK_ROWS, write_row_numbers};
use super::expiry_times::{EXPIRIES, ExpiryTimes};
use super::file::FileEntry;
use super::row_numbers::RowNumbers;
use super::versions::RowVersions;
use super::{DraftOptions, HEADER, PAYLOAD_DIR, SealedSegment, SegmentHeader, payload_dir};
use crate::Fault;
use crate::field_changes::{collect_payload, root_of};
use crate::filter_cache::FilterCache;
use crate::io_context::IoContext;
use crate::patches::{PatchLog, PatchedView};
use crate::payload_index::{self, FieldGroup, PayloadIndex, Payloads, VerifyMode};
use crate::payload_reader::{FieldCallback, skip_value};

/// Maximum number of groups of a segment. A read of a whole payload visits each one.
const GROUPS_MAX: usize = 4;
/// The size of a payload without values in the file of a group, in bytes.
const EMPTY_PAYLOAD_BYTES: usize = 6;

/// The folded patches in the manifest.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct FoldedEntry {
    /// The number and the roots of each group, the oldest first.
    groups: Vec<(u64, BTreeSet<String>)>,
    /// The lowest [overwrite index](crate::patches::Patch::overwrite_index) of the patches.
    pub first: LogIndex,
}

impl FoldedEntry {
    pub fn folder_names(&self) -> impl Iterator<Item = String> {
        self.groups.iter().map(|(number, _)| folder_name(*number))
    }
}

fn folder_name(number: u64) -> String {
    format!("fields.{number}")
}

/// The folder of a group. It is removed after its last user has ended.
#[derive(Debug)]
pub(crate) struct GroupFolder {
    pub dir: PathBuf,
    header: SegmentHeader,
    group: Arc<FieldGroup>,
    pub(super) checked: Mutex<FileCursor>,
}

impl GroupFolder {
    /// Returns the path of the folder with this number in the folder of a segment.
    pub fn path(segment_dir: &Path, number: u64) -> PathBuf {
        segment_dir.join(folder_name(number))
    }

    fn open(dir: PathBuf, rows: u32, roots: BTreeSet<String>) -> Result<Arc<GroupFolder>, Fault> {
        let header = SegmentHeader::read(&dir)?;
        header.files.iter().try_for_each(|entry| entry.check_len(&dir))?;
        let index = PayloadIndex::open(&payload_dir(&dir), &header.fields, rows, VerifyMode::OnFirstRead)?;
        let group = Arc::new(FieldGroup { roots, index });
        Ok(Arc::new(GroupFolder { dir, header, group, checked: Mutex::default() }))
    }

    pub(super) fn files(&self) -> &[FileEntry] {
        &self.header.files
    }

    fn bytes(&self) -> u64 {
        self.files().iter().map(|file| file.len).sum()
    }

    fn link_into(&self, segment_dir: &Path) -> Result<(), Fault> {
        let target = GroupFolder::path(segment_dir, self.header.number);
        fs::create_dir_all(&payload_dir(&target)).at_path(&target)?;
        for name in self.files().iter().map(|file| file.name.as_str()).chain([HEADER]) {
            fs::hard_link(&self.dir.join(name), &target.join(name)).at_path(&target)?;
        }
        [&payload_dir(&target), &target].into_iter().try_for_each(|dir| fs::sync_dir(dir).at_path(dir))
    }
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Folded {
    /// The oldest is first.
    pub folders: Vec<Arc<GroupFolder>>,
    pub(super) groups: Vec<Arc<FieldGroup>>,
    pub(super) versions: RowVersions,
    pub(super) expiring: Option<ExpiryTimes>,
    /// Replaces the cache of the segment.
    pub(super) filters: FilterCache,
    pub(super) first: LogIndex,
}

impl Folded {
    pub(super) fn open(segment: &SealedSegment, entry: &FoldedEntry) -> Result<Folded, Fault> {
        let folders = entry.groups.iter().map(|(number, roots)| {
            GroupFolder::open(GroupFolder::path(segment.dir(), *number), segment.rows(), roots.clone())
        });
        Folded::new(segment, folders.collect::<Result<_, _>>()?, entry.first)
    }

    fn new(
        segment: &SealedSegment,
        folders: Vec<Arc<GroupFolder>>,
        first: LogIndex,
    ) -> Result<Folded, Fault> {
        let newest = folders.last().filter(|folder| folder.header.rows == segment.rows());
        let GroupFolder { dir, header, .. } =
            &**newest.ok_or_else(|| Fault::damaged(segment.dir(), 0, "its folded patches lack rows"))?;
        Ok(Folded {
            groups: folders.iter().map(|folder| folder.group.clone()).collect(),
            versions: RowVersions::open(dir, header)?,
            expiring: RowNumbers::open_optional(dir, header, EXPIRIES)?.map(ExpiryTimes::new),
            filters: FilterCache::new(segment.rows(), segment.files.columns.len()),
            folders,
            first,
        })
    }

    pub(super) fn entry(&self) -> FoldedEntry {
        let groups = self.folders.iter().map(|folder| (folder.header.number, folder.group.roots.clone()));
        FoldedEntry { groups: groups.collect(), first: self.first }
    }

    /// Size of the files, in bytes.
    pub fn bytes(&self) -> u64 {
        self.folders.iter().map(|folder| folder.bytes()).sum()
    }

    /// Approximate size of the values in the files, in bytes.
    pub(super) fn value_bytes(&self) -> usize {
        let sizes = self.folders.iter().map(|folder| {
            let overhead = EMPTY_PAYLOAD_BYTES * folder.header.rows as usize;
            folder.group.index.file.total_bytes().saturating_sub(overhead)
        });
        sizes.sum()
    }

    /// Whether a group lacks the index of one of these fields.
    pub(super) fn lacks_index(&self, fields: &BTreeMap<String, FieldType>) -> bool {
        fields.iter().any(|(path, kind)| {
            let newest = self.folders.iter().rev().find(|folder| folder.group.roots.contains(root_of(path)));
            newest.is_some_and(|folder| folder.header.fields.get(path) != Some(kind))
        })
    }

    /// Creates hard links to all files in the folder of another segment.
    pub(super) fn link_into(&self, segment_dir: &Path) -> Result<(), Fault> {
        self.folders.iter().try_for_each(|folder| folder.link_into(segment_dir))
    }
}

/// Returns the folders that a new group with these roots leaves in use. If they are too many, it takes over
/// the roots of the smallest one.
fn remaining_folders(folders: &[Arc<GroupFolder>], roots: &mut BTreeSet<String>) -> Vec<Arc<GroupFolder>> {
    let mut hidden = roots.clone();
    let mut remaining = Vec::new();
    for folder in folders.iter().rev() {
        let own: Vec<String> = folder.group.roots.difference(&hidden).cloned().collect();
        hidden.extend(own.iter().cloned());
        remaining.extend((!own.is_empty()).then(|| (folder.clone(), own)));
    }
    let smallest = (0..remaining.len()).min_by_key(|position| remaining[*position].0.bytes());
    if let Some(position) = smallest.filter(|_| remaining.len() >= GROUPS_MAX) {
        roots.extend(remaining.remove(position).1);
    }
    remaining.into_iter().rev().map(|(folder, _)| folder).collect()
}

impl SealedSegment {
    /// Writes a durable group with the fields that `log` changes. `earlier` is the result of the last fold.
    /// Reads no vector, and no other field than these if a group already has them.
    pub fn fold(
        self: &Arc<Self>,
        earlier: Option<Arc<Folded>>,
        log: &PatchLog,
        options: &DraftOptions<'_>,
    ) -> Result<Folded, Fault> {
        let DraftOptions { dir, number, compression, .. } = *options;
        let mut roots: BTreeSet<String> = log.names().map(|name| root_of(name).to_owned()).collect();
        let mut folders = remaining_folders(earlier.as_ref().map_or(&[], |old| &old.folders), &mut roots);
        let firsts = log.patches(0..log.len()).map(|patch| patch.overwrite_index());
        let first = firsts.chain(earlier.as_ref().map(|old| old.first)).min().unwrap_or(LogIndex::MAX);
        let rows = self.rows();
        let reader = RootReader::new(self, earlier.clone(), &roots);
        let view = PatchedView::of(Arc::new(self.clone().bind_folded(0, rows, earlier)), log.clone(), 0);
        fs::create_dir_all(dir).at_path(dir)?;
        let mut files = write_row_numbers(dir, || (0..rows).map(|row| (&*view, row)), false)?;
        let mut fields: BTreeMap<_, _> = options.fields.clone();
        fields.retain(|path, _| roots.contains(root_of(path)));
        let mut payloads = (0..rows).map(|row| {
            if row.is_multiple_of(CANCEL_CHECK_ROWS) {
                options.check_cancelled()?;
                reader.request(row..rows.min(row + CANCEL_CHECK_ROWS));
            }
            let changes = log.state(row).unwrap_or_default().fields;
            collect_payload(None, |each| {
                changes.overlay(None, each, |each| reader.read(row, each), |_| view.payload_fault(row))
            })
        });
        payload_index::write(&payload_dir(dir), &fields, compression, &mut payloads)?;
        for name in fs::read_dir(&payload_dir(dir)).at_path(dir)? {
            files.push(FileEntry::of(dir, &format!("{PAYLOAD_DIR}/{name}"))?);
        }
        SegmentHeader { number, rows, shapes: Vec::new(), columns: Vec::new(), fields, files }.write(dir)?;
        fs::sync_dir(self.dir()).at_path(dir)?;
        folders.push(GroupFolder::open(dir.to_owned(), rows, roots.clone())?);
        Folded::new(self, folders, first)
    }
}

/// Reads the fields with some roots, as they were before a fold.
struct RootReader<'a> {
    segment: &'a SealedSegment,
    earlier: Option<Arc<Folded>>,
    roots: &'a BTreeSet<String>,
    /// Whether no group has one of the roots.
    needs_stored: bool,
}

impl<'a> RootReader<'a> {
    fn new(segment: &'a SealedSegment, earlier: Option<Arc<Folded>>, roots: &'a BTreeSet<String>) -> Self {
        let groups = earlier.as_ref().map_or(&[][..], |folded| &folded.groups);
        let needs_stored = roots.iter().any(|root| groups.iter().all(|group| !group.roots.contains(root)));
        RootReader { segment, earlier, roots, needs_stored }
    }

    fn request(&self, rows: std::ops::Range<u32>) {
        rows.filter(|_| self.needs_stored).for_each(|row| self.segment.request_row(row, true, false));
    }

    fn read(&self, row: u32, each: &mut FieldCallback<'_>) -> Result<(), Fault> {
        let groups = self.earlier.as_ref().map_or(&[][..], |folded| &folded.groups);
        // The oldest group can take the place of the segment's payloads, which may be large or remote.
        let payloads = match groups.split_first() {
            _ if self.needs_stored => Payloads { stored: &self.segment.files.payloads, groups },
            Some((oldest, groups)) => Payloads { stored: &oldest.index, groups },
            None => return Ok(()),
        };
        payloads.fields(row, None, &mut |name, input| {
            if self.roots.contains(root_of(name)) { each(name, input) } else { skip_value(input) }
        })
    }
}
