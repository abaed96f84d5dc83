//! Calls to the meta group.

use std::time::Duration;

use flotilla_model::ids::NodeId;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::shard::meta_client::MetaClient;
use flotilla_proto::{call_timeout, shard};
use tonic::{Response, Status};

use super::retry_decision::{RetryDecision, is_not_received, is_unresponsive, status_for_caller};
use super::{Attempt, Fanout, ROUND_PAUSE, ResponseSlot};
use crate::nodes::backoff::Backoff;
use crate::nodes::deadline::Deadline;
use crate::nodes::node_channel::NodeChannel;

/// Whether a call may be sent again when the outcome of the first attempt is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResendPolicy {
    /// Always: the call is idempotent.
    Always,
    /// Only if the first attempt was refused, or never reached the node.
    IfNotReceived,
}

impl Fanout {
    /// Calls the leader of the meta group. Tries the node that answered last, then the voters of the meta
    /// group, then all other nodes.
    pub(crate) async fn meta<T: Send, F, M>(
        &self,
        deadline: Deadline,
        resend: ResendPolicy,
        message: M,
        send: impl Fn(MetaClient<NodeChannel>, tonic::Request<M>) -> F + Sync,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>> + Send,
        M: Clone + Sync,
    {
        let slot = ResponseSlot::new();
        let request = || call_timeout::request(message.clone(), deadline.next_hop_timeout());
        self.call_meta_leader(deadline, resend, &|client| slot.fill(send(client, request()))).await?;
        slot.take()
    }

    /// Returns the time of the cluster in milliseconds since 1970. The router's own clock can be wrong.
    pub(crate) async fn cluster_time(&self, deadline: Deadline) -> Result<u64, Status> {
        let request = shard::NodeRequest { only_time: true, ..Default::default() };
        let call = |mut meta: MetaClient<NodeChannel>, request| async move { meta.node(request).await };
        Ok(self.meta(deadline, ResendPolicy::Always, request, call).await?.time_ms)
    }

    async fn call_meta_leader<'a>(
        &self,
        deadline: Deadline,
        resend: ResendPolicy,
        send: &(dyn Fn(MetaClient<NodeChannel>) -> Attempt<'a> + Sync + 'a),
    ) -> Result<(), Status> {
        // Before the first map, the configured nodes can belong to another cluster.
        if self.placement.map().is_none() {
            self.placement.wait_for_map(deadline).await?;
        }
        let mut backoff = Backoff::new(ROUND_PAUSE.0, ROUND_PAUSE.1);
        let mut addresses = self.meta_addresses();
        let mut attempt_timeout = self.attempt_timeout(deadline);
        loop {
            let address = addresses.pop().ok_or_else(|| {
                Status::unavailable("all nodes of the placement map belong to another cluster")
            })?;
            let attempt = send(self.pool.meta(&address)?);
            let status = match self.await_attempt(resend, &mut attempt_timeout, attempt).await {
                Ok(()) => {
                    *self.meta_leader.lock() = Some(address);
                    return Ok(());
                }
                Err(status) => status,
            };
            let leader = match RetryDecision::from_status(&status) {
                RetryDecision::NotLeader(leader) => leader,
                RetryDecision::TryOtherReplica
                    if resend == ResendPolicy::Always || is_not_received(&status) =>
                {
                    None
                }
                // The monitor knows the nodes that do not answer.
                RetryDecision::TryOtherReplica => {
                    return Err(self.monitor.meta_error().unwrap_or_else(|| status_for_caller(status)));
                }
                _ => return Err(status_for_caller(status)),
            };
            if is_unresponsive(&status) || leader.is_some() {
                self.meta_leader.lock().take_if(|cached| *cached == address);
            }
            let mut pause = Duration::ZERO;
            if addresses.is_empty() {
                if let Some(error) = self.monitor.meta_error() {
                    return Err(error);
                }
                pause = backoff.next_pause(&self.random);
                addresses = self.meta_addresses();
            }
            self.pause(pause, deadline, &status).await?;
            let map = self.placement.map();
            if let Some(node) = leader.and_then(|id: NodeId| map.as_ref()?.node(id))
                && !self.pool.is_foreign(&node.address)
            {
                addresses.retain(|other| *other != node.address);
                addresses.push(node.address.clone());
            }
        }
    }

    /// Waits for one attempt. An idempotent call stops waiting early, because the next node may answer
    /// sooner. Any other call stops only after the loss of the quorum: a leader without a quorum accepts
    /// changes, but cannot commit them.
    async fn await_attempt(
        &self,
        resend: ResendPolicy,
        attempt_timeout: &mut Duration,
        mut attempt: Attempt<'_>,
    ) -> Result<(), Status> {
        match resend {
            ResendPolicy::IfNotReceived => {
                // Shortly before the deadline, the timeout is close to zero.
                let check_interval = (*attempt_timeout).max(ROUND_PAUSE.1);
                loop {
                    if let Ok(result) = tokio::time::timeout(check_interval, &mut attempt).await {
                        return result;
                    }
                    if let Some(error) = self.monitor.meta_error() {
                        return Err(error);
                    }
                }
            }
            ResendPolicy::Always => {
                tokio::time::timeout(*attempt_timeout, attempt).await.unwrap_or_else(|_| {
                    // A slow leader must get enough time in the end.
                    *attempt_timeout = attempt_timeout.mul_f64(1.5);
                    Err(ApiError::Unavailable("a node of the meta group did not respond in time".into())
                        .into())
                })
            }
        }
    }

    /// Returns the addresses to call, in reverse order.
    fn meta_addresses(&self) -> Vec<String> {
        let mut addresses = self.placement.addresses();
        addresses.retain(|address| !self.pool.is_foreign(address));
        addresses.reverse();
        if let Some(leader) = self.meta_leader.lock().clone()
            && let Some(index) = addresses.iter().position(|address| *address == leader)
        {
            let leader = addresses.remove(index);
            addresses.push(leader);
        }
        addresses
    }
}
