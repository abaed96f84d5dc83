//! The access scope of a caller: which collections it may see, and under which names.
//!
//! The access gate in front of the port checks only the method, because the collection is part of the
//! message. So every public request implements [`ScopedRequest`], and the router passes it through a
//! [`Scope`] before any work. Without authentication every caller sees everything. A refusal does not reveal
//! whether the collection exists.
//!
//! A tenant with its own namespace uses collection names without the tenant prefix, and its rights refer to
//! these names. [`Scope::authorize`] converts them to the names of the cluster, and responses contain the
//! caller's names again.

mod messages;

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_model::Violation;
use flotilla_model::history::{is_hidden, split_moment};
use flotilla_model::placement::{PlacementMap, SharedCollection};
use flotilla_model::restriction::Restriction;
use flotilla_model::tenant::{SEPARATOR, qualified_name, split_qualified_name};
use flotilla_port::budget::{RequestAccount, RequestLabel};
use flotilla_proto::access::{AuthorizedCall, Caller, Right};
use flotilla_proto::api_error::{self, ApiError, invalid};
use flotilla_proto::v1;
use itertools::Itertools as _;
use tonic::{Code, Extensions, Status};

use crate::request::steps::RequestSteps;
use crate::request::tenant::{TenantIdentity, TenantSettings};

pub(crate) use self::messages::{Outcome, RequestTarget, ScopedRequest, ScopedResponse, impl_scoped_request};

/// A label omits longer collection names, which are invalid.
const LABEL_BYTES_MAX: usize = 500;

/// The identity of a caller, if it is authenticated, and its tenant.
#[derive(Clone, Debug)]
pub(crate) struct Scope {
    call: Option<AuthorizedCall>,
    member: Option<TenantIdentity>,
    /// Set if the call is a step of a larger request.
    steps: Option<Arc<RequestSteps>>,
}

impl Scope {
    /// Returns the scope of a request. Determines the tenant if tenants are enabled.
    ///
    /// # Errors
    /// See [`TenantIdentity::from_caller`].
    pub(crate) fn new(extensions: &Extensions, settings: Option<&TenantSettings>) -> Result<Scope, Status> {
        let call = extensions.get::<AuthorizedCall>().cloned();
        let member = match &call {
            Some(call) => TenantIdentity::from_caller(&call.caller, settings)?,
            None => None,
        };
        Ok(Scope { call, member, steps: extensions.get().cloned() })
    }

    /// Returns the scope for the steps of a call. If the call is a step itself, they belong to the same
    /// request.
    pub(crate) fn for_steps(&self) -> Scope {
        Scope { steps: Some(self.steps.clone().unwrap_or_default()), ..self.clone() }
    }

    /// The state of the whole request, if the call is one of its steps.
    pub(crate) fn steps(&self) -> Option<&RequestSteps> {
        self.steps.as_deref()
    }

    /// The caller's tenant, if it has one.
    pub(crate) fn member(&self) -> Option<&TenantIdentity> {
        self.member.as_ref()
    }

    /// Returns the caller of an administrative method, or `None` on a port without authentication.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` unless it administers all collections of the cluster or of its tenant.
    pub(crate) fn administrator(&self) -> Result<Option<&Caller>, Status> {
        let Some(call) = &self.call else { return Ok(None) };
        call.check(None)?;
        Ok(Some(&call.caller))
    }

    /// The caller's row filter and hidden fields, if it has any.
    pub(crate) fn restriction(&self) -> Option<&Arc<Restriction>> {
        self.call.as_ref()?.caller.restriction.as_ref()
    }

    /// The tenant, if it has its own namespace.
    fn namespace(&self) -> Option<&str> {
        let member = self.member.as_ref().filter(|member| member.isolation.has_namespaces());
        member.map(|member| member.tenant.as_str())
    }

    /// Checks the caller's rights and converts the collection name of the request to the name in the cluster.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` if the caller lacks the right. `INVALID_ARGUMENT` if a tenant's caller uses a name
    /// that already contains a tenant.
    pub(crate) fn authorize(&self, message: &mut dyn ScopedRequest) -> Result<(), Status> {
        self.check(message)?;
        if !matches!(message.target(), RequestTarget::Collection(_)) {
            return Ok(());
        }
        message.collection_name_mut().map_or(Ok(()), |name| self.qualify(name))
    }

    /// Like [`Scope::authorize`], for a further name in a request, which requires this right.
    pub(crate) fn authorize_name(&self, right: Right, name: &mut String) -> Result<(), Status> {
        self.call.iter().try_for_each(|call| call.caller.check(right, Some(split_moment(name).0)))?;
        self.qualify(name)
    }

