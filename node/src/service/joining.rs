//! gRPC service for other nodes while this node joins a cluster.
//!
//! A new cluster begins on one node, and only after all others have answered that they belong to none. So a
//! node answers this before it is a member.

use flotilla_proto::api_error::ApiError;
use flotilla_proto::peer::{self, peer_server};
use tonic::{Request, Response};

use super::RpcResult;

/// The service: see the module.
pub struct JoiningPeerService;

fn not_a_member<T>() -> RpcResult<T> {
    Err(ApiError::Unavailable("this node has not joined a cluster yet: retry".to_owned()).into())
}

#[flotilla_proto::async_service]
impl peer_server::Peer for JoiningPeerService {
    async fn submit(&self, _: Request<peer::Envelope>) -> RpcResult<peer::Envelope> {
        not_a_member()
    }

    /// Returns an empty cluster id: this node belongs to no cluster.
    async fn join(&self, _: Request<peer::JoinRequest>) -> RpcResult<peer::JoinResponse> {
        Ok(Response::new(peer::JoinResponse::default()))
    }

    async fn read_indexes(
        &self,
        _: Request<peer::ReadIndexesRequest>,
    ) -> RpcResult<peer::ReadIndexesResponse> {
        not_a_member()
    }

    async fn hibernate(&self, _: Request<peer::HibernateRequest>) -> RpcResult<peer::HibernateResponse> {
        not_a_member()
    }

    async fn contact(&self, _: Request<peer::ContactRequest>) -> RpcResult<peer::ContactResponse> {
        not_a_member()
    }

    async fn digest(&self, _: Request<peer::DigestRequest>) -> RpcResult<peer::DigestResponse> {
        not_a_member()
    }

    async fn held_objects(&self, _: Request<peer::Envelope>) -> RpcResult<peer::Envelope> {
        not_a_member()
    }

    async fn read_segment(
        &self,
        _: Request<peer::ReadSegmentRequest>,
    ) -> RpcResult<peer::ReadSegmentResponse> {
        not_a_member()
    }

    async fn status(&self, _: Request<peer::StatusRequest>) -> RpcResult<peer::StatusResponse> {
        not_a_member()
    }
}
