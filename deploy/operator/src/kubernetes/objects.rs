//! Converts the objects of Kubernetes to an [`Observation`].

use std::collections::BTreeMap;

use anyhow::Context as _;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::ResourceExt;

use super::quantity::parse_bytes;
use crate::{Claim, Observation, ShardPod, ShardSet};

/// Annotation of the StatefulSet with the chart's checksum of the pod template.
const REVISION_ANNOTATION: &str = "flotilla/revision";

/// A StatefulSet with its pods and claims, by ordinal.
#[derive(Debug)]
pub(super) struct Objects {
    pub set: StatefulSet,
    pods: BTreeMap<u32, Pod>,
    claims: BTreeMap<u32, PersistentVolumeClaim>,
}

impl Objects {
    /// Ignores pods and claims with names that the set does not use.
    pub fn new(set: StatefulSet, pods: Vec<Pod>, mut claims: Vec<PersistentVolumeClaim>) -> Objects {
        let name = set.name_any();
        let template = claim_template(&set).map(ResourceExt::name_any).unwrap_or_default();
        claims.retain(|claim| claim.metadata.deletion_timestamp.is_none());
        Objects {
            pods: by_ordinal(pods, &format!("{name}-")),
            claims: by_ordinal(claims, &format!("{template}-{name}-")),
            set,
        }
    }

    pub fn revision(&self) -> Option<&str> {
        self.set.annotations().get(REVISION_ANNOTATION).map(String::as_str)
    }

    pub fn pod(&self, ordinal: u32) -> anyhow::Result<&Pod> {
        self.pods.get(&ordinal).with_context(|| format!("shard {ordinal} has no pod"))
    }

    pub fn claim(&self, ordinal: u32) -> anyhow::Result<&PersistentVolumeClaim> {
        self.claims.get(&ordinal).with_context(|| format!("shard {ordinal} has no claim"))
    }

    pub fn pod_uids(&self) -> Vec<String> {
        self.pods.values().filter_map(ResourceExt::uid).collect()
    }

    /// Returns the part of an observation that Kubernetes provides. `first_pods` are the uids of the pods
    /// that are older than this process.
    pub fn observation(&self, first_pods: &[String]) -> Observation {
        let replicas = self.set.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(0);
        let observed_generation = self.set.status.as_ref().and_then(|status| status.observed_generation);
        let pods = self.pods.iter().map(|(ordinal, pod)| self.observe_pod(*ordinal, pod, first_pods));
        Observation {
            set: ShardSet {
                replicas: u32::try_from(replicas).unwrap_or(0),
                volume_bytes: claim_template(&self.set).map_or(0, requested_bytes),
                is_status_stale: observed_generation < self.set.metadata.generation,
                ..ShardSet::default()
            },
            pods: pods.collect(),
            claims: self.claims.iter().map(|(ordinal, claim)| self.observe_claim(*ordinal, claim)).collect(),
            ..Observation::default()
        }
    }

    fn observe_pod(&self, ordinal: u32, pod: &Pod, first_pods: &[String]) -> ShardPod {
        let revision = self.set.status.as_ref().and_then(|status| status.update_revision.as_ref());
        let mut containers = pod.status.iter().flat_map(|status| &status.container_statuses).flatten();
        let mut conditions = pod.status.iter().flat_map(|status| &status.conditions).flatten();
        // Injected sidecars follow the container of the node.
        let node_container =
            pod.spec.as_ref().and_then(|spec| spec.containers.first()).map(|first| &first.name);
        ShardPod {
            ordinal,
            is_started: containers
                .any(|container| Some(&container.name) == node_container && container.started == Some(true)),
            is_ready: conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True"),
            is_terminating: pod.metadata.deletion_timestamp.is_some(),
            is_outdated: revision.is_some() && pod.labels().get("controller-revision-hash") != revision,
            predates_operator: pod.uid().is_some_and(|uid| first_pods.contains(&uid)),
        }
    }

    fn observe_claim(&self, ordinal: u32, claim: &PersistentVolumeClaim) -> Claim {
        let is_unused = claim.spec.as_ref().is_some_and(|spec| {
            spec.volume_name.is_none() && spec.data_source.is_none() && spec.data_source_ref.is_none()
        });
        let differs = claim_template(&self.set).is_some_and(|template| {
            storage_class(template) != storage_class(claim)
                || requested_bytes(template) != requested_bytes(claim)
        });
        // A claim from this template also differs from it, if Kubernetes has filled in the default class.
        let is_older = claim.metadata.creation_timestamp < self.set.metadata.creation_timestamp;
        let capacity = claim.status.as_ref().and_then(|status| status.capacity.as_ref()?.get("storage"));
        Claim {
            ordinal,
            requested_bytes: requested_bytes(claim),
            capacity_bytes: capacity.and_then(|capacity| parse_bytes(&capacity.0)),
            is_obsolete: is_unused && differs && is_older,
        }
    }
}

