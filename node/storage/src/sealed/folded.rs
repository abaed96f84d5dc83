//! Folded patches: the changed fields of all rows of a sealed segment, written and indexed again.
//!
//! A fold adds the folder `fields.<number>` with a [`FieldGroup`]. It has the layout of a segment without
//! keys and vectors. The newest folder also has the write index, the version and the expiry time of each
//! row. Changed texts and vectors get folders of their own, as [layers](crate::layers). The other files of
//! the segment stay as they are, and so do its name and its objects.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flotilla_env::fs;
use flotilla_index::Bitset;
use flotilla_model::ids::LogIndex;
use flotilla_model::schema::FieldType;
use flotilla_model::stored::message;
use parking_lot::Mutex;

use super::damage::FileCursor;
use super::expiry_times::{EXPIRIES, ExpiryTimes};
use super::file::{FileEntry, cast};
use super::layer_folder::{FolderPath, LayerFolder, present_rows};
use super::row_numbers::RowNumbers;
use super::versions::RowVersions;
use super::{HEADER, SealedSegment, SegmentHeader, payload_dir};
use crate::Fault;
use crate::field_changes::root_of;
use crate::filter_cache::FilterCache;
use crate::io_context::IoContext;
use crate::payload_index::{FieldGroup, PayloadIndex, VerifyMode};

/// The file of a partial group with the numbers of its rows, u32.
pub(super) const PARTIAL_ROWS: &str = "partial_rows";
/// The size of a payload without values in the file of a group, in bytes.
const EMPTY_PAYLOAD_BYTES: usize = 6;

/// The folded patches in the manifest.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct FoldedEntry {
    /// The number of each layer of a vector, then the number and the roots of each group; the oldest first.
    pub groups: Vec<(u64, BTreeSet<String>)>,
    /// The lowest [overwrite index](crate::patches::Patch::overwrite_index) of the patches.
    pub first: LogIndex,
}
message!(FoldedEntry { groups = 1, first = 2 });

impl FoldedEntry {
    pub fn folder_names(&self) -> impl Iterator<Item = String> {
        self.groups.iter().map(|(number, _)| folder_name(*number))
    }
}

fn folder_name(number: u64) -> String {
    format!("fields.{number}")
}

/// The files of a group.
#[derive(Debug)]
pub(crate) struct GroupFolder {
    pub path: Arc<FolderPath>,
    header: SegmentHeader,
    pub(super) group: Arc<FieldGroup>,
    pub(super) checked: Mutex<FileCursor>,
}

impl GroupFolder {
    /// Returns the path of the folder with this number in the folder of a segment.
    pub fn path(segment_dir: &Path, number: u64) -> PathBuf {
        segment_dir.join(folder_name(number))
    }

    pub(super) fn open(
        dir: &Path,
        header: SegmentHeader,
        roots: BTreeSet<String>,
    ) -> Result<Arc<GroupFolder>, Fault> {
        header.files.iter().try_for_each(|entry| entry.check_len(dir))?;
        let index =
            PayloadIndex::open(&payload_dir(dir), &header.fields, header.rows, VerifyMode::OnFirstRead)?;
        let partial = header.files.iter().find(|entry| entry.name == PARTIAL_ROWS);
        let rows = partial.map(|entry| entry.open_checked(dir)).transpose()?.map(|file| {
            let rows: &[u32] = cast(&file).unwrap_or_default();
            Arc::new(Bitset::with_rows(header.rows as usize, rows.iter().copied()))
        });
        let group = Arc::new(FieldGroup { roots, rows, index });
        let path = Arc::new(FolderPath(dir.to_owned()));
        Ok(Arc::new(GroupFolder { path, header, group, checked: Mutex::default() }))
    }

    /// Whether it has the index of a text field.
    pub(super) fn has_text(&self) -> bool {
        self.header.fields.values().any(FieldType::is_text)
    }

    pub(super) fn files(&self) -> &[FileEntry] {
        &self.header.files
    }

    pub(super) fn bytes(&self) -> u64 {
        self.files().iter().map(|file| file.len).sum()
    }

