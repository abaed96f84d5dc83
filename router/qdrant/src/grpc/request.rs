//! How messages become calls of endpoints.

use std::mem::take;

use prost::Message;

use super::into_body::IntoBody;
use crate::body_value::BodyValue;
use crate::call::Parameters;
use crate::messages::*;

/// A message that becomes a call of an endpoint.
pub(super) trait RequestMessage: Message + Default {
    fn into_request(self) -> EndpointRequest;
}

/// The content of a call of an endpoint.
pub(super) struct EndpointRequest {
    /// The variable parts of the path.
    pub(super) path: Vec<String>,
    pub(super) parameters: Parameters,
    pub(super) body: BodyValue,
}

impl EndpointRequest {
    /// `timeout` is in seconds.
    pub(super) fn new(path: Vec<String>, timeout: Option<u64>, wait: Option<bool>, body: BodyValue) -> Self {
        EndpointRequest { path, parameters: Parameters { waits: wait == Some(true), timeout }, body }
    }
}

/// Implements [`RequestMessage`] with the arguments of [`EndpointRequest::new`].
macro_rules! impl_requests {
    ($($($type:ty),+ => |$message:pat_param| $arguments:tt;)*) => {
        $($(impl RequestMessage for $type {
            fn into_request(self) -> EndpointRequest {
                let $message = self;
                EndpointRequest::new $arguments
            }
        })+)*
    };
}

impl_requests! {
    QueryPoints, QueryBatchPoints, QueryPointGroups,
    SearchPoints, SearchBatchPoints, SearchPointGroups,
    RecommendPoints, RecommendBatchPoints, RecommendPointGroups,
    DiscoverPoints, DiscoverBatchPoints,
    GetPoints, ScrollPoints, CountPoints, FacetCounts, SearchMatrixPoints,
    CreateCollection, UpdateCollection
        => |mut call| (vec![take(&mut call.collection_name)], call.timeout, None, call.into_body());

    DeletePoints, UpdateBatchPoints, UpdatePointVectors, DeletePointVectors,
    SetPayloadPoints, DeletePayloadPoints, ClearPayloadPoints, CreateFieldIndexCollection
        => |mut call| (vec![take(&mut call.collection_name)], call.timeout, call.wait, call.into_body());

    CreateVectorNameRequest => |call| (
        vec![call.collection_name, call.vector_name], call.timeout, call.wait, call.vector_config.into_body()
    );
    DeleteVectorNameRequest
        => |call| (vec![call.collection_name, call.vector_name], call.timeout, call.wait, BodyValue::Null);
    DeleteFieldIndexCollection
        => |call| (vec![call.collection_name, call.field_name], call.timeout, call.wait, BodyValue::Null);
    ChangeAliases => |call| (Vec::new(), call.timeout, None, call.into_body());
    DeleteCollection => |call| (vec![call.collection_name], call.timeout, None, BodyValue::Null);
    DeleteSnapshotRequest
        => |call| (vec![call.collection_name, call.snapshot_name], None, None, BodyValue::Null);
    DeleteFullSnapshotRequest => |call| (vec![call.snapshot_name], None, None, BodyValue::Null);

    GetCollectionInfoRequest, CollectionExistsRequest, ListCollectionAliasesRequest,
    CreateSnapshotRequest, ListSnapshotsRequest
        => |call| (vec![call.collection_name], None, None, BodyValue::Null);

    ListCollectionsRequest, ListAliasesRequest, HealthCheckRequest,
    CreateFullSnapshotRequest, ListFullSnapshotsRequest
        => |_| (Vec::new(), None, None, BodyValue::Null);
}
