//! Transfers the leaderships of a node to other nodes before it stops, so that clients need not wait for
//! elections.
//!
//! A node can lead thousands of groups. It starts a limited number of transfers at the same time, and ends
//! after a common timeout. If the other voters of a group do not respond, for example because all nodes stop,
//! the node does not wait for a new leader.

use std::sync::Arc;

use flotilla_env::clock::{self, Instant};
use futures::StreamExt as _;

use super::Node;
use crate::partition::Replica;

/// Maximum number of transfers that start at the same time. Hibernating groups first wait for their members.
const CONCURRENT_TRANSFERS_MAX: usize = 256;

impl Node {
    pub(super) async fn transfer_leaderships_until(&self, deadline: Instant) {
        tokio::join!(self.transfer_partitions(deadline), self.transfer_meta_group(deadline));
    }

    async fn transfer_partitions(&self, deadline: Instant) {
        let mut led: Vec<Arc<Replica>> = self.registry.serving();
        led.retain(|replica| {
            replica.group().is_leader() && !replica.group().members().is_only_voter(self.id())
        });
        let mut transfers =
            futures::stream::iter(led.clone()).map(start_transfer).buffer_unordered(CONCURRENT_TRANSFERS_MAX);
        let mut started = Vec::new();
        let start_all = async {
            while let Some(replica) = transfers.next().await {
                started.extend(replica);
            }
        };
        let mut is_complete = tokio::time::timeout(deadline - clock::now(), start_all).await.is_ok();
        for replica in &started {
            is_complete &= replica.group().wait_not_leader(deadline - clock::now()).await;
        }
        // Includes the partitions whose transfer has not started.
        let remaining = led.iter().filter(|replica| replica.group().is_leader()).count();
        if !is_complete && remaining > 0 {
            let partitions = led.len();
            tracing::warn!(partitions, remaining, "other nodes did not take over all leaderships in time");
        }
    }

    async fn transfer_meta_group(&self, deadline: Instant) {
        let group = self.meta.group();
        if !group.is_leader() || group.members().is_only_voter(self.id()) {
            return;
        }
        match tokio::time::timeout(deadline - clock::now(), group.transfer_to_best_follower()).await {
            Ok(Ok(true)) => {
                group.wait_not_leader(deadline - clock::now()).await;
            }
            Ok(Ok(false)) | Err(_) => {}
            Ok(Err(error)) => tracing::warn!(%error, "could not transfer the leadership of the meta group"),
        }
    }
}

/// Starts the transfer of a partition. Returns the replica if another node can take over.
async fn start_transfer(replica: Arc<Replica>) -> Option<Arc<Replica>> {
    match replica.group().transfer_to_best_follower().await {
        Ok(is_started) => is_started.then_some(replica),
        Err(error) => {
            tracing::warn!(partition = replica.id().0, %error, "could not transfer the leadership");
            None
        }
    }
}
