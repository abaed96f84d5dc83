//! Compares the replicas of each partition, and finds UUIDs with several records.

use std::sync::Arc;

use flotilla_model::history::removed_at_ms;
use flotilla_proto::{shard, v1};
use futures::Stream;
use futures::future::BoxFuture;
use tonic::Status;

use crate::Router;
use crate::nodes::coverage::PartitionResponse;
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::{PartitionCall, run_all_unless_stale};

/// Compares the replicas of each partition, one collection after another. All collections share the caller's
/// deadline, because a deep comparison reads every record.
pub(crate) async fn verify(
    router: Arc<Router>,
    request: v1::VerifyRequest,
    deadline: Deadline,
) -> Result<impl Stream<Item = Result<v1::VerifyResponse, Status>> + Send + 'static, Status> {
    let names: Vec<String> = if request.collection.is_empty() {
        let map = router.placement.wait_for_map(deadline).await?;
        map.collections
            .iter()
            .map(|c| c.spec.name.clone())
            .filter(|name| removed_at_ms(name).is_none())
            .collect()
    } else {
        vec![request.collection]
    };
    let deep = request.deep;
    let state = (router, names.into_iter());
    Ok(futures::stream::try_unfold(state, move |(router, mut names)| async move {
        let Some(name) = names.next() else { return Ok(None) };
        let response =
            router.run_part_until(deadline, |deadline| verify_one(&router, &name, deep, deadline)).await?;
        Ok(Some((response, (router, names))))
    }))
}

async fn verify_one(
    router: &Router,
    name: &str,
    deep: bool,
    deadline: Deadline,
) -> Result<v1::VerifyResponse, Status> {
    let mut placements = router.placement.sequence(name, deadline);
    loop {
        let placement = placements.next().await?;
        let calls = placement.partitions.iter().map(|partition| -> BoxFuture<'_, _> {
            let partition_call = PartitionCall::leader("digests", &placement, partition.id, deadline);
            Box::pin(router.fanout.call(partition_call, move |shard, call| {
                shard.digests(call, shard::DigestsRequest { target: None, deep })
            }))
        });
        let Some(results) = run_all_unless_stale(calls.collect()).await else { continue };
        let mut response = v1::VerifyResponse { collection: name.to_owned(), ..Default::default() };
        for (partition, result) in placement.partitions.iter().zip(results) {
            match result {
                Ok(PartitionResponse { value: shard::DigestsResponse { replicas }, .. }) => {
                    response.divergent += divergent(&replicas);
                    response.replicas.extend(replicas);
                }
                Err(status) => response.replicas.push(v1::ReplicaDigest {
                    partition: partition.id.0,
                    error: status.message().to_owned(),
                    is_damaged: status.code() == tonic::Code::DataLoss,
                    ..Default::default()
                }),
            }
        }
        // The search needs all partitions.
        let valid = response.replicas.iter().filter(|replica| replica.error.is_empty());
        if placement.partitions.iter().all(|p| valid.clone().any(|replica| replica.partition == p.id.0)) {
            super::duplicates::find_duplicates(router, &placement, &mut response, deadline).await?;
        }
        return Ok(response);
    }
}

/// Counts the replicas of a partition with another digest than the most common one.
fn divergent(replicas: &[v1::ReplicaDigest]) -> u64 {
    let valid = replicas.iter().filter(|r| r.error.is_empty());
    let votes = valid.clone().map(|r| valid.clone().filter(|other| other.digest == r.digest).count());
    let majority = votes.max().unwrap_or(0);
    (valid.count() - majority) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(digest: &str, error: &str) -> v1::ReplicaDigest {
        v1::ReplicaDigest { digest: digest.into(), error: error.into(), ..Default::default() }
    }

    #[test]
    fn divergent_counts_the_minority() {
        assert_eq!(divergent(&[]), 0);
        assert_eq!(divergent(&[replica("a", ""), replica("a", ""), replica("", "dead")]), 0);
        assert_eq!(divergent(&[replica("a", ""), replica("b", ""), replica("a", "")]), 1);
        assert_eq!(divergent(&[replica("a", ""), replica("b", "")]), 1);
    }
}
