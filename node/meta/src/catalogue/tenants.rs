//! Tenants: the owners of collections, and their limits.
//!
//! Each collection stores the limits of its tenant, so a change of the limits updates the collections. The
//! catalogue has no entry for a tenant without collections.

use std::collections::BTreeSet;

use flotilla_model::history::removed_at_ms;
use flotilla_model::ids::Epoch;
use flotilla_model::placement::PlacementMap;
use flotilla_model::tenant::{
    ClassLimits, Tenancy, TenantClass, TenantLimit, WILDCARD, split_qualified_name,
};

use super::{Catalogue, ChangeError, Outcome, Owner};

impl Catalogue {
    /// Checks the name and the limits of a new collection, and returns its tenant data.
    pub(super) fn tenancy(&self, name: &str, owner: Option<Owner>) -> Result<Option<Tenancy>, ChangeError> {
        let Some(Owner { tenant, class, isolation }) = owner else {
            return match split_qualified_name(name).0 {
                None | Some(WILDCARD) => Ok(None),
                Some(tenant) => {
                    let reason =
                        format!("`{name}` is reserved for tenant `{tenant}`: use a key of that tenant");
                    Err(ChangeError::Invalid("spec.name".to_owned(), reason))
                }
            };
        };
        let limits = self.classes.limits(class);
        let is_full = self.map.collections.tenancies(&tenant).any(|(tenancy, _)| tenancy.is_full);
        let tenancy = Tenancy { tenant, class, isolation, limits, is_full };
        tenancy.check(name)?;
        let count: u64 = self.map.collections.tenancies(&tenancy.tenant).map(|(_, count)| count as u64).sum();
        // Deleted collections give way to new ones.
        let removed =
            self.map.collections.of_tenant(&tenancy.tenant).filter(|c| removed_at_ms(&c.spec.name).is_some());
        if count >= limits.max_collections && count - removed.count() as u64 >= limits.max_collections {
            let max = limits.max_collections;
            return Err(ChangeError::Limited {
                tenant: tenancy.tenant,
                limit: TenantLimit::Collections,
                max,
            });
        }
        Ok(Some(tenancy))
    }

    pub(super) fn set_classes(&mut self, classes: ClassLimits) -> Outcome {
        self.classes = classes;
        self.update_tenancies(None, |_| {})
    }

    /// Changes the class of a tenant.
    pub(super) fn classify(&mut self, tenant: &str, class: TenantClass) -> Outcome {
        self.update_tenancies(Some(tenant), |tenancy| tenancy.class = class)
    }

    /// Sets the tenants that have reached their storage limit.
    pub(super) fn set_full(&mut self, tenants: &BTreeSet<String>) -> Outcome {
        self.update_tenancies(None, |tenancy| tenancy.is_full = tenants.contains(&tenancy.tenant))
    }

