//! Deduplication of client requests: a repeated request is applied once and returns the same reply as the
//! first time.
//!
//! A window stores the replies to the latest [`REQUESTS_PER_CLIENT_MAX`] requests of each client, in any
//! order of arrival. It contains at most [`CLIENTS_MAX`] clients and evicts the one that was inactive for the
//! longest time, by log index. If a client exceeds its limit, the request with the lowest serial number is
//! evicted. Requests up to that number are rejected from then on, because the window cannot show whether they
//! were applied. The windows are part of the machine's state: they depend only on the log, and the manifest
//! contains them.
//!
//! **Slot moves.** A request can contain records of several partitions, and slot moves change which partition
//! receives which records. A partition therefore has one window for the keys that it always owned, and one
//! for each *piece* of the key space that it received by a move. The window of a piece begins as a copy of
//! the source partition's window, taken after the source was frozen. The state machine checks a command
//! against the window of each piece that contains some of its keys, and applies it to the pieces that have
//! not seen it. As long as the ID of a request is stored:
//!
//! * Each record is written once, however often the request is sent and wherever the slot has moved. The
//!   records of one piece are always sent to the piece's owner together, and the owner's reply moves with the
//!   piece.
//! * A repeated request returns a log index of this partition: that of the write, or that of the import that
//!   transferred the reply.
//! * For upserts, the reply counts all records in the request. For a transferred reply, only the number of
//!   deleted or inserted records among all keys of the source partition is known. The reply contains that
//!   number, but at most the number of keys in the request.
//! * Deletes and patches by filter are sent to every partition, and each partition counts its own changes.
//!   The source partition continues to report the changes that it made before a move.
//!
//! The number of pieces is limited ([`PIECES_MAX`]). When the oldest piece is removed, its keys belong to the
//! partition's own window, as if they had always been there. If a client then repeats an older request, it
//! may be applied again.
//!
//! If a client uses the id of a stored request for another write, the state machine rejects this write. It
//! compares the hashes of the whole requests ([`content_hash`](flotilla_proto::content_hash)), because after
//! a move, the part of a retry can contain other records than that of the first attempt.
//!
//! If the state machine decides a request record by record, the reply also contains the rejected records
//! ([`rejections`]). They are stored by key and move with their piece, so that the owner can answer for
//! exactly the records that it receives.
//!
//! 2026-11-21: the windows are not stored in the derived store. Windows that are newer than the manifest
//! would treat replayed requests as repeated ones. With the windows in the manifest, the replay rebuilds them
//! exactly.

mod rejections;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use flotilla_model::ids::LogIndex;
use flotilla_model::key_set::KeySet;
use flotilla_model::stored::{closed, message};
use flotilla_raft::machine::{Rejection, Reply};
use flotilla_storage::WriteCount;
use serde::{Deserialize, Serialize};

pub use self::rejections::{RejectedRecords, hashed_key, is_hashed, rejection_bytes_max};
use self::rejections::{RejectionLists, RequestRejections};
use super::request_id::RequestId;

const CLIENTS_MAX: usize = 4_096;
const REQUESTS_PER_CLIENT_MAX: usize = 256;
const PIECES_MAX: usize = 64;
/// Maximum number of clients in a transferred part. With all their requests, they fit a message.
const CLIENTS_PER_PART_MAX: usize = 128;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct ClientResults {
    last_index: LogIndex,
    /// The highest serial that was evicted from `done`.
    forgotten: u64,
    /// The replies by serial.
    done: BTreeMap<u64, StoredReply>,
}
closed!(ClientResults);

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct StoredReply {
    /// Number of changed records.
    count: WriteCount,
    log_index: LogIndex,
    /// The hash in the [`RequestId`], to distinguish a retry from another write with the same id. 0: unknown.
    content_hash: u64,
}

impl StoredReply {
    /// Whether `request`, which has the same id, is another write and not a retry.
    fn is_of_other_write(&self, request: RequestId) -> bool {
        let hashes = [self.content_hash, request.content_hash];
        !hashes.contains(&0) && hashes[0] != hashes[1]
    }
}

/// The results of recent requests.
#[derive(Debug, Default, PartialEq)]
pub struct DedupWindow {
    pub(super) clients: HashMap<u64, ClientResults>,
    /// (log index of a client's latest request, client)
    pub(super) by_index: BTreeSet<(LogIndex, u64)>,
    pub(super) lists: RejectionLists,
}
message!(DedupWindow { clients = 1, by_index = 2, lists = 3 });

