//! The fuzz target of the translation. Compiled only for tests and with the feature `fuzz`.

use flotilla_proto::PREFIX_BYTES;
use flotilla_proto::v1;
use tonic::Code;

use crate::from_json;
use crate::schema::SCHEMA;

/// Reads the input as an upsert and as a query. Each is rejected as invalid, or results in a message that the
/// services can decode.
pub fn http_json(json: &[u8]) {
    check::<v1::UpsertRequest>(json, "/v1/records/upsert");
    check::<v1::QueryRequest>(json, "/v1/search/query");
}

fn check<M: prost::Message + Default>(json: &[u8], path: &str) {
    match from_json::translate(json, SCHEMA.rpcs[path].request.get(), 0) {
        Ok(framed) => {
            let error = M::decode(&framed[PREFIX_BYTES..]).err().map(|error| error.to_string());
            assert!(error.as_ref().is_none_or(|text| text.contains("recursion limit")), "{error:?}");
        }
        Err(status) => assert_eq!(status.code(), Code::InvalidArgument, "{status}"),
    }
}
