//! Hibernation of a partition with three replicas.

use super::*;
use crate::partition::Replica;

impl TestCluster {
    fn replica(&self, member: usize) -> Arc<Replica> {
        self.members[member].node.registry.serving()[0].clone()
    }

    /// Waits until all replicas hibernate and the leader has received no response for the duration of a
    /// lease. Returns the leader and the followers. Does not wake the partition.
    async fn hibernating_roles(&self) -> (usize, Vec<usize>) {
        let find_roles = async {
            loop {
                let replicas: Vec<Arc<Replica>> = (0..3).map(|member| self.replica(member)).collect();
                let is_hibernating = replicas.iter().all(|replica| replica.group().is_hibernating());
                let leader = replicas.iter().position(|replica| replica.group().is_leader());
                if let Some(leader) = leader.filter(|_| is_hibernating) {
                    let followers: Vec<usize> = (0..3).filter(|member| *member != leader).collect();
                    let responds = |follower: &usize| {
                        replicas[leader].group().is_responsive(self.members[*follower].node.id())
                    };
                    if !followers.iter().any(responds) {
                        return (leader, followers);
                    }
                }
                clock::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, find_roles).await.expect("the partition hibernates")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn idle_partition_has_no_heartbeats_and_accepts_the_next_write() {
    let cluster = TestCluster::new().await;
    let (leader, _) = cluster.roles(&[0, 1, 2]).await;
    cluster.write(leader, 1).await;
    cluster.hibernating_roles().await;
    clock::sleep(Duration::from_secs(2)).await;
    let (leader, followers) = cluster.hibernating_roles().await;
    for member in 0..3 {
        let (lag, entries) = cluster.replica(member).lag_stats();
        assert!(lag.is_some_and(|lag| lag < Duration::from_secs(2)) && entries == 0, "{lag:?}, {entries}");
    }
    let token = cluster.write(leader, 2).await;
    for follower in followers {
        let target = cluster.target_with(v1::Consistency::Any, 0, token);
        assert_eq!(cluster.members[follower].count(target, TIMEOUT).await.unwrap().count, 2);
    }
    cluster.hibernating_roles().await;
    for member in &cluster.members {
        let target = cluster.target_with(v1::Consistency::Bounded, 100, 0);
        assert_eq!(member.count(target, TIMEOUT).await.unwrap().count, 2, "a replica asks its leader");
    }
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_leader_of_hibernating_partition_is_replaced() {
    let cluster = TestCluster::new().await;
    let (leader, _) = cluster.roles(&[0, 1, 2]).await;
    cluster.write(leader, 1).await;
    let (leader, followers) = cluster.hibernating_roles().await;
    cluster.members[leader].end().await;
    let stopped_at = clock::now();
    let (new_leader, _) = cluster.roles(&followers).await;
    let outage = stopped_at.elapsed();
    assert!(outage < Duration::from_secs(5), "no leader for {outage:?}");
    cluster.write(new_leader, 2).await;
    let target = cluster.target_with(v1::Consistency::Linearizable, 0, 0);
    assert_eq!(cluster.members[new_leader].count(target, TIMEOUT).await.unwrap().count, 2);
    for follower in followers {
        cluster.members[follower].end().await;
    }
}