fn by_ordinal<T: ResourceExt>(objects: Vec<T>, prefix: &str) -> BTreeMap<u32, T> {
    let numbered = objects.into_iter().filter_map(|object| {
        let ordinal = object.name_any().strip_prefix(prefix)?.parse().ok()?;
        Some((ordinal, object))
    });
    numbered.collect()
}

fn claim_template(set: &StatefulSet) -> Option<&PersistentVolumeClaim> {
    set.spec.as_ref()?.volume_claim_templates.as_ref()?.first()
}

fn storage_class(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.spec.as_ref()?.storage_class_name.as_deref()
}

fn requested_bytes(claim: &PersistentVolumeClaim) -> u64 {
    let request =
        claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref()?.get("storage"));
    request.and_then(|request| parse_bytes(&request.0)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn claim_spec(class: &str) -> Value {
        json!({"storageClassName": class, "resources": {"requests": {"storage": "2Gi"}}})
    }

    fn set() -> StatefulSet {
        let template = json!({"metadata": {"name": "data"}, "spec": claim_spec("fast")});
        from_value(json!({
            "metadata": {"name": "db-shard", "generation": 2, "creationTimestamp": "2026-01-02T00:00:00Z"},
            "spec": {"replicas": 3, "selector": {}, "template": {}, "volumeClaimTemplates": [template]},
            "status": {"replicas": 3, "observedGeneration": 1, "updateRevision": "new"},
        }))
        .unwrap()
    }

    #[test]
    fn only_unused_claims_of_an_earlier_template_are_obsolete() {
        let with = |key: &str, value: Value| {
            let mut spec = claim_spec("wrong");
            spec[key] = value;
            spec
        };
        for (day, spec, expected) in [
            (1, claim_spec("wrong"), true),
            (1, claim_spec("fast"), false),
            (3, claim_spec("default"), false),
            (1, with("volumeName", json!("pv-1")), false),
            (1, with("dataSource", json!({"kind": "VolumeSnapshot", "name": "monday"})), false),
        ] {
            let metadata =
                json!({"name": "data-db-shard-1", "creationTimestamp": format!("2026-01-0{day}T00:00:00Z")});
            let claim = from_value(json!({"metadata": metadata, "spec": spec})).unwrap();
            let claims = Objects::new(set(), Vec::new(), vec![claim]).observation(&[]).claims;
            let claim =
                Claim { ordinal: 1, requested_bytes: 2 << 30, capacity_bytes: None, is_obsolete: expected };
            assert_eq!(claims, [claim], "day {day}: {spec}");
        }
    }

    #[test]
    fn pods_are_compared_with_the_update_revision() {
        let pod = |name: &str, revision: &str, is_up: bool| {
            let container = json!({
                "name": "flotilla", "started": is_up, "ready": is_up, "image": "", "imageID": "", "restartCount": 0,
            });
            let ready = json!({"type": "Ready", "status": if is_up { "True" } else { "False" }});
            from_value(json!({
                "metadata": {"name": name, "uid": name, "labels": {"controller-revision-hash": revision}},
                "spec": {"containers": [{"name": "flotilla"}]},
                "status": {"containerStatuses": [container], "conditions": [ready]},
            }))
            .unwrap()
        };
        let pods = vec![
            pod("db-shard-10", "new", false),
            pod("db-shard-2", "old", true),
            pod("debug-1", "old", true),
        ];
        let observation = Objects::new(set(), pods, Vec::new()).observation(&["db-shard-2".to_owned()]);
        let old = ShardPod {
            ordinal: 2,
            is_started: true,
            is_ready: true,
            is_terminating: false,
            is_outdated: true,
            predates_operator: true,
        };
        assert_eq!(observation.pods, [old, ShardPod { ordinal: 10, ..ShardPod::default() }]);
        assert_eq!(
            observation.set,
            ShardSet { replicas: 3, volume_bytes: 2 << 30, is_status_stale: true, has_other_revision: false }
        );
    }
}
