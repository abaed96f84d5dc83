//! Volume claims. Kubernetes creates them from the claim template once, and never updates them.

use super::{Decision, Reason, Step};
use crate::{Claim, Observation, Spec};

/// Usage above which a volume grows. The database asks for more nodes at 80 % by default, so volumes grow
/// first.
const USAGE_PERCENT_MAX: u64 = 70;
const MIB: u64 = 1 << 20;

/// Deletes a claim that has never had a volume, so that Kubernetes creates it from the corrected template.
pub(super) fn replace(observation: &Observation) -> Option<Decision> {
    let claim =
        observation.claims.iter().find(|claim| claim.is_obsolete && claim.capacity_bytes.is_none())?;
    let ordinal = claim.ordinal;
    let explanation = format!(
        "replacing the claim of shard {ordinal}: it has no volume, and its storage class or size is outdated"
    );
    Some(Decision::act(Step::DeleteClaim(ordinal), Reason::ReplacingClaim, explanation))
}

pub(super) fn grow(observation: &Observation, spec: &Spec) -> Option<Decision> {
    let mut claims = observation.claims.iter().filter(|claim| claim.ordinal < observation.set.replicas);
    claims.find_map(|claim| {
        let (bytes, cause) = larger_size(observation, claim, spec)?;
        let ordinal = claim.ordinal;
        let explanation = format!("growing the volume of shard {ordinal} to {} MiB: {cause}", bytes / MIB);
        Some(Decision::act(Step::GrowClaim { ordinal, bytes }, Reason::GrowingVolume, explanation))
    })
}

/// Returns the new size of a claim with the reason, if it needs one.
fn larger_size(observation: &Observation, claim: &Claim, spec: &Spec) -> Option<(u64, String)> {
    // The request counts as soon as it is made, so a slow expansion does not cause another one.
    let bytes = claim.capacity_bytes?.max(claim.requested_bytes);
    if bytes < observation.set.volume_bytes {
        return Some((observation.set.volume_bytes, "the claim template has this size".to_owned()));
    }
    let is_filling = observation.member(claim.ordinal)?.disk_used_bytes > bytes / 100 * USAGE_PERCENT_MAX;
    let larger = (bytes.saturating_add(bytes / 2) / MIB * MIB).min(spec.volume_bytes_max);
    (is_filling && larger > bytes).then(|| (larger, format!("it is more than {USAGE_PERCENT_MAX} % full")))
}
