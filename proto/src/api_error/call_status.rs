//! Converts the status of a call that shares a message with other calls. Such a call has no trailers of
//! its own.

use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};

use super::PLACEMENT_TRAILER;
use crate::shard::CallStatus;

impl From<Status> for CallStatus {
    fn from(status: Status) -> CallStatus {
        let placement = status.metadata().get_bin(PLACEMENT_TRAILER).and_then(|value| value.to_bytes().ok());
        CallStatus {
            code: status.code().into(),
            message: status.message().to_owned(),
            details: status.details().to_vec(),
            placement: placement.unwrap_or_default().to_vec(),
        }
    }
}

impl From<CallStatus> for Status {
    fn from(error: CallStatus) -> Status {
        let CallStatus { code, message, details, placement } = error;
        let mut metadata = MetadataMap::new();
        if !placement.is_empty() {
            metadata.insert_bin(PLACEMENT_TRAILER, MetadataValue::from_bytes(&placement));
        }
        Status::with_details_and_metadata(Code::from_i32(code), message, details.into(), metadata)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api_error::{ApiError, RetryAction, retry_action};
    use crate::v1;

    #[test]
    fn status_keeps_reason_and_placement() {
        let placement = Box::new(v1::CollectionPlacement { slots: vec![3; 8], ..Default::default() });
        let error = ApiError::StaleEpoch { seen: 1, current: 7, placement: Some(placement.clone()) };
        let status = Status::from(CallStatus::from(Status::from(error)));
        assert_eq!(status.code(), Code::FailedPrecondition);
        assert_eq!(status.message(), "the request used placement epoch 1; the current epoch is 7");
        assert_eq!(retry_action(&status), RetryAction::RefreshPlacement(Some(placement)));
        let error = ApiError::NotLeader { partition: 7, leader: Some(2) };
        let status = Status::from(CallStatus::from(Status::from(error)));
        assert_eq!(retry_action(&status), RetryAction::TryNode(Some(2)));
    }
}
