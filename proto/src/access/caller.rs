//! Callers and their grants.
//!
//! A grant combines rights with collections, so a caller can have write access to one collection and read
//! access to another. Authentication creates the [`Caller`] from a key, a token or a certificate.

use std::sync::Arc;

use flotilla_model::restriction::Restriction;
use flotilla_model::tenant::TenantClass;

use super::{Right, Rights};
use crate::api_error::ApiError;

/// A named set of rights. Each role includes the previous ones, except that `Write` does not include
/// `Backup`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Reads metrics.
    Monitor,
    /// Also reads records and collections.
    Read,
    /// Also creates backups, and restores them as new collections.
    Backup,
    /// Reads and changes records.
    Write,
    /// Also changes collections and the cluster.
    Admin,
}

impl Role {
    /// All roles, from the least to the most rights.
    pub const ALL: [Role; 5] = [Role::Monitor, Role::Read, Role::Backup, Role::Write, Role::Admin];

    /// Returns the name used in configuration and tokens.
    pub fn name(self) -> &'static str {
        match self {
            Role::Monitor => "monitor",
            Role::Read => "read",
            Role::Backup => "backup",
            Role::Write => "write",
            Role::Admin => "admin",
        }
    }

    /// Returns the role with this name in configuration and tokens, or `None` if it does not exist.
    pub fn from_name(name: &str) -> Option<Role> {
        Role::ALL.into_iter().find(|role| role.name() == name)
    }

    /// Returns the rights of this role.
    pub fn rights(self) -> Rights {
        match self {
            Role::Monitor => Rights(&[Right::Monitor]),
            Role::Read => Rights(&[Right::Monitor, Right::Read]),
            Role::Backup => Rights(&[Right::Monitor, Right::Read, Right::Backup]),
            Role::Write => Rights(&[Right::Monitor, Right::Read, Right::Write]),
            Role::Admin => Rights::DATA,
        }
    }
}

/// The collections that a grant covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Collections {
    /// All present and future collections, and the cluster as a whole.
    All,
    /// Collections with one of these names. A pattern that ends in `*` matches names with this prefix.
    Named(Vec<String>),
}

impl Collections {
    /// Returns whether the grant covers the collection `name`, by its full name or by a prefix.
    pub fn include(&self, name: &str) -> bool {
        match self {
            Collections::All => true,
            Collections::Named(patterns) => patterns.iter().any(|pattern| match pattern.strip_suffix('*') {
                Some(start) => name.starts_with(start),
                None => name == pattern,
            }),
        }
    }
}

/// Rights on a set of collections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The operations that the grant permits.
    pub rights: Rights,
    /// The collections for which it permits them.
    pub collections: Collections,
}

/// The authenticated caller of a method.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// Name in the audit log. Never a secret.
    pub name: String,
    /// The tenant of the caller, if any.
    pub tenant: Option<String>,
    /// The class of the tenant, which selects its limits.
    pub class: TenantClass,
    /// A call needs one grant that contains both the right and the collection.
    pub grants: Vec<Grant>,
    /// Expiry of the key or token, in seconds since 1970.
    pub expires: Option<u64>,
    /// The claim `jti` of a token, by which the key file can revoke it.
    pub token_id: Option<String>,
    /// The row filter and the hidden fields, which apply in all collections.
    pub restriction: Option<Arc<Restriction>>,
}

impl Caller {
    /// The name of each caller of a server that requires no credentials.
    pub const ANONYMOUS: &str = "anybody";

    /// Creates a caller with `rights` on all collections and the cluster.
    pub fn with_all_collections(name: impl Into<String>, rights: Rights) -> Caller {
        Caller {
            name: name.into(),
            tenant: None,
            class: TenantClass::Default,
            grants: vec![Grant { rights, collections: Collections::All }],
            expires: None,
            token_id: None,
            restriction: None,
        }
    }

    /// Returns the id of the API key that the caller has sent, or that has signed its token. Only the names
    /// of these callers start with `key`.
    pub fn key_id(&self) -> Option<&str> {
        Some(self.name.strip_prefix("key ")?.split_once(" (")?.0)
    }

    /// Returns whether the caller has the right on any collection.
    pub fn has_right(&self, right: Right) -> bool {
        self.grants_with(right).next().is_some()
    }

    /// Returns whether one of the grants contains both the right and the collection.
    pub fn has_right_on(&self, right: Right, collection: &str) -> bool {
        self.grants_with(right).any(|grant| grant.collections.include(collection))
    }

    /// Returns the patterns of the collections on which the caller has the right; `*` for all.
    pub fn patterns(&self, right: Right) -> Vec<&str> {
        let patterns = self.grants_with(right).flat_map(|grant| match &grant.collections {
            Collections::All => vec!["*"],
            Collections::Named(patterns) => patterns.iter().map(String::as_str).collect(),
        });
        patterns.collect()
    }

    /// Returns whether the caller has the right on all collections and the cluster.
    pub fn has_right_on_all(&self, right: Right) -> bool {
        self.restriction.is_none()
            && self.grants_with(right).any(|grant| grant.collections == Collections::All)
    }

    /// A restriction cannot apply to administration and backups, so it excludes them.
    fn grants_with(&self, right: Right) -> impl Iterator<Item = &Grant> {
        let is_possible = self.restriction.is_none() || Role::Write.rights().include(right);
        self.grants.iter().filter(move |grant| is_possible && grant.rights.include(right))
    }

    /// Checks the right on `collection`, or on the whole cluster if it is `None`.
    ///
    /// # Errors
    /// [`ApiError::PermissionDenied`], with the same message whether or not the collection exists.
    pub fn check(&self, right: Right, collection: Option<&str>) -> Result<(), ApiError> {
        let scope = match collection {
            Some(name) if !self.has_right_on(right, name) => format!("on the collection `{name}`"),
            None if !self.has_right_on_all(right) => "on all collections".to_owned(),
            _ => return Ok(()),
        };
        Err(ApiError::PermissionDenied(format!(
            "{}: the call requires the right {right:?} {scope}, which the caller does not have",
            self.name
        )))
    }
}
