//! The pieces of a build: its description, and then these buffers, each in pieces of its own.
//!
//! 1. The rows.
//! 2. For an update, the new numbers of the rows of the former index, and then that index.

use std::time::Duration;

use bytes::Bytes;
use flotilla_index::Distance;
use flotilla_index::any_index::IndexBuildParams;
use flotilla_proto::peer::BuildPiece;
use serde::{Deserialize, Serialize};
use tonic::{Status, Streaming};

pub(super) const PIECE_BYTES: usize = 1 << 20;
/// Number of pieces that wait for the connection.
pub(super) const QUEUED_PIECES_MAX: usize = 2;
/// Each side abandons the call if the other one sends no piece for this time.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Changes with the layout of [`JobDescription`], and with the contents of new indexes.
pub(super) const REVISION: u32 = 1;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct JobDescription {
    pub revision: u32,
    pub rows: u32,
    /// Number of 32-bit words in a row.
    pub words: u32,
    pub distance: Distance,
    pub method: MethodDescription,
    /// See [`flotilla_index::BuildJob::memory_bytes`].
    pub memory_bytes: u64,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum MethodDescription {
    New(IndexBuildParams),
    Coarse,
    Update { base_rows: u32, base_bytes: u64 },
}

impl JobDescription {
    /// Returns the memory that a builder needs for the job, in bytes.
    pub fn total_bytes(&self) -> u64 {
        let base_bytes = match self.method {
            MethodDescription::Update { base_rows, base_bytes } => {
                base_bytes.saturating_add(4 * u64::from(base_rows))
            }
            MethodDescription::New(_) | MethodDescription::Coarse => 0,
        };
        let row_bytes = (u64::from(self.rows) * u64::from(self.words)).saturating_mul(4);
        row_bytes.saturating_add(base_bytes).saturating_add(self.memory_bytes)
    }
}

pub(super) fn piece_of(data: impl Into<Bytes>) -> BuildPiece {
    let data = data.into();
    BuildPiece { crc: crc32fast::hash(&data), data, rows_done: 0 }
}

pub(super) fn pieces_of(bytes: &[u8]) -> impl Iterator<Item = BuildPiece> {
    bytes.chunks(PIECE_BYTES).map(|chunk| piece_of(chunk.to_vec()))
}

/// Returns the next verified piece; `None` at the end of the stream.
pub(super) async fn next_piece(pieces: &mut Streaming<BuildPiece>) -> Result<Option<BuildPiece>, Status> {
    let piece = tokio::time::timeout(SILENCE_MAX, pieces.message()).await;
    let piece = piece.map_err(|_| Status::deadline_exceeded(format!("no message for {SILENCE_MAX:?}")))??;
    if piece.as_ref().is_some_and(|piece| crc32fast::hash(&piece.data) != piece.crc) {
        return Err(Status::data_loss("the checksum of a piece is wrong"));
    }
    Ok(piece)
}
