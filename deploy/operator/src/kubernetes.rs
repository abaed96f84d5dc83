//! The loop of the operator: it observes Kubernetes, Prometheus and the database, and carries out one step
//! per round.

mod api;
mod objects;
mod prometheus;
mod quantity;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use axum::http::StatusCode;
use axum::routing::get;
use flotilla_client::Client;
use flotilla_proto::v1;
use flotilla_proto::v1::operate_request::Metrics;
use tokio::time::{Instant, MissedTickBehavior};

pub use self::api::ShardSetApi;
use self::objects::Objects;
pub use self::prometheus::PrometheusSource;
pub use self::quantity::parse_bytes;
use crate::{ClusterSize, Decision, Observation, Reason, Spec, Step};

const INTERVAL: Duration = Duration::from_secs(2);
/// Timeout of a call to the database.
const DATABASE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long rounds may fail without a warning. Conflicts are normal, and the admission policy follows a drain
/// after 5 s.
const FAILURE_GRACE: Duration = Duration::from_secs(15);
const RIGHTS_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum size of a note in `Cluster.Operate`, and of the message of an event.
const NOTE_BYTES_MAX: usize = 1_024;

/// The operator of one StatefulSet. Its fields contain no progress: they only avoid repeated events and
/// calls.
#[derive(Debug)]
pub struct Operator {
    api: ShardSetApi,
    database: Client,
    prometheus: Option<PrometheusSource>,
    spec: Spec,
    revision: Option<String>,
    is_ready: Arc<AtomicBool>,
    /// The decision in the latest event.
    reported: Option<Decision>,
    failing_since: Option<Instant>,
    rights_confirmed_at: Option<Instant>,
    /// The uids of the pods in the first observation.
    first_pods: Option<Vec<String>>,
    /// The uid of the StatefulSet in the latest observation.
    set_uid: Option<String>,
}

impl Operator {
    /// Returns an operator. It restarts pods only while the StatefulSet has `revision` in its annotation
    /// `flotilla/revision`, and becomes ready when that rollout has finished.
    pub fn new(
        api: ShardSetApi,
        database: Client,
        prometheus: Option<PrometheusSource>,
        spec: Spec,
        revision: Option<String>,
    ) -> Operator {
        let options = flotilla_client::Options { timeout: DATABASE_TIMEOUT, ..Default::default() };
        Operator {
            api,
            database: database.with_options(options),
            prometheus,
            spec,
            revision,
            is_ready: Arc::default(),
            reported: None,
            failing_since: None,
            rights_confirmed_at: None,
            first_pods: None,
            set_uid: None,
        }
    }

    /// Returns the routes `/livez` and `/readyz`. A ready operator stays ready, so `helm upgrade --wait`
    /// waits for one rollout.
    pub fn probes(&self) -> axum::Router {
        let is_ready = self.is_ready.clone();
        let readiness = get(move || async move {
            if is_ready.load(Ordering::Relaxed) {
                return (StatusCode::OK, "ready\n");
            }
            let text = "the rollout has not finished: see the events of the StatefulSet\n";
            (StatusCode::SERVICE_UNAVAILABLE, text)
        });
        axum::Router::new().route("/livez", get(|| async { "alive\n" })).route("/readyz", readiness)
    }

