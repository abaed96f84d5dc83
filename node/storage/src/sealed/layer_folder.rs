//! The files of a [layer](crate::layers) of a vector: a small sealed segment in a folder `fields.<number>`.
//!
//! Each row has the key and the new vector of a patched row, and the number of that row in its version. A
//! fold writes a layer without an index. Merges of layers build one.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use flotilla_env::fs;
use flotilla_index::Bitset;
use flotilla_meter as meter;

use super::{Draft, DraftOptions, GraphEntry, IndexBuild, SealedSegment, SegmentHeader};
use crate::Fault;
use crate::io_context::IoContext;
use crate::payload_index::VerifyMode;
use crate::stamped_file::FileFormat;

/// The file with the ordinal of the vector, and its index if it has one.
const LAYER: &str = "LAYER";
const FORMAT: FileFormat = FileFormat { magic: *b"FLOTLAYR", version: 1 };

/// The folder of a group or a layer. It is removed after its last user has ended.
#[derive(Debug)]
pub(crate) struct FolderPath(pub PathBuf);

/// See the module.
#[derive(Debug)]
pub(crate) struct LayerFolder {
    pub path: Arc<FolderPath>,
    pub ordinal: u16,
    pub segment: Arc<SealedSegment>,
    /// The patched row for each row of the layer.
    pub rows: Arc<[u32]>,
    /// The rows of the layer in the order of the patched ones.
    order: Vec<u32>,
}

impl LayerFolder {
    /// Writes the rows of a draft durably, with an index if `build` requests one. The patched segment has
    /// `rows` rows.
    pub fn write(
        draft: &Draft,
        (ordinal, rows): (u16, u32),
        options: &DraftOptions<'_>,
        build: Option<IndexBuild<'_>>,
    ) -> Result<Arc<LayerFolder>, Fault> {
        let dir = options.dir;
        draft.write(&DraftOptions { fields: &Default::default(), ..*options })?;
        let segment = SealedSegment::open(dir, options.shapes, &[], VerifyMode::OnFirstRead)?;
        let graphs = build.map_or(Ok(Vec::new()), |build| segment.build_graphs(build))?;
        let body = postcard::to_vec(&(ordinal, graphs));
        FORMAT.write(&dir.join(LAYER), &body.map_err(|error| Fault::damaged(dir, 0, error.to_string()))?)?;
        LayerFolder::open(dir, &segment.files.header, rows)
    }

    pub(super) fn open(dir: &Path, header: &SegmentHeader, rows: u32) -> Result<Arc<LayerFolder>, Fault> {
        let (ordinal, graphs) = read_description(dir)?;
        let segment = SealedSegment::open(dir, &header.shapes[..].into(), &graphs, VerifyMode::OnFirstRead)?;
        let patched = (0..segment.rows()).map(|row| {
            u32::try_from(segment.versions().version(row).checked_sub(1)?).ok().filter(|row| *row < rows)
        });
        let patched =
            patched.collect::<Option<Arc<[u32]>>>().filter(|_| segment.column(ordinal.into()).is_some());
        let rows = patched.ok_or_else(|| Fault::damaged(dir, 0, "the layer does not fit its segment"))?;
        let mut order: Vec<u32> = (0..segment.rows()).collect();
        order.sort_by_key(|position| rows[*position as usize]);
        let path = Arc::new(FolderPath(dir.to_owned()));
        Ok(Arc::new(LayerFolder { path, ordinal, segment: Arc::new(segment), rows, order }))
    }

    /// The column name of the vector.
    pub fn name(&self) -> &str {
        &self.segment.files.header.shapes[usize::from(self.ordinal)].name
    }

    /// Returns the row of the layer for a patched row.
    pub fn position(&self, row: u32) -> Option<u32> {
        let found = self.order.binary_search_by_key(&row, |position| self.rows[*position as usize]);
        found.ok().map(|found| self.order[found])
    }

    /// Adds the rows to which the layer gives the vector, and removes its other rows.
    pub fn update_rows_with_vector(&self, rows: &mut Bitset) {
        meter::charge(2 * self.rows.len());
        self.rows.iter().for_each(|row| _ = rows.remove(*row));
        if let Some(column) = self.segment.column(self.ordinal.into()) {
            column.row_set(self.rows.len()).iter().for_each(|row| _ = rows.insert(self.rows[row as usize]));
        }
    }

    /// Returns the fault of a damaged description.
    pub(super) fn description_fault(&self) -> Option<Fault> {
        read_description(&self.path.0).err()
    }

    pub(super) fn link_into(&self, target: &Path) -> Result<(), Fault> {
        fs::create_dir_all(target).at_path(target)?;
        fs::hard_link(&self.path.0.join(LAYER), &target.join(LAYER)).at_path(target)?;
        self.segment.link_into(target)
    }
}

fn read_description(dir: &Path) -> Result<(u16, Vec<GraphEntry>), Fault> {
    let path = dir.join(LAYER);
    let body = FORMAT.read_since(&path, FORMAT.version)?;
    postcard::from_bytes(&body).map_err(|error| Fault::damaged(&path, 0, error.to_string()))
}

/// Returns those rows of each layer that no later layer of the same vector replaces. The patched segment has
/// `rows` rows.
pub(super) fn present_rows(layers: &[Arc<LayerFolder>], rows: u32) -> Vec<Bitset> {
    let mut newer = std::collections::BTreeMap::new();
    let present = layers.iter().rev().map(|layer| {
        let newer = newer.entry(layer.ordinal).or_insert_with(|| Bitset::new(rows as usize));
        let positions = (0..).zip(&*layer.rows).filter(|(_, row)| newer.insert(**row));
        Bitset::with_rows(layer.rows.len(), positions.map(|(position, _)| position))
    });
    let mut present: Vec<Bitset> = present.collect();
    present.reverse();
    present
}
