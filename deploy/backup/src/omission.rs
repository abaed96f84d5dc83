//! Collections that a cut has omitted, because a partition was not available.
//!
//! The manifest then contains the last stored state of the collection, and the time of that state. So the
//! newest backup still has all that can be restored, and the retention never deletes the only state of such a
//! collection.

use flotilla_proto::v1;

use crate::manifest::name_of;
use crate::repository::BadObject;
use crate::{Manifest, Repository};

/// Number of collections that a message names.
const NAMES_MAX: usize = 10;

/// The omitted collections of a cut. As an error, it names them with the reasons.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Omissions(pub Vec<v1::OmittedCollection>);

impl Omissions {
    /// Returns the omissions of a cut.
    pub fn of(cut: &v1::ConsistentCut) -> Omissions {
        Omissions(cut.omitted.clone())
    }

    /// Whether the cut contains the present state of all collections.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the omissions as an error, unless there are none.
    pub fn check(&self) -> Result<(), Omissions> {
        if self.is_empty() { Ok(()) } else { Err(self.clone()) }
    }

    /// Returns the time of the oldest state in a manifest of `time_ms`; 0 if a collection has no state.
    pub(crate) fn oldest_state_ms(&self, time_ms: u64) -> u64 {
        self.0.iter().map(|omitted| omitted.state_ms).fold(time_ms, u64::min)
    }

    pub(crate) fn ids(&self) -> Vec<String> {
        self.0.iter().map(|omitted| omitted.id.clone()).collect()
    }
}

impl std::fmt::Display for Omissions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (n, omitted) in self.0.iter().take(NAMES_MAX).enumerate() {
            let separator = if n == 0 { "" } else { ". " };
            write!(f, "{separator}`{}` lacks its present state, because {}", omitted.name, omitted.reason)?;
        }
        match self.0.len().saturating_sub(NAMES_MAX) {
            0 => Ok(()),
            more => write!(f, ". The same applies to {more} more collections"),
        }
    }
}

impl std::error::Error for Omissions {}

impl Manifest {
    /// Adds the states in `earlier` of the omitted collections that have no state yet. A marker receives them
    /// without changes.
    pub(crate) fn carry_over(&mut self, earlier: &v1::ConsistentCut) {
        let is_marker = self.parent != 0;
        let v1::ConsistentCut { omitted, collections, .. } = &mut self.cut;
        for omitted in omitted.iter_mut().filter(|omitted| omitted.state_ms == 0) {
            let Some(mut collection) = earlier.collections.iter().find(|c| c.id == omitted.id).cloned()
            else {
                continue;
            };
            let omitted_before = earlier.omitted.iter().find(|before| before.id == omitted.id);
            omitted.state_ms = omitted_before.map_or(earlier.time_ms, |before| before.state_ms);
            if let Some(schema) = &mut collection.schema {
                // An alias may have moved to another collection since then.
                schema.aliases.clone_from(&omitted.aliases);
            }
            if is_marker {
                let contents = collection.partitions.iter_mut().flat_map(|partition| &mut partition.content);
                contents.for_each(|content| content.blobs.clear());
            }
            collections.push(collection);
        }
        collections.sort_by(|a, b| name_of(a).cmp(name_of(b)));
    }

    /// Adds the omitted collections from the newest backups that have them. The caller must hold a lock, so
    /// that their objects stay.
    pub(crate) async fn carry_over_from_backups(&mut self, repository: &Repository) -> anyhow::Result<()> {
        if self.cut.omitted.is_empty() {
            return Ok(());
        }
        for id in repository.backup_ids().await?.iter().rev() {
            match repository.read_manifest(&format!("backups/{id}")).await {
                Ok(earlier) if earlier.cut.cluster == self.cut.cluster => self.carry_over(&earlier.cut),
                Err(error) if !error.is::<BadObject>() => return Err(error),
                _ => {}
            }
            if self.cut.omitted.iter().all(|omitted| omitted.state_ms != 0) {
                break;
            }
        }
        Ok(())
    }
}
