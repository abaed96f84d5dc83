//! The API keys of a cluster, as entries of the placement map.

/// The name of an entry is this prefix and the id of the key.
pub const KEY_ENTRY_PREFIX: &str = "key/";
/// The entry with the id of the first key of the cluster. It identifies the cluster in copies of its keys.
pub const KEY_ORIGIN_ENTRY: &str = "key-origin";
/// Maximum number of keys of a cluster.
pub const CLUSTER_KEYS_MAX: usize = 5_000;
/// Maximum number of keys of one tenant, so that it cannot use up those of the cluster.
pub const TENANT_KEYS_MAX: usize = 50;
/// Maximum size of the definition of a key, in bytes.
pub const KEY_DEFINITION_BYTES_MAX: usize = 2 << 10;

/// A key without its secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredKey<'a> {
    /// A revoked key keeps its entry, which overrides a copy in a restored key file.
    pub is_revoked: bool,
    /// Empty for a key without a tenant.
    pub tenant: &'a str,
    /// The hash and the grants, in the format of the key file. Only routers interpret them.
    pub definition: &'a str,
}

impl<'a> StoredKey<'a> {
    /// Returns the name of the entry for the key with this id.
    pub fn entry_name(id: &str) -> String {
        format!("{KEY_ENTRY_PREFIX}{id}")
    }

    /// Returns the content of the entry: one line for each field.
    pub fn encode(&self) -> String {
        format!("{}\n{}\n{}", self.is_revoked, self.tenant, self.definition)
    }

    /// Returns `None` for a damaged entry.
    pub fn decode(entry: &'a [u8]) -> Option<StoredKey<'a>> {
        let mut lines = std::str::from_utf8(entry).ok()?.splitn(3, '\n');
        let is_revoked = lines.next()?.parse().ok()?;
        Some(StoredKey { is_revoked, tenant: lines.next()?, definition: lines.next()? })
    }
}
