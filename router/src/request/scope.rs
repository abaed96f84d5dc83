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

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_model::Violation;
use flotilla_model::filter::Filter;
use flotilla_model::placement::{PlacementMap, SharedCollection};
use flotilla_model::restriction::Restriction;
use flotilla_model::tenant::{SEPARATOR, qualified_name, split_qualified_name};
use flotilla_port::budget::{RequestAccount, RequestLabel};
use flotilla_port::schedule;
use flotilla_proto::access::{AuthorizedCall, Caller, Right};
use flotilla_proto::api_error::{self, ApiError, invalid};
use flotilla_proto::{passed, v1};
use itertools::Itertools as _;
use tonic::{Code, Extensions, Status};

use crate::request::steps::RequestSteps;
use crate::request::tenant::{TenantIdentity, TenantSettings};

/// A label omits longer collection names, which are invalid.
const LABEL_BYTES_MAX: usize = 500;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestTarget<'a> {
    Collection(&'a str),
    /// The whole cluster, with every collection.
    Cluster,
    /// All collections of a tenant. Requires the same rights as the cluster.
    Tenant(&'a str),
    /// Everything that the caller may see. The response contains nothing else.
    Visible,
}

/// A request with a target.
pub(crate) trait ScopedRequest: Send + Sync {
    /// Whether an alias stands for its collection.
    fn resolves_alias(&self) -> bool {
        true
    }

    fn target(&self) -> RequestTarget<'_>;

    /// Whether the request creates a missing collection from its template.
    fn adds_records(&self) -> bool {
        false
    }

    /// The name of the collection, if the request contains one.
    fn collection_name_mut(&mut self) -> Option<&mut String> {
        None
    }

    /// The filter of a decoded request, if it has one.
    fn filter(&self) -> Option<&Arc<Filter>> {
        None
    }

    /// The flag that requests the execution plan, in a search.
    fn explain_mut(&mut self) -> Option<&mut bool> {
        None
    }
}

/// A response that may contain collection names.
pub(crate) trait ScopedResponse: Send {
    fn collection_names_mut(&mut self) -> Vec<&mut String> {
        Vec::new()
    }

    /// The size and the origin of the result, in responses to reads and writes.
    fn outcome(&self) -> Outcome<'_> {
        Outcome::default()
    }

    /// Removes the execution plan.
    fn remove_plan(&mut self) {}

    /// Adds the cost of the current request to the execution plan.
    fn add_cost(&mut self) {}
}

/// The size and the origin of the result of a read or a write.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Outcome<'a> {
    /// Number of returned, counted or changed records.
    pub(crate) records: u64,
    pub(crate) coverage: Option<&'a v1::Coverage>,
    /// The execution plan of a search.
    pub(crate) plans: &'a [v1::PartitionPlan],
    pub(crate) stages: &'a [v1::StagePlan],
}

fn name_of(collection: &mut Option<v1::Collection>) -> Option<&mut String> {
    Some(&mut collection.as_mut()?.spec.as_mut()?.name)
}

macro_rules! impl_scoped_response {
    ($($message:ident),* ; $($one:ident),*) => {
        $(impl ScopedResponse for v1::$message {})*
        $(impl ScopedResponse for v1::$one {
            fn collection_names_mut(&mut self) -> Vec<&mut String> {
                name_of(&mut self.collection).into_iter().collect()
            }
        })*
    };
}

impl_scoped_response!(
    BackupJobsResponse, ListBackupsResponse, StartBackupJobResponse,
    CommitRestoreResponse, ConsistentCut, KeepCutResponse, PartitionContent, ReadCutResponse, StageResponse,
    AnalyzeResponse, ListModelsResponse, CompactCollectionResponse,
    ApplyResponse, ControlResponse, DeleteCollectionResponse, NodesResponse, PlanResponse, ScaleResponse,
    CreateKeyResponse, ListKeysResponse, RevokeKeyResponse,
    StatusResponse, SummaryResponse, UpdateAliasesResponse, UsageResponse;
    CreateCollectionResponse, GetCollectionResponse, UpdateCollectionResponse
);

