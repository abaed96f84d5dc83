//! The gRPC clients of the services, with their size limits.

use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_proto::passed::records_client::RecordsClient as PassingClient;
use flotilla_proto::v1::backups_client::BackupsClient;
use flotilla_proto::v1::cluster_client::ClusterClient;
use flotilla_proto::v1::collections_client::CollectionsClient;
use flotilla_proto::v1::records_client::RecordsClient;
use flotilla_proto::v1::search_client::SearchClient;
use flotilla_security::AuthenticatedChannel;
use futures::future::BoxFuture;
use tonic::{Request, Response};

/// Creates the `send` argument of a call: a closure that calls `$method` on the gRPC client
/// `$service(channel)`.
macro_rules! rpc {
    ($service:path, $method:ident) => {
        |channel, request| Box::pin(async move { $service(channel).$method(request).await })
    };
}
pub(crate) use rpc;

/// Sends a request once. [`rpc`] creates such a function.
pub(crate) type Rpc<M, T> =
    fn(AuthenticatedChannel, Request<M>) -> BoxFuture<'static, tonic::Result<Response<T>>>;

pub(crate) fn collections(channel: AuthenticatedChannel) -> CollectionsClient<AuthenticatedChannel> {
    CollectionsClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

pub(crate) fn records(channel: AuthenticatedChannel) -> RecordsClient<AuthenticatedChannel> {
    RecordsClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

/// Like `records`, but for records that are already encoded.
pub(crate) fn encoded_records(channel: AuthenticatedChannel) -> PassingClient<AuthenticatedChannel> {
    PassingClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

pub(crate) fn searching(channel: AuthenticatedChannel) -> SearchClient<AuthenticatedChannel> {
    SearchClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

pub(crate) fn cluster(channel: AuthenticatedChannel) -> ClusterClient<AuthenticatedChannel> {
    ClusterClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

pub(crate) fn backups(channel: AuthenticatedChannel) -> BackupsClient<AuthenticatedChannel> {
    BackupsClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}
