//! The keys of the objects: one for each tenant, and one for all collections without a tenant.
//!
//! The catalogue stores them, wrapped by a master key. The store never receives them, so its versions and
//! copies become unreadable when the deletion of a tenant destroys its key.

use flotilla_env::objects::{KeyLookup, ObjectKey};
use flotilla_meta::catalogue::objects::OBJECT_KEY_PREFIX;
use flotilla_model::placement::PlacementMap;

use super::{CHANGE_TIMEOUT, ObjectTier};

const MISSING_MASTER: &str = "storage.objects_key_file lacks the master key that encrypts the objects";
/// Maximum number of keys that one interval wraps again, so that the next claim is not late.
const REWRAPPED_KEYS_MAX: usize = 1_000;

fn open_key(masters: &[ObjectKey], tenant: &str, wrapped: &[u8]) -> Result<ObjectKey, String> {
    masters
        .iter()
        .find_map(|master| master.open_wrapped(tenant, wrapped))
        .ok_or_else(|| MISSING_MASTER.to_owned())
}

impl ObjectTier {
    /// Each lookup uses the present map, so a destroyed key is gone at once.
    pub(super) fn key_lookup(&self) -> KeyLookup {
        let maps = self.meta.watch();
        let masters = self.options.master_keys.clone();
        Box::new(move |tenant| {
            let wrapped = maps.borrow().entries.get(&format!("{OBJECT_KEY_PREFIX}{tenant}")).cloned();
            open_key(&masters, tenant, &wrapped.ok_or("this node does not have the key of the objects")?)
        })
    }

    /// Fails if none of the master keys has wrapped the key of a tenant.
    pub(super) fn check_master_keys(&self, map: &PlacementMap) -> Result<(), String> {
        let tests: Vec<_> = self.options.master_keys.iter().map(ObjectKey::wrapped_test).collect();
        let mut keys = map.entries_with_prefix(OBJECT_KEY_PREFIX);
        let is_complete = keys.all(|(_, wrapped)| tests.iter().any(|has_wrapped| has_wrapped(wrapped)));
        if is_complete { Ok(()) } else { Err(MISSING_MASTER.to_owned()) }
    }

    /// Returns the name of the key for new objects of a tenant, and creates the key if necessary; `None`
    /// without a master key.
    pub(crate) async fn provide_key(&self, tenant: &str) -> Result<Option<String>, String> {
        let Some(master) = self.options.master_keys.first() else { return Ok(None) };
        let name = format!("{OBJECT_KEY_PREFIX}{tenant}");
        // An outdated map can have the destroyed key of a former tenant with this name.
        let map = self.meta.read_map(CHANGE_TIMEOUT).await.map_err(|error| error.to_string())?;
        if !map.entries.contains_key(&name) {
            let wrapped = master.wrap(tenant, &ObjectKey::random()).ok_or("cannot wrap a key")?;
            self.swap_entry(&name, &map, wrapped).await.map_err(|error| error.to_string())?;
            self.meta.read_map(CHANGE_TIMEOUT).await.map_err(|error| error.to_string())?;
        }
        Ok(Some(tenant.to_owned()))
    }

    /// Returns the tenants with a key that another master key than the first one has wrapped.
    fn outdated_keys<'a>(
        &self,
        map: &'a PlacementMap,
    ) -> impl Iterator<Item = (&'a str, &'a [u8])> + use<'a> {
        let is_current = self.options.master_keys.first().map(ObjectKey::wrapped_test);
        let keys = map.entries_with_prefix(OBJECT_KEY_PREFIX).map(|(tenant, wrapped)| (tenant, &wrapped[..]));
        keys.filter(move |(_, wrapped)| is_current.as_ref().is_some_and(|is_current| !is_current(wrapped)))
    }

    /// Number of keys that still need one of the further master keys.
    pub fn outdated_key_count(&self) -> usize {
        if self.options.master_keys.len() > 1 { self.outdated_keys(&self.meta.map()).count() } else { 0 }
    }

    /// Wraps all keys with the first master key. No object changes.
    pub(super) async fn rewrap_keys(&self) -> Result<(), String> {
        let masters = &self.options.master_keys;
        let map = self.meta.map();
        let outdated: Vec<_> = self.outdated_keys(&map).take(REWRAPPED_KEYS_MAX).collect();
        for (tenant, wrapped) in outdated {
            let wrapped =
                masters[0].wrap(tenant, &open_key(masters, tenant, wrapped)?).ok_or("cannot wrap a key")?;
            let name = format!("{OBJECT_KEY_PREFIX}{tenant}");
            self.swap_entry(&name, &map, wrapped).await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }
}
