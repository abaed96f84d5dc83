//! Measures the data folder by purpose.
//!
//! The sizes are those of the file system, not of the stores. Their sum therefore equals the result of `du`,
//! including preallocated space and files that no replica uses any more. Only a node with many replicas
//! adds the known sizes of the closed ones instead of visiting their files.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::{clock, fs, task};
use flotilla_model::ids::PartitionId;
use flotilla_proto::v1;
use tokio::sync::watch;

use crate::partition::registry::Registry;

/// A measurement is cached this long for each file, so that its CPU share does not grow with their number.
const CACHE_TIME_PER_FILE: Duration = Duration::from_millis(3);
/// Time that a report waits for a new measurement.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// After that wait, a report uses a measurement that has expired at most this long ago.
const OVERDUE_MAX: Duration = Duration::from_secs(60);
/// Limits the recursion. The deepest files of a node are at level 6.
const DEPTH_MAX: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DiskPurpose {
    Vectors,
    VectorIndexes,
    Records,
    FieldIndexes,
    Closed,
    Log,
    Transfers,
    Reserve,
    Other,
}

const DISK_PURPOSES: [(DiskPurpose, &str, &str); 9] = [
    (DiskPurpose::Vectors, "vectors", "Full vectors, including deleted ones until the next merge."),
    (DiskPurpose::VectorIndexes, "vector indexes", "Graphs, clusters and quantized vectors."),
    (DiskPurpose::Records, "records", "Keys and payloads, including deleted ones until the next merge."),
    (DiskPurpose::FieldIndexes, "field indexes", "Indexes for filters, aggregations and full-text search."),
    (DiskPurpose::Closed, "closed replicas", "All data of the replicas that are not in use."),
    (
        DiskPurpose::Log,
        "write-ahead log",
        "Recent writes, in preallocated files of up to `log.segment_bytes`.",
    ),
    (DiskPurpose::Transfers, "transfers", "Temporary copies for moves, backups and restores."),
    (DiskPurpose::Reserve, "reserve", "Space that keeps deletes working on a nearly full disk."),
    (
        DiskPurpose::Other,
        "other",
        "The catalogue, manifests, folders, cached objects, and files of other programs.",
    ),
];

impl DiskPurpose {
    /// Classifies a path below the data folder by its components.
    fn of(path: &[&str]) -> DiskPurpose {
        match path {
            ["log", ..] => DiskPurpose::Log,
            ["RESERVE"] => DiskPurpose::Reserve,
            ["restores", _, ..] => DiskPurpose::Transfers,
            ["partitions", replica, rest @ ..] | ["tenants", _, replica, rest @ ..] => match rest {
                _ if replica.contains('.') => DiskPurpose::Transfers,
                [_segment, "payload", "rows"] => DiskPurpose::Records,
                [_segment, "payload", ..] => DiskPurpose::FieldIndexes,
                [_segment, file, ..] => match file.split('.').next() {
                    Some("vectors" | "ends" | "spans" | "rows" | "norms" | "sums") => DiskPurpose::Vectors,
                    Some("graph" | "inverted") => DiskPurpose::VectorIndexes,
                    _ => DiskPurpose::Records,
                },
                _ => DiskPurpose::Other,
            },
            _ => DiskPurpose::Other,
        }
    }
}

#[derive(Default)]
struct FolderWalk {
    bytes: [u64; DISK_PURPOSES.len()],
    files: u32,
    visited: BTreeSet<(u64, u64)>,
    /// The partitions to skip, in ascending order.
    closed: Vec<PartitionId>,
}

