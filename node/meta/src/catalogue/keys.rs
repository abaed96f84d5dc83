//! The API keys of the cluster. Routers create their secrets and check the rights of their creators.

use flotilla_model::schema::check_max;
use flotilla_model::stored_key::{
    CLUSTER_KEYS_MAX, KEY_DEFINITION_BYTES_MAX, KEY_ENTRY_PREFIX, KEY_ORIGIN_ENTRY, StoredKey,
    TENANT_KEYS_MAX,
};
use flotilla_model::tenant::check_tenant;

use super::{Catalogue, ChangeError, Outcome};

const ID_BYTES_MAX: usize = 64;

impl Catalogue {
    /// Idempotent. A repeated change does not undo a revocation.
    pub(super) fn add_key(
        &mut self,
        id: &str,
        tenant: &str,
        definition: &str,
    ) -> Result<Outcome, ChangeError> {
        check_max("id", "bytes", ID_BYTES_MAX, id.len())?;
        check_max("key", "bytes", KEY_DEFINITION_BYTES_MAX, definition.len())?;
        if self.key(id).is_some() {
            return Ok(Outcome::Epoch(self.map.epoch));
        }
        if !tenant.is_empty() {
            check_tenant("tenant", tenant)?;
            self.make_room_for_key(Some(tenant), TENANT_KEYS_MAX)?;
        }
        self.make_room_for_key(None, CLUSTER_KEYS_MAX)?;
        let entry = StoredKey { is_revoked: false, tenant, definition }.encode();
        self.map.entries.insert(StoredKey::entry_name(id), entry.into());
        self.map.entries.entry(KEY_ORIGIN_ENTRY.to_owned()).or_insert_with(|| id.to_owned().into());
        Ok(Outcome::Epoch(self.next_epoch()))
    }

    /// Ignores an unknown id, and a key of another tenant unless `tenant` is empty.
    pub(super) fn revoke_key(&mut self, id: &str, tenant: &str) -> Outcome {
        let key = self.key(id).filter(|key| !key.is_revoked && (tenant.is_empty() || key.tenant == tenant));
        let Some(key) = key else { return Outcome::Epoch(self.map.epoch) };
        let entry = StoredKey { is_revoked: true, ..key }.encode();
        self.map.entries.insert(StoredKey::entry_name(id), entry.into());
        Outcome::Epoch(self.next_epoch())
    }

    pub(super) fn revoke_keys_of(&mut self, tenant: &str) {
        let ids: Vec<String> = self.keys(Some(tenant)).map(|(id, _)| id.to_owned()).collect();
        for id in ids {
            self.revoke_key(&id, tenant);
        }
    }

    /// Removes a revoked key if the tenant, or without one the cluster, has `max` keys.
    fn make_room_for_key(&mut self, tenant: Option<&str>, max: usize) -> Result<(), ChangeError> {
        if self.keys(tenant).count() < max {
            return Ok(());
        }
        let revoked =
            self.keys(tenant).find(|(_, key)| key.is_revoked).map(|(id, _)| StoredKey::entry_name(id));
        let Some(name) = revoked else {
            let owner = if tenant.is_some() { "tenant" } else { "cluster" };
            return Err(ChangeError::LimitReached(format!(
                "the {owner} has reached its limit of {max} API keys: revoke one, or derive tokens from a key"
            )));
        };
        self.map.entries.remove(&name);
        Ok(())
    }

    fn key(&self, id: &str) -> Option<StoredKey<'_>> {
        StoredKey::decode(self.map.entries.get(&StoredKey::entry_name(id))?)
    }

    /// Returns the keys of a tenant, or all keys, with their ids.
    fn keys<'a>(&'a self, tenant: Option<&'a str>) -> impl Iterator<Item = (&'a str, StoredKey<'a>)> {
        self.map
            .entries_with_prefix(KEY_ENTRY_PREFIX)
            .filter_map(|(id, entry)| Some((id, StoredKey::decode(entry)?)))
            .filter(move |(_, key)| tenant.is_none_or(|tenant| key.tenant == tenant))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenant_revokes_only_its_keys_and_a_retry_does_not_restore_them() {
        let mut catalogue = Catalogue::default();
        for (id, tenant) in [("a", "acme"), ("b", "beta"), ("c", "")] {
            catalogue.add_key(id, tenant, "{}").unwrap();
            catalogue.revoke_key(id, "acme");
            catalogue.add_key(id, tenant, "{}").unwrap();
            assert_eq!(catalogue.key(id).unwrap().is_revoked, tenant == "acme");
        }
        catalogue.revoke_keys_of("beta");
        assert_eq!(["b", "c"].map(|id| catalogue.key(id).unwrap().is_revoked), [true, false]);
    }

    #[test]
    fn new_key_at_the_limit_replaces_only_a_revoked_one() {
        let mut catalogue = Catalogue::default();
        for id in 0..TENANT_KEYS_MAX {
            catalogue.add_key(&id.to_string(), "acme", "{}").unwrap();
        }
        catalogue.add_key("b", "beta", "{}").unwrap();
        catalogue.revoke_key("b", "");
        assert!(matches!(catalogue.add_key("new", "acme", "{}"), Err(ChangeError::LimitReached(_))));
        catalogue.revoke_key("7", "");
        catalogue.add_key("new", "acme", "{}").unwrap();
        assert_eq!(["7", "b", "new"].map(|id| catalogue.key(id).is_some()), [false, true, true]);
    }
}
