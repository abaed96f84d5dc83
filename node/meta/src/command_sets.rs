//! The command sets of the catalogue: the versions that can apply a change, and the means that keep it from
//! older ones. The sets share their numbers with those of partitions, in `node/src/machine/log_format.rs`.
//!
//! From set 9 on, the cluster has a durable version, which [`Change::RaiseCommandSet`] raises in two phases:
//!
//! 1. When all nodes run a program with the set, each of them **locks** it: the file `CATALOGUE` gets a
//!    format that older programs do not open, and such programs cannot join. Until then, a node can be
//!    downgraded.
//! 2. When all nodes have reported their lock, the set becomes **active**, and leaders write it.
//!
//! A further set needs a higher [`COMMAND_SET`], and a guard with a new format.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_model::schema::{CollectionChange, CollectionSpec, FieldType};
use flotilla_model::template::is_template;
use flotilla_model::tenant::TenantClass;
use flotilla_proto::syncs::SYNC_ENTRY_PREFIX;

use crate::catalogue::encoding::Extended as _;
use crate::catalogue::{Change, restore};

/// The newest set of commands that this version can apply. Replicas report it to their leaders.
pub const COMMAND_SET: u32 = 14;
/// The first command set that nodes lock.
const LOCKED_COMMAND_SET_MIN: u32 = 9;
/// The first command set with the current text rules, and with text settings.
pub(crate) const TEXT_COMMAND_SET: u32 = 5;
const ANNOTATIONS_COMMAND_SET: u32 = 6;
const EMBEDDINGS_COMMAND_SET: u32 = 7;
/// The first command set with passages, and with changes of a model that keep the name of the vector.
const PASSAGES_COMMAND_SET: u32 = 9;
/// The first command set with templates, further tenant classes, stored keys, and many collections.
pub(crate) const TENANTS_COMMAND_SET: u32 = 10;
/// The first command set in which replicas copy the segments of their leader.
pub const SHARED_SEGMENTS_COMMAND_SET: u32 = 11;
/// The first command set with segments in an object store.
pub const OBJECTS_COMMAND_SET: u32 = 12;
/// The first command set with the history, with branches, with renames and with syncs.
pub const HISTORY_COMMAND_SET: u32 = 13;
/// The first command set in which the history has steps of several writes, the server's work, and aliases.
pub const STEPS_COMMAND_SET: u32 = 14;

/// The formats of the file `CATALOGUE`. All have the same layout.
pub(crate) const COMPATIBLE_FORMAT: u32 = 8;
pub(crate) const FORMAT: u32 = 17;

/// Protects the changes of a command set from older versions, which would skip them or apply only a part.
pub(crate) struct SetGuard {
    command_set: u32,
    /// Precedes a forwarded change. An older leader would append it unchecked; with the prefix, no node can
    /// decode it, and all of them reject it.
    pub prefix: u8,
    /// The format of the file `CATALOGUE` after the first such change, which older versions do not open.
    format: u32,
}

const GUARDS: [SetGuard; 9] = [
    SetGuard { command_set: TEXT_COMMAND_SET, prefix: 0xff, format: 9 },
    SetGuard { command_set: ANNOTATIONS_COMMAND_SET, prefix: 0xfe, format: 10 },
    SetGuard { command_set: EMBEDDINGS_COMMAND_SET, prefix: 0xfd, format: 11 },
    SetGuard { command_set: LOCKED_COMMAND_SET_MIN, prefix: 0xfc, format: 12 },
    SetGuard { command_set: TENANTS_COMMAND_SET, prefix: 0xfb, format: 13 },
    SetGuard { command_set: SHARED_SEGMENTS_COMMAND_SET, prefix: 0xfa, format: 14 },
    SetGuard { command_set: OBJECTS_COMMAND_SET, prefix: 0xf9, format: 15 },
    SetGuard { command_set: HISTORY_COMMAND_SET, prefix: 0xf8, format: 16 },
    SetGuard { command_set: STEPS_COMMAND_SET, prefix: 0xf7, format: FORMAT },
];

/// Returns the format of the file `CATALOGUE` that only programs with this command set open; 0 for none.
pub(crate) fn format_of(command_set: u32) -> u32 {
    GUARDS.iter().rfind(|guard| command_set >= guard.command_set).map_or(0, |guard| guard.format)
}

/// Returns the command set that a file of this format locks; 0 for none.
pub(crate) fn locked_by(format: u32) -> u32 {
    let guard =
        GUARDS.iter().rfind(|guard| format >= guard.format && guard.command_set >= LOCKED_COMMAND_SET_MIN);
    guard.map_or(0, |guard| guard.command_set)
}

