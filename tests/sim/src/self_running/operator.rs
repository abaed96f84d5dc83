//! The host of the operator: the product's own decisions and calls to the database, with a model of
//! Kubernetes.

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::Client;
use flotilla_operator::{Step, decide, observe_database, remove_member};
use parking_lot::Mutex;

use super::stateful_set::StatefulSet;
use crate::{bugs, workload};

pub(super) const HOST: &str = "operator";
/// Approximate duration of a call to the database.
pub(super) const STEP_TIME: Duration = Duration::from_millis(20);
/// Pause between two rounds. It is shorter than in the product, so that more rounds meet a fault.
const INTERVAL: Duration = Duration::from_millis(400);
const DATABASE_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs the operator with the router of this number.
pub(super) async fn run(router: usize, set: Arc<Mutex<StatefulSet>>) -> turmoil::Result {
    let options = flotilla_client::Options { timeout: DATABASE_TIMEOUT, ..Default::default() };
    let client = Client::from_channel(workload::api(router).channel()).with_options(options);
    loop {
        let (mut observation, spec, request) = set.lock().begin_round();
        observation.database = observe_database(&client, request).await;
        if bugs::has(bugs::STOP_UNCHECKED)
            && let Some(database) = &mut observation.database
        {
            database.members.iter_mut().for_each(|member| member.stop_blocked_by.clear());
        }
        let decision = decide(&observation, &spec);
        tracing::debug!(?observation, "the operator has observed");
        set.lock().submit(&decision);
        let result = match decision.step {
            Some(Step::Drain(nodes)) => client.scale(Some(nodes)).await.map(drop),
            Some(Step::RemoveMember(node)) => remove_member(&client, node).await,
            _ => Ok(()),
        };
        if let Err(error) = result {
            tracing::info!(%error, "a step of the operator has failed");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
