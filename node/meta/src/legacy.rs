//! Reads the catalogue and its log entries of formats 8 to 19. Nothing writes these layouts.
//!
//! A value is in postcard. The settings that format 8 lacks follow it as an extension, whose last parts can
//! be missing.

use std::collections::BTreeMap;

use flotilla_model::ids::CollectionId;
use flotilla_model::legacy::{Legacy, unwrap};
use flotilla_model::legacy_layout;
use flotilla_model::placement::PlacementMap;
use flotilla_model::schema::{Annotations, CollectionSpec, Embedding, TargetRecall, TextSettings};
use flotilla_model::stored::InvalidMessage;
use serde::de::DeserializeOwned;

use crate::catalogue::bulk_change::{BulkChange, TemplateUpdate};
use crate::catalogue::moves::{Move, MoveKind, MoveList, PlannedMove};
use crate::catalogue::names::{BranchOrigin, Displacement, NameChange};
use crate::catalogue::restore::RestoredCollection;
use crate::catalogue::scaling::ScaleTarget;
use crate::catalogue::{Catalogue, Change, Owner};
use crate::machine::CatalogueState;

legacy_layout!(CatalogueState { applied, mark, catalogue; format });
legacy_layout!(Catalogue {
    map by PlacementMap::into, moves, classes, scaling, next_partition, next_node, removed_nodes;
    command_set, bulk_change
});
legacy_layout!(MoveList { last, list, is_paused, bytes_per_second });
legacy_layout!(Move { id, planned, state, permille, note });
legacy_layout!(PlannedMove { collection, kind, bytes, reason });
legacy_layout!(enum MoveKind { 0 Replica { partition, add, remove }, 1 Slots { from, to, slots } });
legacy_layout!(ScaleTarget { target, leaving });
legacy_layout!(enum BulkChange { 0 UpdateTemplate { 0 }, 1 DeleteTenant { 0 } });
legacy_layout!(TemplateUpdate {
    template,
    command,
    next_partition,
    last_visited,
    rejections,
    first_rejection
});

legacy_layout!(enum Change {
    0 AddNode { 0 },
    1 Create { id, spec by unwrap, alive, owner },
    2 Update { name, change },
    3 Delete { name },
    4 Drain { node, epoch, moves },
    5 RemoveNode { node },
    6 SetVoters { 0 },
    7 QueueMoves { epoch, moves },
    8 StartMove { id },
    9 EndMove { id, failure },
    10 ReportMove { id, permille, note },
    11 ControlMoves { 0 },
    12 Grow { name, partitions, alive, splits },
    13 ReadEpoch {},
    14 Replace { collection, id, turn },
    15 SetTenantClasses { 0 },
    16 SetTenantClass { tenant, class },
    17 SetFullTenants { 0 },
    18 Scale { 0 },
    19 Leave { 0 },
    20 Stay { 0 },
    21 UpdateAliases { 0 },
    22 Restore { 0 },
    23 RemoveLostNodes { 0 },
    24 SetReplicationFactor { name, factor },
    25 SetPreferredLeaders { 0 },
    26 RestoreOver { 0, 1 },
    27 CompleteFill { 0, 1 },
    28 RaiseCommandSet { command_set, locked },
    29 CreateFromTemplate { id, name, alive, owner },
    30 DeleteTenant { 0 },
    31 ContinueBulkChange {},
    32 AddKey { id, tenant, definition },
    33 RevokeKey { id, tenant },
    34 SwapEntry { name, expected, value },
    35 Branch { 0, 1 },
    36 SetName { 0 },
    37 RenewEpoch { 0 },
    38 UpdateAliasesAt { 0, 1 },
    39 SetLearners { 0, 1, 2 },
});
legacy_layout!(Owner { tenant, class, isolation });
legacy_layout!(RestoredCollection { id, spec by unwrap, slots, nodes, owner, aliases });
legacy_layout!(BranchOrigin { source, replicas, entries, displaced });
legacy_layout!(Displacement { id, epoch, time_ms, removal });
legacy_layout!(NameChange { renamed, origin, displaced });

/// The version byte of a change.
const CHANGE_VERSION: u8 = 6;

type ByName<T> = BTreeMap<String, T>;

/// The bytes after a value.
struct Extension<'a>(&'a [u8]);

impl Extension<'_> {
    /// Reads the next part, which is empty if it is missing.
    fn part<T: DeserializeOwned + Default>(&mut self) -> Result<T, InvalidMessage> {
        let mut part = T::default();
        if !self.0.is_empty() {
            (part, self.0) = postcard::take_from_bytes(self.0)?;
        }
        Ok(part)
    }

    /// Reads a part with one setting of some collections.
    fn settings<T: DeserializeOwned>(
        &mut self,
        map: &mut PlacementMap,
        set: fn(&mut CollectionSpec, ByName<T>),
    ) -> Result<(), InvalidMessage> {
        for (id, settings) in self.part::<BTreeMap<CollectionId, ByName<T>>>()? {
            if let Some(mut collection) = map.collections.by_id_mut(id) {
                set(&mut collection.spec, settings);
            }
        }
        Ok(())
    }
}

impl CatalogueState {
    pub(crate) fn decode_legacy(body: &[u8]) -> Result<CatalogueState, InvalidMessage> {
        let (mut state, rest) = postcard::take_from_bytes::<CatalogueState>(body)?;
        let mut extension = Extension(rest);
        let Catalogue { map, command_set, bulk_change, .. } = &mut state.catalogue;
        extension.settings(map, |spec, targets| spec.target_recalls = targets)?;
        extension.settings(map, |spec, settings| spec.text_settings = Legacy::unwrap_values(settings))?;
        extension.settings(map, |spec, annotations| spec.annotations = annotations)?;
        extension.settings(map, |spec, embeddings| spec.embeddings = Legacy::unwrap_values(embeddings))?;
        *command_set = extension.part()?;
        *bulk_change = extension.part()?;
        map.entries = extension.part()?;
        Ok(state)
    }
}

impl Change {
    pub(crate) fn decode_legacy(command: &[u8]) -> Result<Change, InvalidMessage> {
        let Some((&CHANGE_VERSION, body)) = command.split_first() else {
            return Err(InvalidMessage(
                "this node cannot decode the change: another version wrote it".into(),
            ));
        };
        let (mut change, rest) = postcard::take_from_bytes::<Change>(body)?;
        let mut extension = Extension(rest);
        let targets: ByName<Option<TargetRecall>> = extension.part()?;
        let text_settings: ByName<TextSettings> = Legacy::unwrap_values(extension.part()?);
        let annotations: Annotations = extension.part()?;
        let embeddings: ByName<Embedding> = Legacy::unwrap_values(extension.part()?);
        match &mut change {
            Change::Create { spec, .. }
            | Change::Restore(RestoredCollection { spec, .. })
            | Change::RestoreOver(RestoredCollection { spec, .. }, _)
            | Change::Branch(RestoredCollection { spec, .. }, _) => {
                spec.target_recalls =
                    targets.into_iter().filter_map(|(vector, target)| Some((vector, target?))).collect();
                spec.text_settings = text_settings;
                spec.annotations = annotations;
                spec.embeddings = embeddings;
            }
            Change::Update { change, .. } => {
                change.target_recalls = targets;
                change.text_settings = text_settings;
                change.annotations = annotations;
                change.embeddings = embeddings;
            }
            _ => {}
        }
        Ok(change)
    }
}

#[cfg(test)]
mod tests;
