//! The calls to the Kubernetes API. Each change has a precondition, so it fails if the object differs from
//! the observed one.

use std::time::Duration;

use anyhow::{Context as _, anyhow};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SelfSubjectAccessReview, SelfSubjectAccessReviewSpec,
};
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference, PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use kube::api::{Api, DeleteParams, ListParams, Patch, PatchParams, PostParams, Preconditions};
use serde_json::json;

use super::objects::Objects;
use crate::Decision;

/// Name of the operator in events and in managed fields.
const COMPONENT: &str = "flotilla-operator";
const TIMEOUT: Duration = Duration::from_secs(10);
const DELETION_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The permissions of the operator: verb, API group, resource and subresource. The role in the chart grants
/// exactly these.
const RIGHTS: [(&str, &str, &str, Option<&str>); 8] = [
    ("get", "apps", "statefulsets", None),
    ("patch", "apps", "statefulsets", Some("scale")),
    ("list", "", "pods", None),
    ("delete", "", "pods", None),
    ("list", "", "persistentvolumeclaims", None),
    ("patch", "", "persistentvolumeclaims", None),
    ("delete", "", "persistentvolumeclaims", None),
    ("create", "", "events", None),
];

/// The StatefulSet of the shard nodes, with its pods and claims.
#[derive(Debug)]
pub struct ShardSetApi {
    namespace: String,
    name: String,
    sets: Api<StatefulSet>,
    pods: Api<Pod>,
    claims: Api<PersistentVolumeClaim>,
    events: Api<Event>,
    reviews: Api<SelfSubjectAccessReview>,
}

impl ShardSetApi {
    /// Uses the credentials and the namespace of this pod, or those of the present context in `KUBECONFIG`.
    ///
    /// # Errors
    /// If neither exists.
    pub async fn connect(name: String) -> anyhow::Result<ShardSetApi> {
        super::install_crypto_provider();
        let config = kube::Config::infer().await.context("no credentials for Kubernetes")?;
        let namespace = config.default_namespace.clone();
        let client = kube::Client::try_from(config)?;
        Ok(ShardSetApi {
            sets: Api::default_namespaced(client.clone()),
            pods: Api::default_namespaced(client.clone()),
            claims: Api::default_namespaced(client.clone()),
            events: Api::default_namespaced(client.clone()),
            reviews: Api::all(client),
            namespace,
            name,
        })
    }

    /// Returns the namespace of the StatefulSet.
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Deletes the StatefulSet, and waits until it is gone. Its pods keep running, and a new set adopts them.
    /// This is the only way to change a claim template.
    ///
    /// # Errors
    /// If Kubernetes rejects a call.
    pub async fn orphan_pods(&self) -> anyhow::Result<()> {
        self.delete_set(&DeleteParams::orphan()).await
    }

    /// Deletes the StatefulSet, and waits until all its pods have stopped. They stop together, each with its
    /// grace period. A PodDisruptionBudget does not apply, and the claims remain.
    ///
    /// # Errors
    /// If Kubernetes rejects a call.
    pub async fn stop_pods(&self) -> anyhow::Result<()> {
        self.delete_set(&DeleteParams::foreground()).await
    }

    /// Has no deadline, because the grace period has no limit. The timeout of Helm ends the upgrade.
    async fn delete_set(&self, params: &DeleteParams) -> anyhow::Result<()> {
        call(self.sets.delete_opt(&self.name, params)).await?;
        while call(self.sets.get_opt(&self.name)).await?.is_some() {
            tokio::time::sleep(DELETION_POLL_INTERVAL).await;
        }
        Ok(())
    }

    pub(super) fn pod_name(&self, ordinal: u32) -> String {
        format!("{}-{ordinal}", self.name)
    }

    pub(super) async fn missing_rights(&self) -> anyhow::Result<Vec<String>> {
        let mut missing = Vec::new();
        for (verb, group, resource, subresource) in RIGHTS {
            let attributes = ResourceAttributes {
                namespace: Some(self.namespace.clone()),
                verb: Some(verb.to_owned()),
                group: Some(group.to_owned()),
                resource: Some(resource.to_owned()),
                subresource: subresource.map(str::to_owned),
                name: (resource == "statefulsets").then(|| self.name.clone()),
                ..Default::default()
            };
            let spec =
                SelfSubjectAccessReviewSpec { resource_attributes: Some(attributes), ..Default::default() };
            let review = SelfSubjectAccessReview { spec, ..Default::default() };
            let review = call(self.reviews.create(&PostParams::default(), &review)).await;
            if !review.context("could not check the permissions")?.status.is_some_and(|status| status.allowed)
            {
                let suffix = subresource.map(|name| format!("/{name}")).unwrap_or_default();
                missing.push(format!("{verb} {resource}{suffix}"));
            }
        }
        Ok(missing)
    }