impl DedupWindow {
    /// Returns the reply to `request` if it was already applied or is too old; `None` if it is new. Rejects
    /// another write with the same id.
    pub fn reply_to(&self, request: RequestId) -> Option<Reply> {
        // An evicted client looks like a new one. This is the limit of the guarantee.
        let client = self.clients.get(&request.client)?;
        match client.done.get(&request.serial) {
            Some(reply) if reply.is_of_other_write(request) => {
                let RequestId { client, serial, .. } = request;
                Some(Reply::Rejected(Rejection::ReusedId { client, serial }))
            }
            Some(&StoredReply { count: WriteCount { affected, inserted }, log_index, .. }) => {
                Some(Reply::Written { affected, inserted, log_index })
            }
            // Requests arrive in any order, so this one may be new. But it may also be an evicted one, and
            // a second application could overwrite a later write.
            None if request.serial <= client.forgotten => Some(Reply::Rejected(Rejection::TooOld {
                serial: request.serial,
                forgotten: client.forgotten,
            })),
            None => None,
        }
    }

    /// Stores the result of `request`, which was applied at `index`.
    pub fn record(&mut self, request: RequestId, index: LogIndex, count: WriteCount) {
        debug_assert!(self.reply_to(request).is_none(), "a window applies {request:?} only once");
        let reply = StoredReply { count, log_index: index, content_hash: request.content_hash };
        let done = BTreeMap::from([(request.serial, reply)]);
        self.add(request.client, ClientResults { last_index: index, forgotten: 0, done });
    }

    /// Stores the rejected records of a request that [`DedupWindow::record`] has stored.
    fn record_rejections(&mut self, request: RequestId, index: LogIndex, rejected: Option<RejectedRecords>) {
        // A full window evicts a request with the lowest serial at once. Its list would never be removed.
        let client = self.clients.get(&request.client);
        let is_known = client.is_some_and(|client| client.done.contains_key(&request.serial));
        // A missing list means that no record was rejected, so the mark of an evicted list must be stored.
        if is_known && rejected.as_ref().is_none_or(|rejected| !rejected.is_empty()) {
            self.lists.insert(request, index, rejected);
        }
    }

    /// Adds the counts of a piece that is removed: this window then reports the changes that the partition
    /// made to it.
    fn merge_counts(&mut self, piece: &ReceivedPiece) {
        for (id, client) in &piece.window.clients {
            let Some(own) = self.clients.get_mut(id) else { continue };
            // The previous owner still reports the imported replies. They would count twice.
            for (serial, more) in client.done.iter().filter(|(_, reply)| reply.log_index > piece.imported_at)
            {
                // A request by filter has a reply in each window. A new reply here would make the partition
                // skip the own keys of a request that has only reached the piece so far.
                if let Some(reply) = own.done.get_mut(serial) {
                    reply.count += more.count;
                }
            }
        }
    }

    fn add(&mut self, id: u64, more: ClientResults) {
        let client = self.clients.entry(id).or_default();
        // `last_index` is a part of the key, so the entry is removed before it changes.
        self.by_index.remove(&(client.last_index, id));
        client.last_index = client.last_index.max(more.last_index);
        client.forgotten = client.forgotten.max(more.forgotten);
        client.done.extend(more.done);
        // Eviction by serial instead of by age lets one number cover all evicted requests.
        while client.done.len() > REQUESTS_PER_CLIENT_MAX
            && let Some((serial, _)) = client.done.pop_first()
        {
            client.forgotten = client.forgotten.max(serial);
            self.lists.forget(id, serial);
        }
        self.by_index.insert((client.last_index, id));
        // The order of the hash map differs between replicas. That of `by_index` depends only on the log.
        if self.clients.len() > CLIENTS_MAX
            && let Some((_, inactive)) = self.by_index.pop_first()
        {
            self.clients.remove(&inactive);
            self.lists.forget_client(inactive);
        }
        debug_assert_eq!(
            self.by_index.len(),
            self.clients.len(),
            "each client has one place in the eviction order"
        );
        debug_assert!(self.clients.len() <= CLIENTS_MAX, "one eviction makes room for one client");
    }
}

