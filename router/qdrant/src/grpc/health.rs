//! The version of the API.

use serde::de::IgnoredAny;

use super::request::{EndpointRequest, RequestMessage};
use super::response::ResponseMessage;
use crate::VERSION;
use crate::messages::{HealthCheckReply, HealthCheckRequest};

impl RequestMessage for HealthCheckRequest {
    fn into_request(self) -> EndpointRequest {
        EndpointRequest::without_collection()
    }
}

impl ResponseMessage for HealthCheckReply {
    type Result = IgnoredAny;

    fn from_result(_: IgnoredAny, _: f64) -> HealthCheckReply {
        HealthCheckReply { title: "Flotilla".to_owned(), version: VERSION.to_owned() }
    }
}