    /// Runs until it is dropped, which is safe at any time.
    pub async fn run(mut self) {
        let mut rounds = tokio::time::interval(INTERVAL);
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            rounds.tick().await;
            match self.round().await {
                Ok(decision) => {
                    self.failing_since = None;
                    self.report(decision).await;
                }
                Err(error) => {
                    self.rights_confirmed_at = None;
                    let error = format!("{error:#}");
                    tracing::debug!(error, "a round has failed");
                    if self.failing_since.get_or_insert_with(Instant::now).elapsed() >= FAILURE_GRACE {
                        self.report(Decision::wait(Reason::Failed, error)).await;
                    }
                }
            }
        }
    }

    async fn round(&mut self) -> anyhow::Result<Decision> {
        let missing_rights = self.missing_rights().await?;
        if !missing_rights.is_empty() {
            // The call delivers the note, and keeps the recommendation unchanged.
            let metrics = Metrics::MetricsError("the operator lacks permissions".to_owned());
            crate::observe_database(&self.database, self.request(Some(metrics))).await;
            self.set_uid = self.api.set_uid().await.or(self.set_uid.take());
            return Ok(crate::decide(&Observation { missing_rights, ..Observation::default() }, &self.spec));
        }
        let objects = self.api.objects().await?;
        self.set_uid.clone_from(&objects.set.metadata.uid);
        let mut observation = self.observe(&objects).await;
        observation.set.has_other_revision =
            self.revision.as_deref().is_some_and(|revision| objects.revision() != Some(revision));
        if crate::is_rolled_out(&observation, &self.spec) {
            self.is_ready.store(true, Ordering::Relaxed);
        }
        let decision = crate::decide(&observation, &self.spec);
        if let Some(step) = decision.step {
            self.execute(step, &objects)
                .await
                .with_context(|| format!("failed at {}", decision.explanation))?;
        }
        Ok(decision)
    }

    async fn missing_rights(&mut self) -> anyhow::Result<Vec<String>> {
        if self.rights_confirmed_at.is_some_and(|at| at.elapsed() < RIGHTS_CHECK_INTERVAL) {
            return Ok(Vec::new());
        }
        let missing = self.api.missing_rights().await?;
        self.rights_confirmed_at = missing.is_empty().then(Instant::now);
        Ok(missing)
    }

    /// Calls the database last, because its permission to stop a node expires soonest.
    async fn observe(&mut self, objects: &Objects) -> Observation {
        let first_pods = self.first_pods.get_or_insert_with(|| objects.pod_uids());
        let mut observation = objects.observation(first_pods);
        let metrics = match (&self.prometheus, self.spec.size) {
            (Some(prometheus), ClusterSize::Automatic { .. }) => {
                let running = observation.pods.iter().filter(|pod| pod.is_started && !pod.is_terminating);
                let pods: Vec<(u32, String)> =
                    running.map(|pod| (pod.ordinal, self.api.pod_name(pod.ordinal))).collect();
                Some(match prometheus.loads(&pods).await {
                    Ok(loads) => Metrics::Loads(v1::ShardLoads { loads }),
                    Err(error) => {
                        let error = shortened(format!("{error:#}"));
                        observation.metrics_error = Some(error.clone());
                        Metrics::MetricsError(error)
                    }
                })
            }
            _ => None,
        };
        observation.database = crate::observe_database(&self.database, self.request(metrics)).await;
        observation
    }

    fn request(&self, metrics: Option<Metrics>) -> v1::OperateRequest {
        let note = self.reported.as_ref().map(|decision| decision.explanation.clone()).unwrap_or_default();
        match self.spec.size.limits() {
            Some((nodes_min, nodes_max)) => v1::OperateRequest { nodes_min, nodes_max, note, metrics },
            // The database would reject these limits, and the note with them.
            None => {
                let error = Metrics::MetricsError("the limits of the operator are contradictory".to_owned());
                v1::OperateRequest { nodes_min: 1, nodes_max: 1, note, metrics: Some(error) }
            }
        }
    }

    async fn execute(&self, step: Step, objects: &Objects) -> anyhow::Result<()> {
        match step {
            Step::SetReplicas(replicas) => self.api.set_replicas(&objects.set, replicas).await,
            Step::Drain(nodes) => Ok(self.database.scale(Some(nodes)).await.map(drop)?),
            Step::DeleteClaim(ordinal) => self.api.delete_claim(objects.claim(ordinal)?).await,
            Step::RemoveMember(node) => Ok(crate::remove_member(&self.database, node).await?),
            Step::RestartPod(ordinal) => self.api.delete_pod(objects.pod(ordinal)?).await,
            Step::GrowClaim { ordinal, bytes } => self.api.grow_claim(objects.claim(ordinal)?, bytes).await,
        }
    }

    /// Logs a decision and creates its event, unless it repeats the previous one.
    async fn report(&mut self, mut decision: Decision) {
        decision.explanation = shortened(decision.explanation);
        if self.reported.as_ref() == Some(&decision) {
            return;
        }
        if decision.reason.is_warning() {
            tracing::warn!(reason = ?decision.reason, "{}", decision.explanation);
        } else {
            tracing::info!(reason = ?decision.reason, "{}", decision.explanation);
        }
        if let Err(error) = self.api.create_event(self.set_uid.clone(), &decision).await {
            tracing::warn!(error = format!("{error:#}"), "could not create an event");
        }
        self.reported = Some(decision);
    }
}

fn shortened(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(NOTE_BYTES_MAX));
    text
}

/// Selects the cryptography for TLS. `kube` and `reqwest` require a default for the process.
fn install_crypto_provider() {
    // Fails only if one is installed.
    let _ = flotilla_security::tls::crypto_provider().install_default();
}
