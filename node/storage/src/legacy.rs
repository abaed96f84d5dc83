//! Reads the manifests and the pages of backups of formats 8 to 19. Nothing writes these layouts.

use flotilla_model::stored::InvalidMessage;
use flotilla_model::{DecodeError, legacy_layout};

use crate::backup::ChangePage;
use crate::manifest::{Manifest, SegmentEntry, SegmentOrigin};
use crate::past::{HistoryEntry, PastEntry, VectorDrop};
use crate::patches::PatchFileEntry;
use crate::sealed::{FoldedEntry, PatchEntry};

legacy_layout!(Manifest { applied, machine, next_number, segments, shapes; rows, history, patches });
legacy_layout!(SegmentEntry { number, rows, graphs, tombstones; origin });
legacy_layout!(HistoryEntry { start, marks, inline_marks, segments, drops });
legacy_layout!(PastEntry { number, graphs, committed_at, is_packed, first_mark, last_mark, retired_ms });
legacy_layout!(VectorDrop { ordinal, index, time_ms });
legacy_layout!(PatchEntry { folded, pending, history });
legacy_layout!(FoldedEntry { groups, first });
legacy_layout!(PatchFileEntry { number, len, crc, first, last, time_ms });

/// The only version of the manifest that has the patches, before the history.
const PATCHES_VERSION: u32 = 7;

impl Manifest {
    /// Versions 4 to 6 each append a part: the origin of each segment, the inline rows, and the history if
    /// there is one.
    pub(crate) fn decode_legacy(version: u32, body: &[u8]) -> Result<Manifest, InvalidMessage> {
        let (mut manifest, mut rest) = postcard::take_from_bytes::<Manifest>(body)?;
        if !rest.is_empty() {
            let origins: Vec<SegmentOrigin>;
            (origins, rest) = postcard::take_from_bytes(rest)?;
            manifest.segments.iter_mut().zip(origins).for_each(|(segment, origin)| segment.origin = origin);
        }
        if !rest.is_empty() {
            (manifest.rows, rest) = postcard::take_from_bytes(rest)?;
        }
        if version == PATCHES_VERSION {
            (manifest.patches, rest) = postcard::take_from_bytes(rest)?;
        }
        if !rest.is_empty() {
            manifest.history = Some(postcard::from_bytes(rest)?);
        }
        Ok(manifest)
    }
}

impl ChangePage {
    /// Versions 1 and 2 have no patches.
    pub(crate) fn decode_legacy(body: &[u8]) -> Result<ChangePage, DecodeError> {
        postcard::from_bytes(body).map(|(deleted, written)| ChangePage {
            deleted,
            written,
            patched: Vec::new(),
        })
    }
}
