//! Writes the patches of a log as [groups and layers](super::folded).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_env::fs;
use flotilla_index::Bitset;
use flotilla_model::ids::LogIndex;

use super::draft::{CANCEL_CHECK_ROWS, write_row_numbers};
use super::file::{FileEntry, FileWriter};
use super::folded::{Folded, GroupFolder, PARTIAL_ROWS};
use super::{
    Draft, DraftOptions, LayerFolder, PAYLOAD_DIR, SealedSegment, SegmentHeader, Source, payload_dir,
};
use crate::field_changes::{collect_payload, root_of};
use crate::growing::{GrowingSegment, with_patches};
use crate::io_context::IoContext;
use crate::patches::{INCLUDED_ROWS_FACTOR, PatchLog};
use crate::payload_index::{self, FieldGroup, Payloads};
use crate::payload_reader::{FieldCallback, skip_value};
use crate::{Fault, SegmentView};

/// Maximum number of groups without texts. A read of a whole payload visits each one.
const GROUPS_MAX: usize = 4;
/// A text is written for all rows once its partial groups would have this fraction of them: 1/4.
const COMPLETE_ROWS_DIVISOR: usize = 4;

impl SealedSegment {
    /// Writes the values that `log` changes durably, into folders with numbers from `take_number`. `earlier`
    /// is the result of the last fold. Reads no other vector, and no other field if a group has these.
    pub fn fold(
        self: &Arc<Self>,
        earlier: Option<Arc<Folded>>,
        log: &PatchLog,
        options: &DraftOptions<'_>,
        take_number: &dyn Fn() -> u64,
    ) -> Result<Folded, Fault> {
        self.verify_row_tables(earlier.as_deref())?;
        let firsts = log.patches(0..log.len()).map(|patch| patch.overwrite_index());
        let first = firsts.chain(earlier.as_ref().map(|old| old.first)).min().unwrap_or(LogIndex::MAX);
        let stored = Arc::new(self.clone().bind_folded(0, self.rows(), earlier.clone()));
        let view = with_patches(stored, log.clone(), 0, options.shapes);
        let groups = earlier.as_ref().map_or(&[][..], |old| &old.groups);
        let writer = FoldWriter { segment: self, groups, log, view: &*view, options, take_number };

        let mut layers = earlier.as_ref().map_or_default(|old| old.layers.clone());
        for ordinal in log.vectors() {
            layers.push(writer.write_layer(ordinal)?);
        }
        let mut folders = earlier.as_ref().map_or_default(|old| old.folders.clone());
        let is_text =
            |root: &String| options.fields.iter().any(|(path, kind)| kind.is_text() && root_of(path) == root);
        let (texts, mut roots): (BTreeSet<_>, _) =
            log.names().map(|name| root_of(name).to_owned()).partition(is_text);
        for root in texts {
            let rows = writer.rows_of_text(&root, &mut folders);
            folders.push(writer.write_group(BTreeSet::from([root]), rows, false)?);
        }
        let mut folders = remaining_folders(&folders, &mut roots);
        folders.push(writer.write_group(roots, None, true)?);
        Folded::new(self, folders, layers, first)
    }
}

/// Returns the folders that a new group with these roots leaves in use. If they are too many, it takes over
/// the roots of the smallest one.
fn remaining_folders(folders: &[Arc<GroupFolder>], roots: &mut BTreeSet<String>) -> Vec<Arc<GroupFolder>> {
    let mut hidden = roots.clone();
    let mut remaining = Vec::new();
    for folder in folders.iter().rev() {
        let own: Vec<String> = folder.group.roots.difference(&hidden).cloned().collect();
        if folder.group.rows.is_none() {
            hidden.extend(own.iter().cloned());
        }
        remaining.extend((!own.is_empty()).then(|| (folder.clone(), own)));
    }
    // A group with partial ones stays, and so does each group that is expensive to write.
    let is_partial =
        |root| remaining.iter().any(|(folder, own)| folder.group.rows.is_some() && own.contains(root));
    let cheap = remaining
        .iter()
        .enumerate()
        .filter(|(_, (folder, own))| !folder.has_text() && !own.iter().any(is_partial));
    let sizes: Vec<(u64, usize)> = cheap.map(|(position, (folder, _))| (folder.bytes(), position)).collect();
    if let Some((_, position)) = sizes.iter().min().filter(|_| sizes.len() >= GROUPS_MAX) {
        roots.extend(remaining.remove(*position).1);
    }
    remaining.into_iter().rev().map(|(folder, _)| folder).collect()
}

struct FoldWriter<'a> {
    segment: &'a SealedSegment,
    /// The groups before the fold.
    groups: &'a [Arc<FieldGroup>],
    log: &'a PatchLog,
    /// The rows after the fold.
    view: &'a dyn SegmentView,
    options: &'a DraftOptions<'a>,
    take_number: &'a dyn Fn() -> u64,
}

