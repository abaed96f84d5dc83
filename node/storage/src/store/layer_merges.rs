//! Merges and indexes the [layers](crate::layers) of vectors, by the same [plan](crate::plan) as segments.
//! Each replica does this for itself.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_index::Progress;

use super::Store;
use super::background::MergeKind;
use super::saved_patches::Fold;
use crate::Fault;
use crate::plan::{self, PlanLimits, SegmentState, Step};
use crate::sealed::{
    Draft, DraftOptions, Folded, GroupFolder, IndexBuild, LayerFolder, SealedSegment, Source,
};

impl Store {
    /// Merges layers of one vector into one with an index; returns false if no merge is due. If this replica
    /// `compacts`, it skips the segments that [`Store::compact`] will rewrite.
    ///
    /// # Errors
    /// Same as [`Store::compact`].
    pub fn merge_layers(&self, compacts: bool, progress: &Progress) -> Result<bool, Fault> {
        let state = self.state.lock();
        let idle = state.sealed.iter().filter(|segment| !state.busy.contains(&segment.number()));
        let layered =
            idle.filter(|segment| segment.layered_rows() > 0 && !(compacts && segment.has_large_layers()));
        let segments: Vec<Arc<SealedSegment>> = layered.cloned().collect();
        drop(state);
        for segment in segments {
            let Some(folded) = segment.folded() else { continue };
            if let Some((ordinal, numbers)) = self.next_layer_merge(&folded, &self.limits()) {
                self.change_folders(&segment, progress, |options, take_number| {
                    let number = take_number();
                    let dir = &GroupFolder::path(segment.dir(), number);
                    let options = DraftOptions { dir, number, ..*options };
                    let merged = self.write_layer(&folded, &numbers, (ordinal, segment.rows()), &options)?;
                    self.replace_layers(&segment, &numbers, merged)
                })?;
                drop((segment, folded));
                self.remove_retired();
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the ordinal of a vector, and the numbers of some of its layers.
    fn next_layer_merge(&self, folded: &Folded, limits: &PlanLimits) -> Option<(u16, Vec<u64>)> {
        let ordinals: BTreeSet<u16> = folded.layers.iter().map(|layer| layer.ordinal).collect();
        ordinals.into_iter().find_map(|ordinal| {
            let own = folded.layers.iter().zip(&folded.present).filter(|(layer, _)| layer.ordinal == ordinal);
            let states = own.map(|(layer, present)| SegmentState {
                number: layer.segment.number(),
                rows: layer.segment.rows(),
                kept: present.count() as u32,
                layered: 0,
                bytes: layer.segment.disk_bytes(),
                is_unindexed: layer.segment.unindexed(self.options.graph_rows_min()).0 > 0,
                is_stale: false,
            });
            let states: Vec<SegmentState> = states.collect();
            match plan::index(&states, limits).or_else(|| plan::merge(&states, limits))? {
                Step::Index(number) => Some((ordinal, vec![number])),
                Step::Merge(numbers) => Some((ordinal, numbers)),
            }
        })
    }

    /// Writes the present rows of these layers as one; `None` if they have none.
    fn write_layer(
        &self,
        folded: &Folded,
        numbers: &[u64],
        target: (u16, u32),
        options: &DraftOptions<'_>,
    ) -> Result<Option<Arc<LayerFolder>>, Fault> {
        let mut draft = Draft::empty(1);
        let build = self.index_build(MergeKind::Regular, options.progress);
        let mut sources = Vec::new();
        for (layer, present) in folded.layers.iter().zip(&folded.present) {
            if numbers.contains(&layer.segment.number()) {
                draft.push(Source::Sealed(layer.segment.clone()), present.iter().collect());
                sources.push(layer.segment.clone());
            }
        }
        if draft.rows() == 0 {
            return Ok(None);
        }
        self.has_space_for(&sources)?;
        let _build_guard =
            self.graph_builds.begin(sources.iter().map(|source| source.build_bytes(build.scale)).sum());
        LayerFolder::write(&draft, target, options, Some(IndexBuild { draft: Some(&draft), ..build }))
            .map(Some)
    }

    /// Commits the merged layer in the place of its newest source. No layer between the sources has one of
    /// its rows. Returns false if the sources or their segment no longer exist.
    fn replace_layers(
        &self,
        segment: &Arc<SealedSegment>,
        numbers: &[u64],
        merged: Option<Arc<LayerFolder>>,
    ) -> Result<bool, Fault> {
        // A fold can have added layers meanwhile.
        let _fold_guard = self.folding.lock();
        let Some(folded) = segment.folded() else { return Ok(false) };
        let is_source = |layer: &Arc<LayerFolder>| numbers.contains(&layer.segment.number());
        let mut layers = folded.layers.clone();
        let Some(newest) = layers.iter().rposition(is_source) else { return Ok(false) };
        layers.splice(newest..newest, merged);
        layers.retain(|layer| !is_source(layer));
        let folded = Arc::new(folded.with_layers(segment, layers)?);
        self.commit_fold(Fold {
            segment: segment.clone(),
            folded,
            base: Default::default(),
            included: Vec::new(),
            history: Vec::new(),
        })
    }
}
