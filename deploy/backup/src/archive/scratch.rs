//! The temporary files of one operation. They never fill the disk, which can also contain the data of a node.

use std::path::{Path, PathBuf};

use anyhow::ensure;
use flotilla_env::transfer::TemporaryFolder;
use flotilla_env::{clock, fs, random, task};
use flotilla_proto::api_error::ApiError;

/// Age at which a folder counts as the rest of a crash. A younger one can belong to another process.
const AGE_MS_MAX: u64 = 24 * 3_600_000;

#[derive(Clone)]
pub(super) struct ScratchSpace {
    pub path: PathBuf,
    reserve_bytes: u64,
}

impl ScratchSpace {
    pub async fn create(archives: &Path, reserve_bytes: u64) -> anyhow::Result<ScratchSpace> {
        let parent = archives.join(".unfinished");
        let now_ms = clock::unix_millis();
        let creation = task::spawn_cpu(move || {
            fs::make_dir(&parent)?;
            for name in fs::read_dir(&parent)? {
                let created_ms = name.split_once('-').and_then(|(time, _)| time.parse().ok());
                if created_ms.is_some_and(|time| now_ms.saturating_sub(time) > AGE_MS_MAX) {
                    drop(TemporaryFolder(parent.join(name)));
                }
            }
            let path = parent.join(format!("{now_ms}-{:016x}", random::u64()));
            fs::create_dir_all(&path)?;
            Ok(ScratchSpace { reserve_bytes: reserve_bytes.min(fs::total_bytes(&path)? / 10), path })
        });
        creation.await?
    }

    /// Fails if a write of this size would use the reserve.
    pub fn check_room(&self, bytes: usize) -> anyhow::Result<()> {
        let free_bytes = fs::free_bytes(&self.path)?;
        ensure!(
            free_bytes >= self.reserve_bytes + bytes as u64,
            ApiError::LimitReached(format!(
                "the disk for snapshots is full: {} bytes must stay free, it has {free_bytes}; delete older \
                 snapshots, or set qdrant.snapshots_dir",
                self.reserve_bytes
            ))
        );
        Ok(())
    }

    pub async fn remove(self) {
        let _ = task::spawn_cpu(move || drop(TemporaryFolder(self.path))).await;
    }
}