impl Change {
    /// Returns the first command set that applies the whole change.
    pub fn command_set(&self) -> u32 {
        let (target_recalls, text_settings, annotations, embeddings) = self.extension();
        match self {
            Change::RaiseCommandSet { command_set, .. } => *command_set,
            Change::SwapEntry { name, .. } if name.starts_with(SYNC_ENTRY_PREFIX) => HISTORY_COMMAND_SET,
            Change::SwapEntry { .. } => OBJECTS_COMMAND_SET,
            Change::Branch(..) | Change::SetName(_) | Change::RenewEpoch(_) => HISTORY_COMMAND_SET,
            Change::UpdateAliasesAt(..) => STEPS_COMMAND_SET,
            _ if self.needs_tenants_set() => TENANTS_COMMAND_SET,
            Change::AddKey { .. } | Change::RevokeKey { .. } => TENANTS_COMMAND_SET,
            Change::Create { spec, .. }
            | Change::Restore(restore::RestoredCollection { spec, .. })
            | Change::RestoreOver(restore::RestoredCollection { spec, .. }, ..)
                if needs_passages_set(spec) =>
            {
                PASSAGES_COMMAND_SET
            }
            Change::Update { change, .. }
                if change.add_vectors.iter().any(|(name, vector)| {
                    vector.form.has_passages() || change.name_after_fill(name).is_some()
                }) =>
            {
                PASSAGES_COMMAND_SET
            }
            Change::RestoreOver(..) | Change::CompleteFill(..) => EMBEDDINGS_COMMAND_SET,
            _ if !embeddings.is_empty() => EMBEDDINGS_COMMAND_SET,
            _ if !annotations.is_empty() => ANNOTATIONS_COMMAND_SET,
            _ if !text_settings.is_empty() => TEXT_COMMAND_SET,
            Change::Create { spec: CollectionSpec { fields, .. }, .. }
            | Change::Restore(restore::RestoredCollection { spec: CollectionSpec { fields, .. }, .. })
            | Change::Update { change: CollectionChange { add_fields: fields, .. }, .. }
                if has_current_text_rules(fields) =>
            {
                TEXT_COMMAND_SET
            }
            Change::SetReplicationFactor { .. } | Change::SetPreferredLeaders(_) => 3,
            _ if target_recalls.is_empty() => 0,
            _ => 2,
        }
    }

    fn needs_tenants_set(&self) -> bool {
        match self {
            Change::Create { spec, owner, .. }
            | Change::Restore(restore::RestoredCollection { spec, owner, .. })
            | Change::RestoreOver(restore::RestoredCollection { spec, owner, .. }, ..) => {
                is_template(&spec.name) || owner.as_ref().is_some_and(|owner| owner.class.is_custom())
            }
            Change::SetTenantClasses(classes) => classes.0.keys().any(TenantClass::is_custom),
            Change::SetTenantClass { class, .. } => class.is_custom(),
            Change::CreateFromTemplate { .. } | Change::DeleteTenant(_) | Change::ContinueBulkChange => true,
            _ => self.changed_template().is_some(),
        }
    }

    pub(crate) fn guard(&self) -> Option<SetGuard> {
        let command_set = self.command_set();
        GUARDS.into_iter().rfind(|guard| command_set >= guard.command_set)
    }
}

/// Removes the prefix of a forwarded change.
pub(crate) fn without_prefix(command: &Bytes) -> Bytes {
    command.slice(usize::from(GUARDS.iter().any(|guard| command.first() == Some(&guard.prefix)))..)
}

/// Whether the collection proves that all nodes had the command set when it was created or changed.
pub(crate) fn is_proven_by(spec: &CollectionSpec, command_set: u32) -> bool {
    let has_text_options = has_current_text_rules(&spec.fields) || !spec.text_settings.is_empty();
    (is_template(&spec.name) && command_set <= TENANTS_COMMAND_SET)
        || (needs_passages_set(spec) && command_set <= PASSAGES_COMMAND_SET)
        || (!spec.embeddings.is_empty() && command_set <= EMBEDDINGS_COMMAND_SET)
        || (!spec.annotations.is_empty() && command_set <= ANNOTATIONS_COMMAND_SET)
        || (has_text_options && command_set <= TEXT_COMMAND_SET)
}

fn needs_passages_set(spec: &CollectionSpec) -> bool {
    spec.stored_vectors().iter().any(|slot| slot.spec.form.has_passages())
        || spec.vectors.keys().any(|name| spec.name_after_fill(name).is_some())
}

fn has_current_text_rules(fields: &BTreeMap<String, FieldType>) -> bool {
    fields.values().any(|kind| !kind.analyzer().is_legacy())
}
