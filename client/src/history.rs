//! Branches, undo, and the changes of a collection.
//!
//! All reads accept `NAME@MOMENT` as their collection. A moment is a time in RFC 3339, milliseconds since
//! 1970, or the label of a named moment.

use flotilla_model::record::Record;
use flotilla_proto::convert::filter_to_wire;
use flotilla_proto::v1;
use futures::{Stream, stream};

use crate::records::record_from_response;
use crate::services::{self, rpc};
use crate::{Client, Filter, Result};

/// A watch waits this long for a change before it returns an empty page, in milliseconds.
const WAIT_MS: u32 = 20_000;

/// Selects the changes for [`Client::changes`].
#[derive(Clone, Debug, PartialEq)]
pub struct Changes(v1::ChangesRequest);

impl Changes {
    /// The changes that lead from one collection or moment to another.
    pub fn between(from: &str, to: &str) -> Changes {
        Changes(v1::ChangesRequest { collection: to.to_owned(), from: from.to_owned(), ..Default::default() })
    }

    /// All records of a collection as additions, and then its changes without an end.
    pub fn watch(collection: &str) -> Changes {
        Changes::watch_from(collection, "")
    }

    /// The changes after `from`, without an end. `from` is `NAME@MOMENT`, or `collection` for the present.
    pub fn watch_from(collection: &str, from: &str) -> Changes {
        Changes(v1::ChangesRequest { follow: true, wait_ms: WAIT_MS, ..Changes::between(from, collection).0 })
    }

    /// Continues after the page with this [`ChangePage::next`].
    pub fn after(self, next: impl Into<String>) -> Changes {
        Changes(v1::ChangesRequest { next: next.into(), ..self.0 })
    }

    /// Only matching records. One that starts to match is added, and one that ceases to match is removed.
    pub fn filter(self, filter: &Filter) -> Changes {
        Changes(v1::ChangesRequest { filter: Some(filter_to_wire(filter)), ..self.0 })
    }

    /// Sets the maximum number of changes in a page: 1 to 1,000, the default.
    pub fn limit(self, limit: u32) -> Changes {
        Changes(v1::ChangesRequest { limit, ..self.0 })
    }

    /// Selects whether the records contain their vectors.
    pub fn with_vectors(self, with_vectors: bool) -> Changes {
        Changes(v1::ChangesRequest { with_vectors, ..self.0 })
    }

    /// Selects whether [`RecordChange::previous`] is set.
    pub fn with_previous(self, with_previous: bool) -> Changes {
        Changes(v1::ChangesRequest { with_previous, ..self.0 })
    }
}

/// An added, changed or removed record.
#[derive(Clone, Debug, PartialEq)]
pub struct RecordChange {
    /// Which of these it is.
    pub kind: v1::ChangeKind,
    /// A removed record has only its key.
    pub record: Record,
    /// The former record, if it was requested and the record is not added.
    pub previous: Option<Record>,
}

/// A part of the changes. It can be empty.
#[derive(Clone, Debug, PartialEq)]
pub struct ChangePage {
    /// The changes of a key arrive in order. Several of them between two pages arrive as one.
    pub changes: Vec<RecordChange>,
    /// For [`Changes::after`]. Valid while the history contains this position. Empty after the last page.
    pub next: String,
    /// Whether the pages so far lead to a state that each partition has had.
    pub is_complete: bool,
}

/// Selects the effect of [`Client::undo`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Undo {
    /// A moment; empty for the one before the last destructive call.
    pub to: String,
    /// Restores only the records that matched at the moment or match now, and keeps the schema.
    pub filter: Option<Filter>,
    /// Changes nothing, and counts the records that would change.
    pub dry_run: bool,
}

impl Client {
    /// Joins the upserts, patches and deletes of the returned client to one new step of [`Client::undo`].
    pub fn with_undo_step(mut self) -> Client {
        self.undo_step = crate::request_id::new_client_id().client;
        self
    }

    /// Creates an independent collection from `source`, a collection or `NAME@MOMENT`, without copying data.
    /// The name `NAME@LABEL` instead keeps a read-only moment, until [`Client::delete_collection`].
    pub async fn branch(&self, source: &str, name: &str) -> Result<v1::BranchResponse> {
        let message = v1::BranchRequest { source: source.to_owned(), name: name.to_owned() };
        self.call_once(message, rpc!(services::collections, branch)).await
    }

    /// Gives a collection an unused name. Its aliases and its history follow it.
    pub async fn rename_collection(&self, name: &str, to: &str) -> Result<()> {
        let message = v1::RenameRequest { name: name.to_owned(), to: to.to_owned() };
        self.call_once(message, rpc!(services::collections, rename)).await.map(drop)
    }

    /// Atomically gives a branch the name of its parent. Without `force`, fails if the parent has changed.
    pub async fn promote(&self, branch: &str, force: bool) -> Result<v1::PromoteResponse> {
        let message = v1::PromoteRequest { name: branch.to_owned(), force };
        self.call_once(message, rpc!(services::collections, promote)).await
    }

    /// Atomically returns a collection to a moment, or restores a deleted one.
    ///
    /// ```no_run
    /// # use flotilla_client::{Client, Undo, filter};
    /// # async fn example(client: Client) -> Result<(), flotilla_client::Error> {
    /// let mistake = client.delete_filter("vms", &filter::eq("cpu", 4)).await?;
    /// client.undo("vms", Undo { to: mistake.undo, ..Undo::default() }).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn undo(&self, name: &str, undo: Undo) -> Result<v1::UndoResponse> {
        let Undo { to, filter, dry_run } = undo;
        let filter = filter.as_ref().map(filter_to_wire);
        let message = v1::UndoRequest { name: name.to_owned(), to, filter, dry_run };
        self.call_once(message, rpc!(services::collections, undo)).await
    }

    /// Returns the last `limit` events of a collection (at most 1,000), its named moments and its branches.
    /// An empty name selects the deleted collections and the named moments of all.
    pub async fn history(&self, name: &str, limit: u32) -> Result<v1::HistoryResponse> {
        let message = v1::HistoryRequest { name: name.to_owned(), limit, before_ms: 0 };
        self.call(message, rpc!(services::collections, history)).await
    }

    /// Returns the pages of a diff or of a watch. The stream ends after an error;
    /// [`Changes::after`] then continues it without a gap.
    pub fn changes(&self, changes: Changes) -> impl Stream<Item = Result<ChangePage>> + Send + use<> {
        stream::try_unfold((self.clone(), Some(changes.0)), |(client, message)| async move {
            let Some(message) = message else { return Ok(None) };
            let response = client.call(message.clone(), rpc!(services::collections, changes)).await?;
            let v1::ChangesResponse { changes, next, is_complete } = response;
            let changes = changes.into_iter().map(change_from_response).collect::<Result<_>>()?;
            let message = (!next.is_empty()).then(|| v1::ChangesRequest { next: next.clone(), ..message });
            Ok(Some((ChangePage { changes, next, is_complete }, (client, message))))
        })
    }
}

fn change_from_response(change: v1::RecordChange) -> Result<RecordChange> {
    Ok(RecordChange {
        kind: change.kind(),
        record: record_from_response(change.record.unwrap_or_default())?,
        previous: change.previous.map(record_from_response).transpose()?,
    })
}