    /// Changes the data of one tenant or of all, and updates the limits. Changed collections get a new epoch.
    fn update_tenancies(&mut self, tenant: Option<&str>, change: impl Fn(&mut Tenancy)) -> Outcome {
        let Catalogue { map, classes, .. } = self;
        let map: &mut PlacementMap = map;
        let epoch = Epoch(map.epoch.0 + 1);
        let former = map.collections.clone();
        let tenants = tenant.map_or_else(|| former.tenants().collect(), |tenant| vec![tenant]);
        for (old, _) in tenants.into_iter().flat_map(|tenant| former.tenancies(tenant)) {
            let mut new = old.clone();
            change(&mut new);
            new.limits = classes.limits(new.class);
            if new == *old {
                continue;
            }
            map.epoch = epoch;
            for collection in former.of_tenant(&old.tenant).filter(|c| c.tenancy.as_ref() == Some(old)) {
                map.collections.update(&collection.spec.name, |collection| {
                    collection.tenancy = Some(new.clone());
                    collection.epoch = epoch;
                });
            }
        }
        Outcome::Epoch(map.epoch)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::ids::NodeId;
    use flotilla_model::placement::Node;
    use flotilla_model::schema::CollectionSpec;
    use flotilla_model::tenant::{Isolation, Limits};
    use uuid::Uuid;

    use super::super::Change;
    use super::*;

    fn owner(tenant: &str, class: TenantClass) -> Owner {
        Owner { tenant: tenant.into(), class, isolation: Isolation::Collection }
    }

    fn create(catalogue: &mut Catalogue, name: &str, owner: Owner) -> Result<Outcome, ChangeError> {
        let spec = CollectionSpec { name: name.into(), partitions: 1, ..Default::default() };
        let id = Uuid::from_u128(catalogue.map.epoch.0.into());
        catalogue.apply_change(Change::Create { id, spec, alive: vec![NodeId(1)], owner: Some(owner) })
    }

    /// A cluster of one node, with a limit of two collections per tenant.
    fn two_collections_per_tenant() -> Catalogue {
        let mut catalogue = Catalogue::default();
        catalogue.apply_change(Change::AddNode(Node::new(NodeId(0), Uuid::from_u128(1), "inproc"))).unwrap();
        let limits = Limits { max_collections: 2, ..TenantClass::Default.limits() };
        let mut classes = ClassLimits::default();
        classes.0.insert(TenantClass::Default, limits);
        catalogue.apply_change(Change::SetTenantClasses(classes)).unwrap();
        catalogue
    }

    #[test]
    fn collection_limit_applies_per_tenant() {
        let mut catalogue = two_collections_per_tenant();
        let acme = || owner("acme", TenantClass::Default);
        create(&mut catalogue, "acme/a", acme()).unwrap();
        assert!(matches!(create(&mut catalogue, "acme/a", acme()), Err(ChangeError::Exists(_))));
        create(&mut catalogue, "acme/b", acme()).unwrap();
        let third = create(&mut catalogue, "acme/c", acme());
        let expected =
            ChangeError::Limited { tenant: "acme".into(), limit: TenantLimit::Collections, max: 2 };
        assert_eq!(third, Err(expected));
        create(&mut catalogue, "beta/a", owner("beta", TenantClass::Default)).unwrap();
        catalogue.apply_change(Change::Delete { name: "acme/a".into() }).unwrap();
        create(&mut catalogue, "acme/c", acme()).unwrap();
        // With a larger class, the tenant may create more collections.
        create(&mut catalogue, "acme/d", owner("acme", TenantClass::Enterprise)).unwrap();
    }

    #[test]
    fn names_of_other_tenants_are_rejected() {
        let mut catalogue = two_collections_per_tenant();
        for name in ["acme/a", "a", "../a", "beta/acme/a"] {
            let result = create(&mut catalogue, name, owner("beta", TenantClass::Default));
            assert!(matches!(result, Err(ChangeError::Invalid(..))), "{name}: {result:?}");
        }
        let spec = CollectionSpec { name: "acme/a".into(), partitions: 1, ..Default::default() };
        let without_owner = Change::Create { id: Uuid::nil(), spec, alive: vec![NodeId(1)], owner: None };
        assert!(matches!(catalogue.apply_change(without_owner), Err(ChangeError::Invalid(..))));
    }

    #[test]
    fn only_changed_limits_create_an_epoch() {
        let mut catalogue = two_collections_per_tenant();
        create(&mut catalogue, "acme/a", owner("acme", TenantClass::Default)).unwrap();
        create(&mut catalogue, "beta/a", owner("beta", TenantClass::Default)).unwrap();
        let epoch = catalogue.map.epoch;
        let classes = catalogue.classes.clone();
        assert_eq!(catalogue.apply_change(Change::SetTenantClasses(classes)), Ok(Outcome::Epoch(epoch)));
        let classify = Change::SetTenantClass { tenant: "acme".into(), class: TenantClass::Enterprise };
        let next = Epoch(epoch.0 + 1);
        assert_eq!(catalogue.apply_change(classify), Ok(Outcome::Epoch(next)));
        let placement = |catalogue: &Catalogue, name: &str| catalogue.map.collection(name).unwrap().clone();
        let acme = placement(&catalogue, "acme/a");
        let other = placement(&catalogue, "beta/a");
        assert_eq!(acme.tenancy.unwrap().limits, TenantClass::Enterprise.limits());
        assert_eq!((acme.epoch, other.epoch < next), (next, true));
        catalogue.apply_change(Change::SetFullTenants(["beta".to_owned()].into())).unwrap();
        let is_full = |name: &str| placement(&catalogue, name).tenancy.unwrap().is_full;
        assert_eq!((is_full("acme/a"), is_full("beta/a")), (false, true));
    }
}
