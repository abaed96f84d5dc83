//! Describes changes without the earlier view: after a restart, or on a new leader.
//!
//! A row's version is the log index of its write on all replicas, so the versions show the written rows.
//! Deleted rows leave no trace. If some earlier records are gone, the export therefore lists the keys of the
//! remaining ones. A patched row is among them, and also gets a patch with all its fields.
//!
//! The content digest requires a read of all records. The export does not wait for it: see [`PendingDigest`].

use flotilla_model::backup::{BaseState, BlobKind};
use flotilla_model::key_set::KeySet;
use roaring::RoaringTreemap;
use tokio::sync::watch;

use super::{BlobSource, Export, OwnedRows, blob_of};
use crate::Fault;
use crate::backup::{ContentDigest, KeptKeys, PAGE_BYTES};

/// The work that gives an export its content digest, and also all exports that follow it.
#[derive(Debug)]
pub struct PendingDigest {
    rows: OwnedRows,
    result: watch::Sender<Option<ContentDigest>>,
}

impl PendingDigest {
    /// Reads the records like [`Export::complete`].
    pub fn compute(&self) -> Result<(), Fault> {
        self.result.send_replace(Some(Export::complete(self.rows.clone())?.digest));
        Ok(())
    }

    /// Returns when no export needs the digest any more.
    pub async fn abandoned(&self) {
        self.result.closed().await;
    }
}

impl Export {
    /// Describes the changes since `base`, which must be an earlier state of the same log. `owned_keys`
    /// contains the keys that the partition owns now. Returns `None` if the rows contradict `base`.
    pub fn changes_without_view(
        rows: OwnedRows,
        owned_keys: &KeySet,
        base: &BaseState,
    ) -> Result<Option<(Export, PendingDigest)>, Fault> {
        // The rows of a moving slot arrive before the partition owns them.
        let gained = owned_keys.difference(&base.owned);
        let mut written = Vec::new();
        let mut patched = Vec::new();
        let mut kept = RoaringTreemap::new();
        for (ordinal, segment) in (0..).zip(rows.view.segments()) {
            for row in 0..segment.rows() {
                if !rows.contains(segment, row)? {
                    continue;
                }
                if segment.origin_index(row) > base.log_index
                    || !gained.is_empty() && gained.contains(&segment.key(row)?.to_bytes())
                {
                    written.push((ordinal, row));
                } else {
                    kept.insert(u64::from(ordinal) << 32 | u64::from(row));
                    patched
                        .extend((segment.write_index(row) > base.log_index).then_some([(ordinal, row); 2]));
                }
            }
        }
        if rows.view.at < base.log_index || kept.len() > base.records {
            return Ok(None);
        }
        let mut export =
            Export { records: kept.len(), lost_base_index: base.log_index, ..Export::new(rows.clone()) };
        if kept.len() < base.records {
            export.add_kept(&kept, &base.owned)?;
        }
        export.add_written(&written)?;
        export.add_patched(&patched)?;
        let (result, pending) = watch::channel(None);
        export.digest = ContentDigest::default();
        export.pending_digest = Some(pending);
        Ok(Some((export, PendingDigest { rows, result })))
    }

    fn add_kept(&mut self, kept: &RoaringTreemap, covered: &KeySet) -> Result<(), Fault> {
        let mut rest = kept.iter().peekable();
        loop {
            let mut page = KeptKeys::default();
            let mut positions = RoaringTreemap::new();
            let mut bytes = 0;
            while let Some(position) = rest.next_if(|_| bytes < PAGE_BYTES) {
                let key = self.rows.key_at(position)?;
                bytes += key.len() + size_of_val(&key);
                page.keys.push(key);
                positions.insert(position);
            }
            page.covered = rest.peek().is_none().then(|| covered.clone());
            positions.optimize();
            self.blobs.push((
                blob_of(BlobKind::KeptKeys, &page.encode()?),
                BlobSource::Kept(positions, page.covered),
            ));
            if rest.peek().is_none() {
                return Ok(());
            }
        }
    }
}

impl OwnedRows {
    /// Returns the encoded key at a position of [`BlobSource::Kept`].
    pub(super) fn key_at(&self, position: u64) -> Result<Vec<u8>, Fault> {
        Ok(self.segment((position >> 32) as u32)?.key(position as u32)?.to_bytes())
    }
}