/// Implements the trait for responses with a coverage and a number of records.
macro_rules! impl_record_response {
    ($($messages:ident :: $message:ident . $records:ident $(. $len:ident ())?),* $(,)?) => {
        $(impl ScopedResponse for $messages::$message {
            fn outcome(&self) -> Outcome<'_> {
                let records = self.$records $(.$len() as u64)?;
                Outcome { records, coverage: self.coverage.as_ref(), plans: &[], stages: &[] }
            }
        })*
    };
}

impl_record_response!(
    v1::AggregateResponse.count,
    v1::CountResponse.count,
    passed::GetResponse.records.len(),
    passed::ScanResponse.records.len(),
);

impl ScopedResponse for passed::SearchResponse {
    fn outcome(&self) -> Outcome<'_> {
        let grouped = self.groups.iter().map(|group| group.hits.len()).sum::<usize>();
        let records = (self.hits.len() + grouped) as u64;
        Outcome { records, coverage: self.coverage.as_ref(), plans: &self.plans, stages: &self.stages }
    }

    fn remove_plan(&mut self) {
        self.plans.clear();
        self.stages.clear();
        self.text_plan = None;
    }

    fn add_cost(&mut self) {
        self.cost = Some(schedule::current_cost().into());
    }
}

impl ScopedResponse for v1::ListCollectionsResponse {
    fn collection_names_mut(&mut self) -> Vec<&mut String> {
        let specs = self.collections.iter_mut().filter_map(|collection| collection.spec.as_mut());
        specs.map(|spec| &mut spec.name).collect()
    }
}

impl ScopedResponse for v1::PlacementMap {
    fn collection_names_mut(&mut self) -> Vec<&mut String> {
        self.collections.iter_mut().filter_map(|placement| name_of(&mut placement.collection)).collect()
    }
}

impl ScopedResponse for v1::DescribeResponse {
    fn collection_names_mut(&mut self) -> Vec<&mut String> {
        self.placement.as_mut().map_or_else(Vec::new, ScopedResponse::collection_names_mut)
    }
}

impl ScopedResponse for v1::PartitionsResponse {
    fn collection_names_mut(&mut self) -> Vec<&mut String> {
        self.placement.iter_mut().filter_map(|placement| name_of(&mut placement.collection)).collect()
    }
}

impl ScopedResponse for v1::MovesResponse {
    fn collection_names_mut(&mut self) -> Vec<&mut String> {
        self.moves.iter_mut().map(|moved| &mut moved.collection).collect()
    }
}

impl ScopedResponse for v1::VerifyResponse {
    fn collection_names_mut(&mut self) -> Vec<&mut String> {
        vec![&mut self.collection]
    }
}

/// Implements the trait for requests: with the field that names their collection, with a field that selects
/// another target if it is empty, or with a fixed target.
macro_rules! impl_scoped_request {
    (in $messages:ident: $($message:ident $(. $field:ident)+ $({ $($methods:tt)* })?),* $(,)?) => {
        $(impl ScopedRequest for $messages::$message {
            fn target(&self) -> RequestTarget<'_> {
                RequestTarget::Collection(&self$(.$field)+)
            }

            fn collection_name_mut(&mut self) -> Option<&mut String> {
                Some(&mut self$(.$field)+)
            }

            $($($methods)*)?
        })*
    };
    ($about:ident unless $($message:ident . $field:ident),*) => {
        $(impl ScopedRequest for v1::$message {
            fn target(&self) -> RequestTarget<'_> {
                let name = &self.$field;
                if name.is_empty() { RequestTarget::$about } else { RequestTarget::Collection(name) }
            }

            fn collection_name_mut(&mut self) -> Option<&mut String> {
                Some(&mut self.$field).filter(|name| !name.is_empty())
            }
        })*
    };
    ($about:ident: $($message:ident),* $(,)?) => {
        $(impl ScopedRequest for v1::$message {
            fn target(&self) -> RequestTarget<'_> {
                RequestTarget::$about
            }
        })*
    };
}
pub(crate) use impl_scoped_request;