    pub(super) async fn set_uid(&self) -> Option<String> {
        call(self.sets.get(&self.name)).await.ok()?.metadata.uid
    }

    pub(super) async fn objects(&self) -> anyhow::Result<Objects> {
        let set = call(self.sets.get(&self.name)).await.context("could not read the StatefulSet")?;
        // Kubernetes also copies the labels of the selector to the claims.
        let labels = set.spec.iter().flat_map(|spec| &spec.selector.match_labels).flatten();
        let labels: Vec<String> = labels.map(|(key, value)| format!("{key}={value}")).collect();
        let selector = ListParams::default().labels(&labels.join(","));
        let pods = call(self.pods.list(&selector)).await.context("could not list the pods")?;
        let claims = call(self.claims.list(&selector)).await.context("could not list the claims")?;
        Ok(Objects::new(set, pods.items, claims.items))
    }

    pub(super) async fn set_replicas(&self, set: &StatefulSet, replicas: u32) -> anyhow::Result<()> {
        let patch =
            json!({"metadata": {"resourceVersion": set.resource_version()}, "spec": {"replicas": replicas}});
        call(self.sets.patch_scale(&self.name, &patch_params(), &Patch::Merge(patch))).await.map(drop)
    }

    pub(super) async fn delete_pod(&self, pod: &Pod) -> anyhow::Result<()> {
        call(self.pods.delete_opt(&pod.name_any(), &if_unchanged(&pod.metadata))).await.map(drop)
    }

    pub(super) async fn delete_claim(&self, claim: &PersistentVolumeClaim) -> anyhow::Result<()> {
        call(self.claims.delete_opt(&claim.name_any(), &if_unchanged(&claim.metadata))).await.map(drop)
    }

    pub(super) async fn grow_claim(&self, claim: &PersistentVolumeClaim, bytes: u64) -> anyhow::Result<()> {
        let patch = json!({
            "metadata": {"resourceVersion": claim.resource_version()},
            "spec": {"resources": {"requests": {"storage": super::quantity::format_bytes(bytes)}}},
        });
        call(self.claims.patch(&claim.name_any(), &patch_params(), &Patch::Merge(patch))).await.map(drop)
    }

    /// Creates an event of the StatefulSet. `kubectl describe` finds it by `set_uid`.
    pub(super) async fn create_event(
        &self,
        set_uid: Option<String>,
        decision: &Decision,
    ) -> anyhow::Result<()> {
        let now = Timestamp::now();
        // As in the events of Kubernetes, the names sort by time.
        let name = Some(format!("{}.{:x}", self.name, now.as_nanosecond()));
        let event = Event {
            metadata: ObjectMeta { name, ..Default::default() },
            involved_object: ObjectReference {
                api_version: Some("apps/v1".to_owned()),
                kind: Some("StatefulSet".to_owned()),
                namespace: Some(self.namespace.clone()),
                name: Some(self.name.clone()),
                uid: set_uid,
                ..Default::default()
            },
            type_: Some(if decision.reason.is_warning() { "Warning" } else { "Normal" }.to_owned()),
            reason: Some(format!("{:?}", decision.reason)),
            message: Some(decision.explanation.clone()),
            source: Some(EventSource { component: Some(COMPONENT.to_owned()), host: None }),
            first_timestamp: Some(Time(now)),
            last_timestamp: Some(Time(now)),
            count: Some(1),
            ..Default::default()
        };
        call(self.events.create(&PostParams::default(), &event)).await.map(drop)
    }
}

fn patch_params() -> PatchParams {
    PatchParams { field_manager: Some(COMPONENT.to_owned()), ..Default::default() }
}

fn if_unchanged(metadata: &ObjectMeta) -> DeleteParams {
    let uid = metadata.uid.clone();
    let resource_version = metadata.resource_version.clone();
    DeleteParams::default().preconditions(Preconditions { uid, resource_version })
}

/// Limits the duration of a call, and shortens a rejection to its message.
async fn call<T>(request: impl Future<Output = kube::Result<T>>) -> anyhow::Result<T> {
    match tokio::time::timeout(TIMEOUT, request).await {
        Ok(Err(kube::Error::Api(status))) => Err(anyhow!("{}", status.message)),
        Ok(result) => Ok(result?),
        Err(_) => Err(anyhow!("Kubernetes has not answered within {TIMEOUT:?}")),
    }
}