    fn link_into(&self, segment_dir: &Path) -> Result<(), Fault> {
        let target = GroupFolder::path(segment_dir, self.header.number);
        fs::create_dir_all(&payload_dir(&target)).at_path(&target)?;
        for name in self.files().iter().map(|file| file.name.as_str()).chain([HEADER]) {
            fs::hard_link(&self.path.0.join(name), &target.join(name)).at_path(&target)?;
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
    /// The layers of all vectors, the oldest first.
    pub layers: Vec<Arc<LayerFolder>>,
    /// The rows of each layer that no later one replaces.
    pub present: Vec<Bitset>,
    /// The number of these rows, by ordinal.
    layered_rows: BTreeMap<u16, u32>,
    /// Approximate size of the vectors that the layers have replaced, in bytes.
    pub(super) replaced_bytes: u64,
    pub(super) versions: RowVersions,
    pub(super) expiring: Option<ExpiryTimes>,
    /// Replaces the cache of the segment.
    pub(super) filters: FilterCache,
    pub(super) first: LogIndex,
}

impl Folded {
    pub(super) fn open(segment: &SealedSegment, entry: &FoldedEntry) -> Result<Folded, Fault> {
        let mut folders = Vec::new();
        let mut layers = Vec::new();
        for (number, roots) in &entry.groups {
            let dir = &GroupFolder::path(segment.dir(), *number);
            let header = SegmentHeader::read(dir)?;
            if header.shapes.is_empty() {
                folders.push(GroupFolder::open(dir, header, roots.clone())?);
            } else {
                layers.push(LayerFolder::open(dir, &header, segment.rows())?);
            }
        }
        Folded::new(segment, folders, layers, entry.first)
    }

    pub(super) fn new(
        segment: &SealedSegment,
        folders: Vec<Arc<GroupFolder>>,
        layers: Vec<Arc<LayerFolder>>,
        first: LogIndex,
    ) -> Result<Folded, Fault> {
        let newest =
            folders.last().filter(|_| folders.iter().all(|folder| folder.header.rows == segment.rows()));
        let GroupFolder { path, header, .. } =
            &**newest.ok_or_else(|| Fault::damaged(segment.dir(), 0, "its folded patches lack rows"))?;
        let present = present_rows(&layers, segment.rows());
        let mut layered_rows = BTreeMap::new();
        let mut replaced_bytes = 0;
        for (layer, rows) in layers.iter().zip(&present) {
            let stored = segment.column(layer.ordinal.into());
            let added = rows
                .iter()
                .filter(|row| stored.is_none_or(|column| column.slot(layer.rows[*row as usize]).is_none()));
            let bytes = layer.segment.disk_bytes();
            replaced_bytes += bytes - bytes * added.count() as u64 / layer.rows.len().max(1) as u64;
            *layered_rows.entry(layer.ordinal).or_default() += rows.count() as u32;
        }
        Ok(Folded {
            groups: folders.iter().map(|folder| folder.group.clone()).collect(),
            versions: RowVersions::open(&path.0, header)?,
            expiring: RowNumbers::open_optional(&path.0, header, EXPIRIES)?.map(ExpiryTimes::new),
            filters: FilterCache::new(segment.rows(), segment.files.columns.len()),
            folders,
            layers,
            present,
            layered_rows,
            replaced_bytes,
            first,
        })
    }

    /// Returns the same patches of `segment` with other layers.
    pub fn with_layers(
        &self,
        segment: &SealedSegment,
        layers: Vec<Arc<LayerFolder>>,
    ) -> Result<Folded, Fault> {
        Folded::new(segment, self.folders.clone(), layers, self.first)
    }

    pub(super) fn entry(&self) -> FoldedEntry {
        let layers = self.layers.iter().map(|layer| (layer.segment.number(), BTreeSet::new()));
        let groups = self.folders.iter().map(|folder| (folder.header.number, folder.group.roots.clone()));
        FoldedEntry { groups: layers.chain(groups).collect(), first: self.first }
    }

    /// Iterates over the folders of the layers and the groups.
    pub fn paths(&self) -> impl Iterator<Item = &Arc<FolderPath>> {
        self.layers.iter().map(|layer| &layer.path).chain(self.folders.iter().map(|folder| &folder.path))
    }

    /// Whether a field differs from the files of the segment.
    pub(super) fn has_fields(&self) -> bool {
        self.groups.iter().any(|group| !group.roots.is_empty())
    }

    /// Size of the files, in bytes.
    pub fn bytes(&self) -> u64 {
        let layers = self.layers.iter().map(|layer| layer.segment.disk_bytes());
        self.folders.iter().map(|folder| folder.bytes()).chain(layers).sum()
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
            let mut folders =
                self.folders.iter().rev().filter(|folder| folder.group.roots.contains(root_of(path)));
            // The older groups are hidden by the first complete one.
            let last = folders
                .find(|folder| folder.group.rows.is_none() || folder.header.fields.get(path) != Some(kind));
            last.is_some_and(|folder| folder.header.fields.get(path) != Some(kind))
        })
    }

    /// Creates hard links to all files in the folder of another segment.
    pub(super) fn link_into(&self, segment_dir: &Path) -> Result<(), Fault> {
        for layer in &self.layers {
            layer.link_into(&GroupFolder::path(segment_dir, layer.segment.number()))?;
        }
        self.folders.iter().try_for_each(|folder| folder.link_into(segment_dir))
    }
}

impl SealedSegment {
    /// Returns the segment or the layer with the present vector of a row, and its row there.
    pub fn holder_of<'a>(
        &'a self,
        folded: Option<&'a Folded>,
        ordinal: usize,
        row: u32,
    ) -> (&'a SealedSegment, u32) {
        let layers = folded.iter().flat_map(|folded| &folded.layers).rev();
        let mut own = layers.filter(|layer| usize::from(layer.ordinal) == ordinal);
        own.find_map(|layer| Some((&*layer.segment, layer.position(row)?))).unwrap_or((self, row))
    }

    /// Returns the number of rows with a layer, for the vector with the most.
    pub fn layered_rows(&self) -> u32 {
        self.folded().and_then(|folded| folded.layered_rows.values().copied().max()).unwrap_or(0)
    }

    /// Whether a rewrite only moves the layers into the segment. With the same rows, it can link the other
    /// vectors and their indexes. It frees no space, so it is not for segments with 20 % deleted rows.
    pub fn keeps_deleted_rows(&self) -> bool {
        // The unused rows of a replacement can have the keys and the origins of live ones.
        self.layered_rows() > 0
            && self.versions().committed_at() == 0
            && u64::from(self.live()) * 5 > u64::from(self.rows()) * 4
    }

    /// Whether layers replace 40 % of the stored values of a vector, or give a new vector to all rows.
    /// Searches are then faster after a rewrite.
    pub fn has_large_layers(&self) -> bool {
        self.folded().iter().flat_map(|folded| &folded.layered_rows).any(|(ordinal, rows)| {
            let is_stored = self.column((*ordinal).into()).is_some_and(|column| column.len() > 0);
            *rows >= self.live() || is_stored && u64::from(*rows) * 5 >= u64::from(self.rows()) * 2
        })
    }
}