impl_scoped_request!(
    in v1:
    AggregateRequest.collection,
    CountRequest.collection,
    DeleteRequest.collection,
    GetCollectionRequest.name,
    GetRequest.collection,
    PatchRequest.collection,
    ScanRequest.collection,
    UpdateCollectionRequest.name,
);
impl_scoped_request!(in passed: ReplaceRequest.collection, UpsertRequest.collection);
impl_scoped_request!(Cluster unless CompactCollectionRequest.name, VerifyRequest.collection);
impl_scoped_request!(Visible unless AnalyzeRequest.collection, PartitionsRequest.collection);
impl_scoped_request!(Cluster: ApplyRequest, ControlRequest, OperateRequest, PlanRequest, ScaleRequest);
impl_scoped_request!(Cluster: BackupJobsRequest, CreateBackupRequest, ListBackupsRequest, RestoreBackupRequest);
impl_scoped_request!(Cluster: CommitRestoreRequest, CutRequest, DescribeCutRequest, KeepCutRequest, ReadCutRequest, StageRequest);
impl_scoped_request!(Visible: DescribeRequest, ListCollectionsRequest, ListModelsRequest, MovesRequest);
impl_scoped_request!(Visible: CreateKeyRequest, ListKeysRequest, RevokeKeyRequest);
impl_scoped_request!(Visible: NodesRequest, StatusRequest, SummaryRequest);
impl_scoped_request!(Visible: UpdateAliasesRequest, UsageRequest, WatchRequest);

impl ScopedRequest for v1::DeleteCollectionRequest {
    fn resolves_alias(&self) -> bool {
        false
    }

    fn target(&self) -> RequestTarget<'_> {
        if self.tenant.is_empty() {
            RequestTarget::Collection(&self.name)
        } else {
            RequestTarget::Tenant(&self.tenant)
        }
    }

    fn collection_name_mut(&mut self) -> Option<&mut String> {
        Some(&mut self.name)
    }
}

impl ScopedRequest for v1::CreateCollectionRequest {
    fn resolves_alias(&self) -> bool {
        false
    }

    fn target(&self) -> RequestTarget<'_> {
        RequestTarget::Collection(self.spec.as_ref().map_or("", |spec| &spec.name))
    }

    fn collection_name_mut(&mut self) -> Option<&mut String> {
        self.spec.as_mut().map(|spec| &mut spec.name)
    }
}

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
    /// `PERMISSION_DENIED` if the caller has no tenant and is not an administrator of the whole cluster.
    pub(crate) fn new(extensions: &Extensions, settings: Option<&TenantSettings>) -> Result<Scope, Status> {
        let call = extensions.get::<AuthorizedCall>().cloned();
        let member = match (&call, settings) {
            (Some(call), Some(settings)) => TenantIdentity::from_caller(&call.caller, settings)?,
            _ => None,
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
        if self.member.is_none() || !matches!(message.target(), RequestTarget::Collection(_)) {
            return Ok(());
        }
        let Some(name) = message.collection_name_mut() else { return Ok(()) };
        if name.contains(SEPARATOR) {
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
            RequestTarget::Collection(name) => call.check(Some(name))?,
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
        merged.dedup_by(|a, b| a.spec.name == b.spec.name).filter(|c| self.can_see(&c.spec.name))
    }

    /// Returns the nodes and the visible collections with their aliases. Never returns the entries.
    pub(crate) fn visible_map(&self, map: &PlacementMap) -> PlacementMap {
        if self.can_see_all() {
            return PlacementMap {
                collections: map.collections.clone(),
                aliases: map.aliases.clone(),
                ..map.members()
            };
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
