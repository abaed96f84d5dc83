//! The collections that the public requests and responses name.

use std::sync::Arc;

use flotilla_model::filter::Filter;
use flotilla_port::schedule;
use flotilla_proto::{passed, v1};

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

    /// The collection of a decoded read, and the position of PostgreSQL that it must reach first.
    fn awaited_position(&self) -> Option<(&str, u64)> {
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
    BranchResponse, ChangesResponse, RenameResponse, UndoResponse,
    CreateKeyResponse, ListKeysResponse, RevokeKeyResponse, ListSyncsResponse, UpdateSyncResponse,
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
    v1::ScanPlan.rows,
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
        self.placement.as_mut().map_or_default(ScopedResponse::collection_names_mut)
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

impl ScopedResponse for v1::PromoteResponse {
    fn collection_names_mut(&mut self) -> Vec<&mut String> {
        vec![&mut self.name]
    }
}

impl ScopedResponse for v1::HistoryResponse {
    fn collection_names_mut(&mut self) -> Vec<&mut String> {
        let events = self.events.iter_mut().map(|event| &mut event.collection);
        let moments = self.moments.iter_mut().map(|moment| &mut moment.name);
        events.chain(moments).chain(&mut self.branches).chain([&mut self.parent]).collect()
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
    BranchRequest.name,
    ChangesRequest.collection,
    CountRequest.collection,
    DeleteRequest.collection,
    GetCollectionRequest.name,
    GetRequest.collection,
    PatchRequest.collection,
    PromoteRequest.name,
    RenameRequest.name,
    ScanRequest.collection,
    UndoRequest.name,
    UpdateCollectionRequest.name,
);
impl_scoped_request!(in passed: ReplaceRequest.collection, UpsertRequest.collection);
impl_scoped_request!(Cluster unless CompactCollectionRequest.name, VerifyRequest.collection);
impl_scoped_request!(Visible unless AnalyzeRequest.collection, HistoryRequest.name, PartitionsRequest.collection);
impl_scoped_request!(Cluster: ApplyRequest, ControlRequest, OperateRequest, PlanRequest, ScaleRequest);
impl_scoped_request!(Cluster: BackupJobsRequest, CreateBackupRequest, ListBackupsRequest, RestoreBackupRequest);
impl_scoped_request!(Cluster: CommitRestoreRequest, CutRequest, DescribeCutRequest, KeepCutRequest, ReadCutRequest, StageRequest);
impl_scoped_request!(Cluster: ListSyncsRequest, UpdateSyncRequest);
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
