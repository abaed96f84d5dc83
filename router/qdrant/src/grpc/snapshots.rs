//! The messages of the service `Snapshots`.

use serde::de::IgnoredAny;
use serde_json::Value;

use super::request::{EndpointRequest, RequestMessage};
use super::response::ResponseMessage;
use crate::messages::{
    CreateFullSnapshotRequest, CreateSnapshotRequest, CreateSnapshotResponse, DeleteFullSnapshotRequest,
    DeleteSnapshotRequest, DeleteSnapshotResponse, ListFullSnapshotsRequest, ListSnapshotsRequest,
    ListSnapshotsResponse, SnapshotDescription,
};

/// Implements requests that consist of the parts of a path.
macro_rules! impl_requests {
    ($($request:ty: $($part:ident),*;)*) => {
        $(impl RequestMessage for $request {
            fn into_request(self) -> EndpointRequest {
                EndpointRequest::without_collection()$(.for_part(self.$part))*
            }
        })*
    };
}

impl_requests! {
    CreateSnapshotRequest: collection_name;
    ListSnapshotsRequest: collection_name;
    DeleteSnapshotRequest: collection_name, snapshot_name;
    CreateFullSnapshotRequest: ;
    ListFullSnapshotsRequest: ;
    DeleteFullSnapshotRequest: snapshot_name;
}

fn description(snapshot: Value) -> SnapshotDescription {
    SnapshotDescription {
        name: snapshot["name"].as_str().unwrap_or_default().to_owned(),
        creation_time: snapshot["creation_time"].as_str().and_then(|time| format!("{time}Z").parse().ok()),
        size: snapshot["size"].as_i64().unwrap_or_default(),
        checksum: snapshot["checksum"].as_str().map(str::to_owned),
    }
}

impl ResponseMessage for CreateSnapshotResponse {
    type Result = Value;

    fn from_result(snapshot: Value, time: f64) -> CreateSnapshotResponse {
        CreateSnapshotResponse { snapshot_description: Some(description(snapshot)), time }
    }
}

impl ResponseMessage for ListSnapshotsResponse {
    type Result = Vec<Value>;

    fn from_result(snapshots: Vec<Value>, time: f64) -> ListSnapshotsResponse {
        ListSnapshotsResponse {
            snapshot_descriptions: snapshots.into_iter().map(description).collect(),
            time,
        }
    }
}

impl ResponseMessage for DeleteSnapshotResponse {
    type Result = IgnoredAny;

    fn from_result(_: IgnoredAny, time: f64) -> DeleteSnapshotResponse {
        DeleteSnapshotResponse { time }
    }
}
