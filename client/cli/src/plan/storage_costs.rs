//! The monthly price of the stored data: on the disks of all replicas, or once in object storage.
//!
//! The prices are in US dollars, from the list of AWS for us-east-1: gp3 volumes, and S3 Standard.

use super::Workload;
use super::estimate::{Estimate, GIB};

/// The prices of one GiB for a month.
pub const DISK_PRICE: f64 = 0.08;
pub const OBJECT_PRICE: f64 = 0.023;
const READ_PRICE: f64 = 0.0004 / 1_000.0;
/// The assumed size of the cache of each replica, as a share of its data.
pub const CACHED_SHARE: f64 = 0.1;
/// The share of the data that stays on the disks, and the requests of a search with an empty cache in one
/// partition: see `benches/results/objects.txt`.
const LOCAL_SHARE: f64 = 0.02;
const COLD_SEARCH_READS: f64 = 150.0;

pub struct StorageCosts {
    pub on_disks: f64,
    /// Without requests.
    pub with_objects: f64,
    /// The requests of one search that finds nothing in the cache.
    pub cold_search: f64,
}

impl StorageCosts {
    pub fn of(workload: &Workload, estimate: &Estimate) -> StorageCosts {
        let gib = estimate.disk / GIB;
        let on_disks = gib * workload.replicas as f64 * DISK_PRICE;
        StorageCosts {
            on_disks,
            with_objects: gib * OBJECT_PRICE + on_disks * (LOCAL_SHARE + CACHED_SHARE),
            cold_search: estimate.partitions as f64 * COLD_SEARCH_READS * READ_PRICE,
        }
    }
}