impl FolderWalk {
    fn visit(&mut self, path: &Path, components: &[&str]) {
        if let ["partitions", replica] | ["tenants", _, replica] = components
            && replica.parse().is_ok_and(|id| self.closed.binary_search(&PartitionId(id)).is_ok())
        {
            self.files = self.files.saturating_add(1);
            return;
        }
        // Merges delete files during the walk.
        let Ok(info) = fs::info(path) else { return };
        self.files = self.files.saturating_add(1);
        // Names are sorted, so a shared file counts for its replica (`7`), not for a transfer (`7.out-1`).
        if (info.is_dir || info.links > 1) && !self.visited.insert(info.id) {
            return;
        }
        self.bytes[DiskPurpose::of(components) as usize] += info.allocated_bytes;
        if info.is_dir && components.len() < DEPTH_MAX {
            for name in fs::read_dir(path).unwrap_or_default() {
                self.visit(&path.join(&name), &[components, &[&name]].concat());
            }
        }
    }

    fn shares(&self) -> Vec<v1::UsageShare> {
        let shares = DISK_PURPOSES.map(|(purpose, name, description)| v1::UsageShare {
            purpose: name.to_owned(),
            bytes: self.bytes[purpose as usize],
            description: description.to_owned(),
        });
        let is_listed =
            |(ordinal, _): &(usize, _)| *ordinal != DiskPurpose::Closed as usize || !self.closed.is_empty();
        shares.into_iter().enumerate().filter(is_listed).map(|(_, share)| share).collect()
    }
}

struct DiskMeasurement {
    shares: Vec<v1::UsageShare>,
    expiry: clock::Instant,
    is_refreshing: bool,
}

/// Runs at most one measurement at a time, and only on request.
pub(super) struct DiskMeter {
    folder: PathBuf,
    latest: watch::Sender<DiskMeasurement>,
}

impl DiskMeter {
    pub fn new(folder: &Path) -> DiskMeter {
        let expired = DiskMeasurement { shares: Vec::new(), expiry: clock::now(), is_refreshing: false };
        DiskMeter { folder: folder.to_owned(), latest: watch::Sender::new(expired) }
    }

    /// Returns the size of each purpose, or nothing if no recent measurement is available in time.
    pub async fn shares(&self, registry: &Arc<Registry>) -> Vec<v1::UsageShare> {
        let is_due = self.latest.send_if_modified(|latest| {
            latest.expiry <= clock::now() && !std::mem::replace(&mut latest.is_refreshing, true)
        });
        if is_due {
            self.start_measurement(registry.clone());
        }
        let mut updates = self.latest.subscribe();
        drop(tokio::time::timeout(WAIT_MAX, updates.wait_for(|latest| !latest.is_refreshing)).await);
        let latest = self.latest.borrow();
        if latest.expiry.elapsed() <= OVERDUE_MAX { latest.shares.clone() } else { Vec::new() }
    }

    /// The measurement continues if its report is canceled, so that a later report can use it.
    fn start_measurement(&self, registry: Arc<Registry>) {
        let folder = self.folder.clone();
        let latest = self.latest.clone();
        drop(task::spawn(task::spawn_cpu(move || {
            let mut walk = FolderWalk::default();
            if registry.has_many() {
                walk.closed = registry.closed_ids();
                walk.bytes[DiskPurpose::Closed as usize] = registry.closed_totals().disk_bytes;
            }
            drop(registry);
            walk.visit(&folder, &[]);
            let expiry = clock::now() + CACHE_TIME_PER_FILE * walk.files;
            latest.send_replace(DiskMeasurement { shares: walk.shares(), expiry, is_refreshing: false });
        })));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hard_link_counts_once_and_for_the_replica() {
        let folder = tempfile::tempdir().unwrap();
        let tenant = folder.path().join("tenants/acme");
        let files = ["7/seg-1", "7.out-1/seg-1"].map(|segment| {
            fs::create_dir_all(&tenant.join(segment)).unwrap();
            tenant.join(segment).join("vectors.0.f32")
        });
        fs::write_atomic(&files[0], &vec![1; 1 << 20]).unwrap();
        fs::hard_link(&files[0], &files[1]).unwrap();
        let mut walk = FolderWalk::default();
        walk.visit(folder.path(), &[]);
        assert_eq!(walk.bytes[DiskPurpose::Vectors as usize], fs::info(&files[0]).unwrap().allocated_bytes);
        assert!(walk.bytes[DiskPurpose::Transfers as usize] < 1 << 20);
    }
}