    /// Converts the name of a related collection to the caller's, or conceals it.
    pub(crate) fn visible_name<'a>(&self, name: &'a str) -> &'a str {
        if self.can_see(name) { self.local_name(name) } else { "a collection that you may not read" }
    }

    fn qualify(&self, name: &mut String) -> Result<(), Status> {
        // A record can have matched the row filter in the past, although it belongs to another user now.
        if self.restriction().is_some() && is_hidden(name) {
            let reason = "moments are not available with a row filter or hidden fields".to_owned();
            return Err(ApiError::PermissionDenied(reason).into());
        }
        if self.member.is_some() && name.contains(SEPARATOR) {
            let reason =
                format!("character {SEPARATOR:?} is not allowed in a name; allowed are A-Z a-z 0-9 _ - .");
            return Err(invalid(Violation::new("collection", reason)));
        }
        if let Some(tenant) = self.namespace() {
            *name = qualified_name(tenant, name);
        }
        Ok(())
    }

    /// Adds the current request to the list of running ones. `message` must be authorized.
    pub(crate) fn label_request(
        &self,
        operation: &'static str,
        message: &dyn ScopedRequest,
    ) -> Arc<RequestLabel> {
        let collection = match message.target() {
            RequestTarget::Collection(name) if name.len() <= LABEL_BYTES_MAX => name.to_owned(),
            _ => String::new(),
        };
        let caller = self.call.as_ref().map(|call| call.caller.clone());
        let label = Arc::new(RequestLabel { operation, collection, caller });
        RequestAccount::set_label(label.clone());
        label
    }

    /// Whether a request is the caller's own, or concerns a collection that it administers. A tenant never
    /// sees the requests of another one, not even in a shared namespace.
    pub(crate) fn can_see_request(&self, caller: &str, tenant: &str, collection: &str) -> bool {
        let Some(call) = &self.call else { return true };
        let is_same_tenant = call.caller.tenant.as_deref().unwrap_or_default() == tenant;
        let is_admin = call.caller.has_right_on_all(Right::Admin)
            || (!collection.is_empty() && self.has_right_on(Right::Admin, collection));
        if is_same_tenant {
            is_admin || call.caller.name == caller
        } else {
            is_admin && self.member.is_none()
        }
    }

    /// Converts the collection names of a response to the caller's names.
    pub(crate) fn localize_response<T: ScopedResponse>(&self, mut response: T) -> T {
        if self.namespace().is_some() {
            for name in response.collection_names_mut() {
                *name = split_qualified_name(name).1.to_owned();
            }
        }
        response
    }

    /// Converts the collection names of a status to the caller's names.
    pub(crate) fn localize_status(&self, status: Status) -> Status {
        let Some(tenant) = self.namespace() else { return status };
        api_error::rewrite_status(
            &status,
            |text| without_tenant(text, tenant),
            "collection",
            |name| split_qualified_name(name).1.to_owned(),
        )
    }

    /// Checks that the caller may send this request.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` if not.
    fn check(&self, message: &dyn ScopedRequest) -> Result<(), Status> {
        let Some(call) = &self.call else { return Ok(()) };
        match message.target() {
            RequestTarget::Cluster | RequestTarget::Tenant(_) if self.member.is_some() => {
                let name = &call.caller.name;
                let reason = format!("{name}: belongs to a tenant and has no access to the whole cluster");
                return Err(ApiError::PermissionDenied(reason).into());
            }
            RequestTarget::Collection(name) => call.check(Some(split_moment(name).0))?,
            RequestTarget::Cluster | RequestTarget::Tenant(_) => call.check(None)?,
            RequestTarget::Visible => {}
        }
        Ok(())
    }

    /// Whether the caller may see a collection; `collection` is its name in the cluster.
    pub(crate) fn can_see(&self, collection: &str) -> bool {
        self.has_right_on(Right::Read, collection)
    }

    /// Whether the caller may see every collection of the cluster.
    pub(crate) fn can_see_all(&self) -> bool {
        self.member.is_none()
            && self.call.as_ref().is_none_or(|call| call.caller.has_right_on_all(Right::Read))
    }

    /// Like [`Scope::can_see`], for any right.
    pub(crate) fn has_right_on(&self, right: Right, collection: &str) -> bool {
        let collection = split_moment(collection).0;
        let (tenant, name) = split_qualified_name(collection);
        let is_own = self.member.is_none() || tenant == self.namespace();
        let name = if self.member.is_some() { name } else { collection };
        is_own && self.call.as_ref().is_none_or(|call| call.caller.has_right_on(right, name))
    }

    /// Returns the visible collections in order. `prefix` and `after` refer to the caller's names.
    pub(crate) fn visible_collections<'a>(
        &'a self,
        map: &'a PlacementMap,
        prefix: &str,
        after: &str,
    ) -> impl Iterator<Item = &'a SharedCollection> + use<'a> {
        let after = self.cluster_name(after);
        let patterns = self.call.as_ref().map_or(vec!["*"], |call| call.caller.patterns(Right::Read));
        // Each pattern selects a range of names, so the other collections cost nothing.
        let ranges = patterns.into_iter().filter_map(|pattern| {
            let (start, count) = pattern.strip_suffix('*').map_or((pattern, 1), |start| (start, usize::MAX));
            let longer = if start.len() > prefix.len() { start } else { prefix };
            (longer.starts_with(start) && longer.starts_with(prefix))
                .then(|| map.collections.with_prefix(&self.cluster_name(longer), &after).take(count))
        });
        let merged = ranges.kmerge_by(|a, b| a.spec.name < b.spec.name);
        merged
            .dedup_by(|a, b| a.spec.name == b.spec.name)
            .filter(|c| !is_hidden(&c.spec.name) && self.can_see(&c.spec.name))
    }

    /// Returns the nodes and the visible collections with their aliases. Never returns the entries.
    pub(crate) fn visible_map(&self, map: &PlacementMap) -> PlacementMap {
        if self.can_see_all() {
            let mut collections = map.collections.clone();
            map.collections.hidden().for_each(|hidden| _ = collections.remove(&hidden.spec.name));
            return PlacementMap { collections, aliases: map.aliases.clone(), ..map.members() };
        }
        with_collections(map, self.visible_collections(map, "", ""))
    }

    /// Like [`Scope::visible_map`], for the collections with these names or aliases of the caller.
    pub(crate) fn map_of(&self, map: &PlacementMap, names: &[String]) -> PlacementMap {
        let names = names.iter().map(|name| self.cluster_name(name)).filter(|name| self.can_see(name));
        with_collections(
            map,
            names.filter_map(|name| map.resolve(&name)).filter(|c| self.can_see(&c.spec.name)),
        )
    }

    fn cluster_name(&self, name: &str) -> String {
        self.namespace().map_or_else(|| name.to_owned(), |tenant| qualified_name(tenant, name))
    }

    /// Converts the names in a message of [`Scope::visible_map`].
    pub(crate) fn localize_map(&self, mut map: v1::PlacementMap) -> v1::PlacementMap {
        map.aliases = self.visible_aliases(map.aliases);
        self.localize_response(map)
    }

    /// Removes the aliases of which the caller may not see both names, and converts the other names.
    pub(crate) fn visible_aliases(&self, aliases: BTreeMap<String, String>) -> BTreeMap<String, String> {
        let visible =
            aliases.into_iter().filter(|(alias, collection)| self.can_see(alias) && self.can_see(collection));
        visible
            .map(|(alias, collection)| (self.local_name(&alias).into(), self.local_name(&collection).into()))
            .collect()
    }

    /// Converts the name of a visible collection or alias to the caller's name.
    pub(crate) fn local_name<'a>(&self, name: &'a str) -> &'a str {
        if self.namespace().is_some() { split_qualified_name(name).1 } else { name }
    }

    /// The collection name for the audit log, if the call is one that the log contains.
    pub(crate) fn audited_collection(&self, message: &dyn ScopedRequest) -> Option<String> {
        let is_audited = self.call.as_ref().is_some_and(AuthorizedCall::is_audited);
        match message.target() {
            RequestTarget::Collection(name) if is_audited => Some(name.to_owned()),
            RequestTarget::Tenant(tenant) if is_audited => Some(qualified_name(tenant, "")),
            _ => None,
        }
    }

    /// Writes the outcome of an administrative call to the audit log. Denied calls are already logged at the
    /// check.
    pub(crate) fn audit_outcome(&self, collection: Option<&str>, outcome: Code) {
        if let Some(call) = self.call.as_ref().filter(|_| outcome != Code::PermissionDenied) {
            call.record_outcome(collection, outcome);
        }
    }
}

