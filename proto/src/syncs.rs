//! The syncs from PostgreSQL in the placement map, and the notation of their positions.

use flotilla_model::Violation;
use flotilla_model::placement::{CollectionPlacement, PlacementMap};
use flotilla_model::schema::{check_max, check_range};
use prost::Message as _;

use crate::v1;

/// Precedes the name of a sync in its entry of the map.
pub const SYNC_ENTRY_PREFIX: &str = "syncs/";
/// Maximum number of syncs of a cluster.
pub const SYNCS_MAX: usize = 64;
/// Maximum number of tables of a sync, and of its schemas.
pub const SYNC_TABLES_MAX: usize = 256;
/// Maximum size of an encoded sync.
pub const SYNC_BYTES_MAX: usize = 1 << 20;
/// The name of a slot contains that of its sync, and has at most 63 bytes.
pub const SYNC_NAME_BYTES_MAX: usize = 40;

/// Returns the syncs with their last saved status, sorted by name.
pub fn stored_syncs(map: &PlacementMap) -> impl Iterator<Item = v1::TableSync> {
    map.entries_with_prefix(SYNC_ENTRY_PREFIX).filter_map(|(_, entry)| v1::TableSync::decode(&entry[..]).ok())
}

/// Returns the sync that writes to a collection.
pub fn sync_of(map: &PlacementMap, collection: &CollectionPlacement) -> Option<v1::TableSync> {
    stored_syncs(map).find(|sync| sync.collections().any(|name| name == collection.spec.name))
}

/// Rejects a name that PostgreSQL does not accept for a replication slot.
pub fn check_slot_name(field: &str, name: &str, bytes_max: usize) -> Result<(), Violation> {
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_');
    if (1..=bytes_max).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(());
    }
    Err(Violation::new(field, format!("must be 1 to {bytes_max} of a-z 0-9 _, got `{name:.100}`")))
}

/// Rejects a text that is no URL of PostgreSQL, or that contains a password. The error omits the text.
pub fn check_source(source: &str) -> Result<(), Violation> {
    let Some(("postgres" | "postgresql", rest)) = source.split_once("://") else {
        return Err(Violation::new("source", "must have the form postgres://USER@HOST:PORT/DATABASE"));
    };
    if rest.rsplit_once('@').is_some_and(|(user, _)| user.contains(':')) || rest.contains("password=") {
        let reason = "must not contain a password: set PGPASSWORD, or add it to the file PGPASSFILE";
        return Err(Violation::new("source", reason));
    }
    Ok(())
}

/// Parses a log sequence number such as `16/B374D848`.
pub fn parse_lsn(text: &str) -> Option<u64> {
    let (high, low) = text.split_once('/')?;
    let [high, low] = [high, low].map(|digits| u32::from_str_radix(digits, 16).map(u64::from));
    Some(high.ok()? << 32 | low.ok()?)
}

/// The inverse of [`parse_lsn`].
pub fn format_lsn(position: u64) -> String {
    format!("{:X}/{:X}", position >> 32, position as u32)
}

impl v1::SyncSpec {
    /// Checks the parts that do not depend on PostgreSQL.
    pub fn check(&self) -> Result<(), Violation> {
        check_source(&self.source)?;
        check_slot_name("slot", &self.slot, 63)?;
        check_max("schemas", "schemas", SYNC_TABLES_MAX, self.schemas.len())?;
        check_range("tables", self.schemas.is_empty().into(), SYNC_TABLES_MAX, self.tables.len()).map(drop)
    }

    /// Whether a table follows logical replication, or a later one can.
    pub fn needs_slot(&self) -> bool {
        self.tables.iter().any(|table| table.every_seconds == 0)
            || self.schemas.iter().any(|schema| schema.every_seconds == 0)
    }
}

impl v1::TableSync {
    /// Iterates over the names of its collections.
    pub fn collections(&self) -> impl Iterator<Item = &str> {
        self.spec.iter().flat_map(|spec| &spec.tables).map(|table| table.collection.as_str())
    }

    /// Is empty before the first start.
    pub fn table_statuses(&self) -> &[v1::SyncTableStatus] {
        self.status.as_ref().map_or(&[], |status| &status.tables)
    }
}

impl v1::SyncTableStatus {
    /// Whether a claim with this status gives the table its term.
    pub fn needs_term(&self) -> bool {
        self.term == 0 && self.error.is_empty()
    }

    /// Beyond the listed rows, a row counts again with each change until the next comparison.
    pub fn rejected_rows(&self) -> u64 {
        self.unlisted_rejections.min(u32::MAX.into()) + self.rejected.len() as u64
    }
}
