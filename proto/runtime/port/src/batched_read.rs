//! Runs a read that shares a stream with others. It skips the checks of HTTP and gRPC, because routers are
//! members of the cluster. It still has its own account, so that the node stays fair between their callers.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use flotilla_proto::call_timeout;
use flotilla_proto::shard::call_result::Outcome;
use flotilla_proto::shard::encoded_read::Method;
use flotilla_proto::shard::shard_server::Shard;
use flotilla_proto::shard::{CallResult, EncodedRead};
use prost::Message;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::budget::{Owner, RequestAccount, Reservation};
use crate::schedule::{self, with_deadline};

/// Larger responses would delay the others of the stream, so the router repeats their reads as single calls.
const RESPONSE_BYTES_MAX: usize = 128 << 10;
/// The memory of a decoded request, per encoded byte.
const REQUEST_BYTE_MEMORY: usize = 8;

/// Runs `read` as the request of the new `account`. The result has no ticket yet.
pub async fn serve(
    shard: Arc<dyn Shard>,
    account: RequestAccount,
    read: EncodedRead,
    timeout: Duration,
) -> CallResult {
    let deadline = Instant::now().checked_add(timeout);
    let opened = account.clone().enter(|| {
        RequestAccount::open(if read.owner.is_empty() {
            Owner::Everyone
        } else {
            Owner::Forwarded(&read.owner)
        })?;
        RequestAccount::reserve_for_request(read.request.len() * REQUEST_BYTE_MEMORY)
    });
    let running = schedule::run(account.clone(), async move {
        opened?;
        let mut call = pin!(call_method(&*shard, read, timeout));
        poll_fn(|context| {
            with_deadline(deadline, || call.as_mut().poll(context))
                .unwrap_or_else(|stop| Poll::Ready(Err(stop.into())))
        })
        .await
    });
    let outcome = match running.await.map_err(Status::from).flatten() {
        Ok(response) => response.map(Outcome::ReadResponse),
        Err(status) => Some(Outcome::Error(status.into())),
    };
    CallResult { ticket: 0, outcome, cost: Some(account.cost().into()) }
}

async fn call_method(
    shard: &dyn Shard,
    read: EncodedRead,
    timeout: Duration,
) -> Result<Option<Bytes>, Status> {
    let EncodedRead { method, request, .. } = read;
    match Method::try_from(method) {
        Ok(Method::Search) => encode(shard.search(decode(request, timeout)?).await?),
        Ok(Method::SearchBatch) => encode(shard.search_batch(decode(request, timeout)?).await?),
        Ok(Method::TextStats) => encode(shard.text_stats(decode(request, timeout)?).await?),
        Ok(Method::Get) => encode(shard.get(decode(request, timeout)?).await?),
        Ok(Method::Count) => encode(shard.count(decode(request, timeout)?).await?),
        // A newer router then calls the method itself.
        Err(_) => Ok(None),
    }
}

fn decode<M: Message + Default>(request: Bytes, timeout: Duration) -> Result<Request<M>, Status> {
    Ok(call_timeout::local_request(flotilla_proto::decode_message(request)?, timeout))
}

fn encode(response: Response<impl Message>) -> Result<Option<Bytes>, Status> {
    let bytes = response.get_ref().encoded_len();
    if bytes > RESPONSE_BYTES_MAX {
        return Ok(None);
    }
    let mut memory = Reservation::empty();
    memory.grow(bytes)?;
    let mut encoded = Bytes::from(response.get_ref().encode_to_vec());
    memory.attach(std::slice::from_mut(&mut encoded));
    Ok(Some(encoded))
}