/// Returns the name of the current request's caller; empty without authentication.
pub(crate) fn current_caller() -> String {
    let progress = RequestAccount::current().and_then(|account| account.progress());
    progress.and_then(|progress| Some(progress.label.caller.as_ref()?.name.clone())).unwrap_or_default()
}

/// Rejects a change of a moment.
pub(crate) fn check_writable(field: &str, name: &str) -> Result<(), Status> {
    if is_hidden(name) {
        return Err(invalid(Violation::new(
            field,
            "a name with `@` is a moment, which cannot be changed: branch it",
        )));
    }
    Ok(())
}

/// Returns the nodes of a map, and some of its collections with their aliases.
fn with_collections<'a>(
    map: &PlacementMap,
    collections: impl Iterator<Item = &'a SharedCollection>,
) -> PlacementMap {
    let mut part = map.members();
    for collection in collections {
        flotilla_meter::charge(2_000);
        let name = &collection.spec.name;
        map.aliases.of(name).for_each(|alias| part.aliases.insert(alias.clone(), name.clone()));
        part.collections.insert_shared(collection.clone());
    }
    part
}

/// Removes the tenant from the names of collections and aliases in an error message.
fn without_tenant(text: &str, tenant: &str) -> String {
    ["collection", "alias"].into_iter().fold(text.to_owned(), |text, kind| {
        text.replace(&format!("{kind} `{tenant}{SEPARATOR}"), &format!("{kind} `"))
    })
}