impl FoldWriter<'_> {
    fn write_layer(&self, ordinal: u16) -> Result<Arc<LayerFolder>, Fault> {
        let rows: Vec<u32> = self.log.rows_of_vector(ordinal).collect();
        let layer = GrowingSegment::layer_of(self.view, ordinal, &rows, self.options.shapes)?;
        let draft = Draft::new(vec![Source::Frozen(layer.chunks())], 1);
        let number = (self.take_number)();
        let dir = &GroupFolder::path(self.segment.dir(), number);
        LayerFolder::write(
            &draft,
            (ordinal, self.segment.rows()),
            &DraftOptions { dir, number, ..*self.options },
            None,
        )
    }

    /// Returns the rows for the next group of a text, or `None` for all. Removes the partial groups that it
    /// includes from `folders`.
    fn rows_of_text(&self, root: &str, folders: &mut Vec<Arc<GroupFolder>>) -> Option<Bitset> {
        let names = self.log.names().filter(|name| root_of(name) == root);
        let changed = names.flat_map(|name| self.log.rows_of_field(name.as_bytes()));
        let mut rows = Bitset::with_rows(self.segment.rows() as usize, changed);
        let mut layered = rows.clone();
        let mut includes_next = true;
        for position in (0..folders.len()).rev() {
            let group = folders[position].group.clone();
            let Some(older) = group.rows.as_ref().filter(|_| group.roots.contains(root)) else { continue };
            layered.or(older);
            includes_next &= older.count() <= INCLUDED_ROWS_FACTOR * rows.count();
            if includes_next {
                rows.or(older);
                folders.remove(position);
            }
        }
        (layered.count() * COMPLETE_ROWS_DIVISOR < rows.len()).then_some(rows)
    }

    /// Writes the fields with these roots for some rows, or for all. With `has_versions`, also writes the
    /// numbers of all rows.
    fn write_group(
        &self,
        roots: BTreeSet<String>,
        partial: Option<Bitset>,
        has_versions: bool,
    ) -> Result<Arc<GroupFolder>, Fault> {
        let number = (self.take_number)();
        let dir = &GroupFolder::path(self.segment.dir(), number);
        let rows = self.segment.rows();
        fs::create_dir_all(dir).at_path(dir)?;
        let mut files = Vec::new();
        if has_versions {
            files = write_row_numbers(dir, || (0..rows).map(|row| (self.view, row)), false)?;
        }
        if let Some(partial) = &partial {
            let mut file = FileWriter::create(dir, PARTIAL_ROWS)?;
            partial.iter().try_for_each(|row| file.write(&row.to_le_bytes()))?;
            files.push(file.finish()?);
        }
        let mut fields: BTreeMap<_, _> = self.options.fields.clone();
        fields.retain(|path, _| roots.contains(root_of(path)));
        let is_written =
            |row: &u32| !roots.is_empty() && partial.as_ref().is_none_or(|rows| rows.contains(*row));
        let earlier = self.earlier_payloads(&roots);
        let is_stored = std::ptr::eq(earlier.stored, &self.segment.files.payloads);
        let mut payloads = (0..rows).map(|row| {
            if row.is_multiple_of(CANCEL_CHECK_ROWS) {
                self.options.check_cancelled()?;
                let next =
                    (row..rows.min(row + CANCEL_CHECK_ROWS)).filter(|row| is_stored && is_written(row));
                next.for_each(|row| self.segment.request_row(row, true, false));
            }
            if !is_written(&row) {
                return Ok(bytes::Bytes::from_static(&[0]));
            }
            let changes = self.log.state(row).unwrap_or_default().fields;
            collect_payload(None, |each| {
                let own: &mut FieldCallback<'_> = &mut |name, input| {
                    if roots.contains(root_of(name)) { each(name, input) } else { skip_value(input) }
                };
                changes.overlay(
                    None,
                    own,
                    |each| earlier.fields(row, None, each),
                    |_| self.view.payload_fault(row),
                )
            })
        });
        payload_index::write(&payload_dir(dir), &fields, self.options.compression, &mut payloads)?;
        for name in fs::read_dir(&payload_dir(dir)).at_path(dir)? {
            files.push(FileEntry::of(dir, &format!("{PAYLOAD_DIR}/{name}"))?);
        }
        let header = SegmentHeader { number, rows, shapes: Vec::new(), columns: Vec::new(), fields, files };
        header.write(dir)?;
        fs::sync_dir(self.segment.dir()).at_path(dir)?;
        GroupFolder::open(dir, header, roots)
    }

    /// Returns payloads with at least the fields of these roots, as they were before the fold.
    fn earlier_payloads(&self, roots: &BTreeSet<String>) -> Payloads<'_> {
        let is_complete =
            |root| self.groups.iter().any(|group| group.rows.is_none() && group.roots.contains(root));
        match self.groups.split_first() {
            // The oldest group can take the place of the segment's payloads, which may be large or remote.
            Some((oldest, groups)) if roots.iter().all(is_complete) => {
                Payloads { stored: &oldest.index, groups }
            }
            _ => Payloads { stored: &self.segment.files.payloads, groups: self.groups },
        }
    }
}
