//! Checks the files of an open store, and repairs those that can be derived from other data.

use std::sync::atomic::Ordering;

use flotilla_env::segment_file::last_write_in;

use super::Store;
use crate::Fault;
use crate::manifest::Manifest;
use crate::sealed::SegmentDamage;

/// The result of the check of one segment.
#[derive(Debug)]
pub struct SegmentCheck {
    /// Number of the segment.
    pub number: u64,
    /// The damage that is not repaired yet.
    damage: SegmentDamage,
}

impl SegmentCheck {
    /// Returns the faults that [`Store::repair`] has not repaired yet.
    pub fn faults(&self) -> impl Iterator<Item = &Fault> {
        self.damage.graph.iter().chain(&self.damage.derived)
    }
}

impl Store {
    /// Verifies the sealed segment with the lowest number above `after`; `None` if there are no more
    /// segments. With `bytes_max`, reads at most that much of its indexes and that much of its data, and the
    /// next such check of the segment continues there.
    ///
    /// # Errors
    /// If the rows of the segment are damaged, so that only another replica or a backup has them.
    pub fn verify_next(&self, after: u64, bytes_max: Option<u64>) -> Result<Option<SegmentCheck>, Fault> {
        let sealed = self.state.lock().sealed.clone();
        let later = sealed.into_iter().filter(|segment| segment.number() > after);
        let Some(segment) = later.min_by_key(|segment| segment.number()) else { return Ok(None) };
        let damage = match bytes_max {
            Some(bytes_max) => segment.find_damage_in_next(bytes_max)?,
            None => segment.find_damage()?,
        };
        Ok(Some(SegmentCheck { number: segment.number(), damage }))
    }

    /// See [`last_write_in`].
    pub fn last_foreign_write(&self) -> u64 {
        last_write_in(&self.dir)
    }

    /// Verifies the segments that [`Store::verify_next`] omits. The history ends after a damaged past one.
    ///
    /// # Errors
    /// If a staged segment is damaged.
    pub fn verify_past_and_staged(&self) -> Result<(), Fault> {
        let state = self.state.lock();
        let past = state.past.clone();
        let staged: Vec<_> = state.staged.iter().map(|staged| staged.segment.clone()).collect();
        drop(state);
        for past in past.iter().filter(|past| last_write_in(past.segment.dir()) > 0) {
            if let Err(fault) = past.segment.verify() {
                tracing::warn!(%fault, "a past segment is damaged: the history now starts after it");
                self.abandon_past_file(past.segment.dir());
            }
        }
        staged.iter().try_for_each(|segment| segment.verify())
    }

    /// Removes damaged graphs, and lets [`Store::compact`] replace a segment with other damaged files.
    /// Returns whether the store uses none of the damaged files any more. Otherwise call it again after
    /// background work.
    ///
    /// # Errors
    /// If the manifest cannot be written.
    pub fn repair(&self, check: &mut SegmentCheck) -> Result<bool, Fault> {
        if check.damage.graph.is_some() && self.drop_graphs(check.number)? {
            check.damage.graph = None;
        }
        let state = self.state.lock();
        let Some(segment) = state.sealed.iter().find(|segment| segment.number() == check.number) else {
            return Ok(true);
        };
        // The new segment links the graphs of the old one, so damaged graphs must be removed first.
        if check.damage.graph.is_none() && !check.damage.derived.is_empty() {
            segment.request_rewrite();
        }
        Ok(check.faults().next().is_none())
    }

    /// Removes the indexes in which searches have found damage, so that the background builds them again.
    /// Returns their faults. Skips segments that the background is working on.
    ///
    /// # Errors
    /// If the manifest cannot be written.
    pub fn drop_damaged_indexes(&self) -> Result<Vec<Fault>, Fault> {
        let sealed = self.state.lock().sealed.clone();
        let mut faults = Vec::new();
        for segment in sealed {
            if let Some(fault) = segment.damage_found_by_search()
                && self.drop_graphs(segment.number())?
            {
                faults.push(fault);
            }
        }
        Ok(faults)
    }

    /// Verifies the manifest, and writes it again if it is damaged. Returns that damage.
    ///
    /// # Errors
    /// If the manifest cannot be written.
    pub fn repair_manifest(&self) -> Result<Option<Fault>, Fault> {
        if !self.has_manifest.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let commit = self.commit.lock();
        let Err(fault) = Manifest::read(&self.dir) else { return Ok(None) };
        drop(commit);
        self.rewrite_manifest().map(|()| Some(fault))
    }
}
