//! Builds the replica of a branch from that of its parent, on the same node.
//!
//! Each replica of the parent links its own files, so no data crosses the network. The first step only links.
//! The router then has the nodes that have succeeded, and the second step gives them all the same Raft state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_env::objects::ObjectId;
use flotilla_env::{clock, fs, task, transfer};
use flotilla_model::ids::{LogIndex, NodeId};
use flotilla_model::schema::CollectionSpec;
use flotilla_proto::api_error::ApiError;
use flotilla_storage::{Fault, Store};

use super::{StagedId, Staging};
use crate::machine::persisted_state::SharedFiles;
use crate::machine::restored_state;
use crate::machine::stored_objects::StoredObjects;
use crate::machine::timeline::{Stamp, Timeline};
use crate::partition::ownership::encode_schema;
use crate::partition::{ReadTerms, Replica};

/// The replicated state of a partition of a new branch.
pub struct BranchStart {
    /// The first log index of all partitions.
    pub log_index: LogIndex,
    /// The nodes that have linked their files, and then those that receive a copy later.
    pub voters: Vec<NodeId>,
    /// The objects that their files refer to.
    pub objects: BTreeSet<ObjectId>,
    /// In milliseconds since 1970.
    pub time_ms: u64,
    /// For the history.
    pub caller: String,
    /// The schema of the branch.
    pub spec: CollectionSpec,
    /// The ordinal of the partition that owns each slot.
    pub slots: Vec<u16>,
    /// The inherited part of [`Timeline::inserts`].
    pub inserts: BTreeMap<LogIndex, LogIndex>,
    /// The inherited part of [`Timeline::new_keys`].
    pub new_keys: BTreeMap<u64, LogIndex>,
}

fn fork_error(fault: &Fault) -> ApiError {
    ApiError::Unavailable(format!("cannot link the files of the branch: {fault}"))
}

impl Staging {
    /// Links the files of an earlier state. Returns a log index above all its versions, and its objects.
    pub async fn fork(
        self: &Arc<Staging>,
        id: StagedId,
        replica: &Replica,
        read_terms: ReadTerms<'_>,
        spec: CollectionSpec,
    ) -> Result<(LogIndex, BTreeSet<ObjectId>), ApiError> {
        let state = read_terms.ownership.past.as_ref().map(|past| past.state.clone()).unwrap_or_default();
        replica.wait_for_index(state.at, read_terms.fresh).await?;
        let version_max = state.at.saturating_add(replica.published_state.moves().version_offset);
        let mut staged = self.entry(id)?.lock_owned().await;
        let store = replica.store.clone();
        let dir = self.dir.join(id.name());
        let parent = self.dir.clone();
        let marker = self.fork_marker(id).join(replica.id().to_string());
        let forked = task::spawn_cpu(move || {
            Store::destroy(&dir)?;
            fs::make_dir(&parent)
                .and_then(|()| fs::create_dir_all(&marker))
                .map_err(|error| Fault::io(&parent, &error))?;
            let forked = flotilla_env::objects::reading(|| store.fork(&state, &spec, &dir));
            staged.fork = forked.inspect_err(|_| drop(Store::destroy(&dir)))?;
            Ok(staged.fork.as_ref().map(|fork| fork.objects()))
        });
        let objects = forked.await.unwrap_or(Err(Fault::Cancelled)).map_err(|fault| fork_error(&fault))?;
        // As in a restore, new versions also differ from those that the parent assigns later.
        let index_min = clock::unix_millis().saturating_mul(1_000).max(version_max.saturating_add(1));
        Ok((index_min, objects.ok_or_else(|| replica.outside_history())?))
    }

    /// Makes a forked folder durable, so that the registry can adopt it.
    pub async fn finish_fork(self: &Arc<Staging>, id: StagedId, start: BranchStart) -> Result<(), ApiError> {
        let BranchStart { log_index, voters, objects, time_ms, caller, spec, slots, inserts, new_keys } =
            start;
        let (schema_hash, schema) =
            if id.ordinal == 0 { encode_schema(&spec, &slots) } else { Default::default() };
        let stamp = Stamp { time_ms, caller, schema_hash, schema, ..Stamp::default() };
        let mut timeline = Timeline::of_branch(log_index, spec.partitions as usize, &stamp);
        timeline.inserts = inserts;
        timeline.new_keys = new_keys;
        let shared = SharedFiles {
            segments: None,
            objects: StoredObjects { live: objects, ..StoredObjects::default() },
            timeline,
        };
        let staged = self.entry(id)?.lock_owned().await;
        let staging = self.clone();
        let finished = task::spawn_cpu(move || {
            let fork = staged.fork.as_ref().ok_or(Fault::Cancelled)?;
            fork.finish(log_index, restored_state(&voters, log_index, fork.digest, &shared)?)?;
            let ready = staging.ready_folder(id);
            transfer::install(&staging.dir.join(id.name()), &ready).map_err(|error| Fault::io(&ready, &error))
        });
        finished.await.unwrap_or(Err(Fault::Cancelled)).map_err(|fault| fork_error(&fault))
    }
}
