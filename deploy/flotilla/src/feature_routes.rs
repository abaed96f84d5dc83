//! The pages for files and agents. In a build without a feature, its pages explain how to get it.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::post;
use flotilla_port::json_error;
use flotilla_proto::access::Authenticator;

use crate::table_page::{EXPORT, IMPORT, TablePage};

type OptionalAuthenticator = Option<Arc<dyn Authenticator>>;

pub fn routes(json_calls: axum::Router, authenticator: OptionalAuthenticator) -> axum::Router {
    let convert = post(convert_document).with_state(authenticator.clone());
    let table = |page: TablePage| {
        let authenticator = authenticator.clone();
        post(async move |request: Request| {
            page.answer(authenticator, request).await.unwrap_or_else(|error| json_error::response(&error))
        })
    };
    crate::mcp::routes(json_calls, authenticator.clone())
        .route("/documents/convert", convert)
        .route("/tables/import", table(IMPORT))
        .route("/tables/export", table(EXPORT))
}

#[cfg(feature = "documents")]
async fn convert_document(State(authenticator): State<OptionalAuthenticator>, request: Request) -> Response {
    crate::document_page::answer(authenticator, request)
        .await
        .unwrap_or_else(|error| json_error::response(&error))
}

#[cfg(not(feature = "documents"))]
async fn convert_document(_: State<OptionalAuthenticator>, _: Request) -> Response {
    json_error::response(&tonic::Status::unimplemented(flotilla_cli::ingest::NOT_BUILT))
}
