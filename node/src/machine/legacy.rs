//! Reads the state of a partition and its log [`entries`] of formats 8 to 19. Nothing writes these layouts.
//!
//! The state is in postcard. Later versions have appended parts, so it can end before each of them.

pub mod entries;
mod long_words;
pub mod times;

use std::collections::BTreeMap;

use flotilla_model::ids::NodeId;
use flotilla_model::legacy_layout;
use flotilla_model::stored::InvalidMessage;
use flotilla_storage::StoredRow;

use super::command::LeaderSegments;
use super::dedup::{Dedup, DedupWindow, ReceivedPiece};
use super::moves::{IncomingMove, OutgoingMove, SlotMoves};
use super::persisted_state::PersistedState;
use super::replacements::{AppliedReplacement, PartitionReplacements, StagedReplacement};
use super::timeline::{Event, Moment, Timeline};

legacy_layout!(PersistedState { mark, dedup, digest, moves, touched, replaces; shared });
legacy_layout!(Dedup { own, pieces });
legacy_layout!(DedupWindow { clients, by_index, lists });
legacy_layout!(ReceivedPiece { id, area, window, imported_at });
legacy_layout!(SlotMoves { outgoing, incoming, dropping, received, moved_away, layout; version_offset });
legacy_layout!(OutgoingMove {
    id,
    to,
    area,
    epoch,
    begun,
    fence,
    frozen,
    is_handed_over,
    touched_max,
    is_overflowed,
});
legacy_layout!(IncomingMove { id, from, area, epoch, begun, fence, sequence, cursor, rows });
legacy_layout!(PartitionReplacements { generation, staged, applied, bytes });
legacy_layout!(StagedReplacement { id, epoch, begun, filter, fields, sequence, buffer by by_key; patch_bytes });
legacy_layout!(AppliedReplacement { id, written, inserted, removed, index; unchanged, kept });
legacy_layout!(Timeline {
    events, moments, schemas, settings, open_until_ms, last_write, last_write_ms, forked_at, fence;
    last_server_work, inserts, new_keys, wrong_times
});
legacy_layout!(Event { time_ms, caller, kind, records, call, before; last_ms });
legacy_layout!(Moment { time_ms, states, schema_hash });

/// In a list of version 0.1.0, the last row of each key counts.
fn by_key(rows: Vec<StoredRow>) -> BTreeMap<Vec<u8>, StoredRow> {
    let mut buffer = BTreeMap::new();
    buffer.extend(rows.into_iter().map(|row| (row.key.clone(), row)));
    buffer
}

impl PersistedState {
    pub(super) fn decode_legacy(bytes: &[u8]) -> Result<PersistedState, InvalidMessage> {
        let (mut state, mut rest) = postcard::take_from_bytes::<PersistedState>(bytes)?;
        if !rest.is_empty() {
            let counts: Vec<(u64, u64)>;
            ((state.moves.version_offset, counts), rest) = postcard::take_from_bytes(rest)?;
            for (applied, counts) in state.replaces.applied.iter_mut().zip(counts) {
                (applied.unchanged, applied.kept) = counts;
            }
        }
        if !rest.is_empty() {
            let segments: LeaderSegments;
            (segments, rest) = postcard::take_from_bytes(rest)?;
            state.shared.segments = Some(segments).filter(|segments| segments.leader != NodeId(0));
        }
        if !rest.is_empty() {
            (state.shared.objects, rest) = postcard::take_from_bytes(rest)?;
        }
        if !rest.is_empty() {
            state.shared.timeline = decode_timeline(rest)?;
        }
        Ok(state)
    }
}

fn decode_timeline(bytes: &[u8]) -> Result<Timeline, InvalidMessage> {
    let (mut timeline, rest) = postcard::take_from_bytes::<Timeline>(bytes)?;
    let mut durations = vec![0; timeline.events.len()];
    if !rest.is_empty() {
        (timeline.last_server_work, timeline.inserts, timeline.new_keys, durations) =
            postcard::from_bytes(rest)?;
    }
    for (event, duration_ms) in timeline.events.iter_mut().zip(durations) {
        event.last_ms = event.time_ms.saturating_add(duration_ms);
    }
    Ok(timeline)
}