/// The window of a piece that was received by a move.
#[derive(Debug, Default, PartialEq)]
pub struct ReceivedPiece {
    pub(super) id: u64,
    pub(super) area: KeySet,
    pub(super) window: DedupWindow,
    /// Log index of the last import that transferred replies. This partition gave all later replies itself.
    pub(super) imported_at: LogIndex,
}
message!(ReceivedPiece { id = 1, area = 2, window = 3, imported_at = 4 });

/// A part of the source partition's window, transferred with an area.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TransferredReplies {
    area: KeySet,
    clients: Vec<(u64, ClientResults)>,
}

/// Rejected records from the source partition's window, transferred with an area.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TransferredRejections {
    area: KeySet,
    rejections: Vec<RequestRejections>,
}

/// The deduplication windows of a partition.
#[derive(Debug, Default, PartialEq)]
pub struct Dedup {
    /// The window of the keys that the partition always owned.
    pub own: DedupWindow,
    /// The received pieces, newest last. Their areas do not overlap.
    pub pieces: Vec<ReceivedPiece>,
}
message!(Dedup { own = 1, pieces = 2 });

/// Selects a window: `None` for the partition's own keys, otherwise the index of a piece.
pub type WindowId = Option<usize>;

impl Dedup {
    pub fn window_id(&self, key: &[u8]) -> WindowId {
        self.pieces.iter().position(|piece| piece.area.contains(key))
    }

    /// Returns all windows except that of an unfinished move.
    pub fn window_ids(&self, unfinished: Option<u64>) -> impl Iterator<Item = WindowId> + '_ {
        let pieces = self.pieces.iter().enumerate().filter(move |(_, piece)| Some(piece.id) != unfinished);
        std::iter::once(None).chain(pieces.map(|(index, _)| Some(index)))
    }

    fn window(&self, window: WindowId) -> &DedupWindow {
        debug_assert!(
            window.is_none_or(|index| index < self.pieces.len()),
            "pieces do not change during a write"
        );
        window.and_then(|index| self.pieces.get(index)).map_or(&self.own, |piece| &piece.window)
    }

    /// Returns the reply to `request` if this window contains it or it is too old; `None` if it is new.
    pub fn find_reply(&self, window: WindowId, request: RequestId) -> Option<Reply> {
        self.window(window).reply_to(request)
    }

    /// Whether this partition applied the request with the reply `log_index`, and not the previous owner of
    /// the piece.
    pub fn is_applied_here(&self, window: WindowId, log_index: LogIndex) -> bool {
        window.and_then(|index| self.pieces.get(index)).is_none_or(|piece| log_index > piece.imported_at)
    }

    /// Returns the rejected records of `request`, which this window contains; `None` if they were evicted.
    pub fn find_rejected_records(&self, window: WindowId, request: RequestId) -> Option<&RejectedRecords> {
        self.window(window).lists.get(request)
    }

    fn window_mut(&mut self, window: WindowId) -> &mut DedupWindow {
        debug_assert!(
            window.is_none_or(|index| index < self.pieces.len()),
            "pieces do not change during a write"
        );
        match window.and_then(|index| self.pieces.get_mut(index)) {
            Some(piece) => &mut piece.window,
            None => &mut self.own,
        }
    }

    /// Stores the result of `request`, which was applied at `index`.
    pub fn record(
        &mut self,
        window: WindowId,
        request: RequestId,
        index: LogIndex,
        count: impl Into<WriteCount>,
    ) {
        self.window_mut(window).record(request, index, count.into());
    }

    /// Stores the rejected records of `request`.
    pub fn refuse(
        &mut self,
        window: WindowId,
        request: RequestId,
        index: LogIndex,
        rejected: RejectedRecords,
    ) {
        self.window_mut(window).record_rejections(request, index, Some(rejected));
    }

    /// Evicts the oldest lists of rejected records beyond this total size.
    pub fn limit_rejections(&mut self, window: WindowId, bytes_max: usize) {
        self.window_mut(window).lists.shrink_to(bytes_max);
    }

    /// Whether a window has the keys of records that were rejected up to this log index.
    pub fn has_rejected_keys(&self, until: LogIndex) -> bool {
        self.window_ids(None).any(|window| self.window(window).lists.with_keys(until).next().is_some())
    }

    /// Replaces these keys by their hashes.
    pub fn erase_rejected_keys(&mut self, until: LogIndex) {
        self.own.lists.erase(until);
        self.pieces.iter_mut().for_each(|piece| piece.window.lists.erase(until));
    }

    /// Returns the replies to transfer with `area`, in parts. Each window provides at least one part, even if
    /// it is empty.
    pub(super) fn export_replies(&self, area: &KeySet) -> Vec<TransferredReplies> {
        let mut transferred = Vec::new();
        for (area, window) in self.windows_of(area) {
            let mut clients: Vec<(u64, ClientResults)> =
                window.clients.iter().map(|(id, client)| (*id, client.clone())).collect();
            // Another leader can continue the transfer, and must produce the same parts.
            clients.sort_unstable_by_key(|(id, _)| *id);
            // Even an empty window needs a piece. Otherwise the target would check these keys against its
            // own window, and skip them in a request that it has applied only to its other keys.
            transferred.push(TransferredReplies { area: area.clone(), clients: Vec::new() });
            let chunks = clients.chunks(CLIENTS_PER_PART_MAX);
            transferred
                .extend(chunks.map(|c| TransferredReplies { area: area.clone(), clients: c.to_vec() }));
        }
        transferred
    }

    /// Adds a part that the move `id` transferred with the import at `index`. Repeated parts change nothing.
    pub(super) fn import_replies(&mut self, id: u64, index: LogIndex, transferred: TransferredReplies) {
        let TransferredReplies { area, clients } = transferred;
        let existing = self.pieces.iter().position(|piece| piece.id == id && piece.area == area);
        let piece_index = existing.unwrap_or_else(|| {
            // Each key belongs to one window, and the source has the newest replies for this area.
            self.remove_area(&area);
            self.pieces.push(ReceivedPiece { id, area, window: DedupWindow::default(), imported_at: 0 });
            if self.pieces.len() > PIECES_MAX {
                let oldest = self.pieces.remove(0);
                self.own.merge_counts(&oldest);
            }
            self.pieces.len() - 1
        });
        assert!(self.pieces.len() <= PIECES_MAX, "one eviction makes room for one piece");
        self.pieces[piece_index].imported_at = index;
        let window = &mut self.pieces[piece_index].window;
        for (id, mut client) in clients {
            // The log indexes of the source partition have no meaning here.
            client.last_index = client.last_index.min(index);
            // The rows were imported before the replies, so a read that waits for `index` sees the write.
            client.done.values_mut().for_each(|reply| reply.log_index = index);
            window.add(id, client);
        }
    }

    /// Returns the rejected records of the requests in [`Dedup::export_replies`], for each window that
    /// contains any.
    pub(super) fn export_rejections(&self, area: &KeySet) -> Vec<TransferredRejections> {
        let windows = self.windows_of(area);
        let parts =
            windows.map(|(area, window)| TransferredRejections { area, rejections: window.lists.export() });
        parts.filter(|part| !part.rejections.is_empty()).collect()
    }

    /// Splits an area by the windows of its keys.
    fn windows_of(&self, area: &KeySet) -> impl Iterator<Item = (KeySet, &DedupWindow)> {
        let own = self.pieces.iter().fold(area.clone(), |own, piece| own.difference(&piece.area));
        let pieces = self.pieces.iter().map(|piece| (piece.area.intersection(area), &piece.window));
        pieces.chain([(own, &self.own)]).filter(|(area, _)| !area.is_empty())
    }

    /// Adds the rejected records of requests that the move `id` has already transferred.
    pub(super) fn import_rejections(&mut self, id: u64, index: LogIndex, transferred: TransferredRejections) {
        let TransferredRejections { area, rejections } = transferred;
        let Some(piece) = self.pieces.iter_mut().find(|piece| piece.id == id && piece.area == area) else {
            return;
        };
        for rejection in rejections {
            piece.window.record_rejections(rejection.request(), index, rejection.rejected);
        }
    }

    /// Removes an area that the partition gives away.
    pub(super) fn remove_area(&mut self, area: &KeySet) {
        for piece in &mut self.pieces {
            piece.area = piece.area.difference(area);
            // A reply has one count for the whole piece, so it stays there until the last key has left.
            if piece.area.is_empty() {
                self.own.merge_counts(piece);
            }
        }
        self.pieces.retain(|piece| !piece.area.is_empty());
    }

    /// Removes the pieces of an aborted move.
    pub(super) fn remove_move(&mut self, id: u64) {
        self.pieces.retain(|piece| piece.id != id);
    }
}

#[cfg(test)]
mod tests;
