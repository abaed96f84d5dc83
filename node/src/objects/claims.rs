//! Only one history of one cluster may write and delete below a prefix.
//!
//! A copy of all data folders has the id of the cluster, and refers to the same objects. Its merges would
//! delete objects that the original needs. So in each interval, the meta leader commits a new **claim**, and
//! then writes it to the store as an empty object. A node that lists a claim which its catalogue has not
//! committed only reads. After a start, a node only reads for two intervals: a running original has written
//! a further claim by then.
//!
//! This needs no conditional write. If two histories write a claim at once, both see the other one, and stop.
//!
//! `ctl recover` can lose the last changes of the catalogue, so that the cluster's own claim looks foreign.
//! The meta leader then replaces it, unless it changes within three intervals.
//!
//! A **marker** precedes the first claim, and stays. A path without it, such as the folder of a share that is
//! not mounted, receives no objects: they would be lost when the real one returns.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use flotilla_env::objects::{ObjectClient, ObjectError, PARTITIONS_FOLDER};
use flotilla_env::{clock, random};
use flotilla_meta::catalogue::objects::CLAIM_ENTRY;
use flotilla_model::placement::PlacementMap;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{CHANGE_TIMEOUT, ObjectTier};

const CLAIMS_FOLDER: &str = "claims";
const MARKER: &str = "marker";
const START_INTERVALS: u32 = 2;

/// The entry of the catalogue. Its layout must not change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Claim {
    pub url: String,
    sequence: u64,
    random: u64,
    /// Whether the setting was removed, and the store has become empty.
    pub is_drained: bool,
}

impl Claim {
    pub fn of(map: &PlacementMap) -> Option<Claim> {
        postcard::from_bytes(map.entries.get(CLAIM_ENTRY)?).ok()
    }
}

/// A claim in the store.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct ListedClaim {
    cluster: Uuid,
    sequence: u64,
    random: u64,
}

impl ListedClaim {
    fn parse(name: &str) -> Option<ListedClaim> {
        let [cluster, sequence, random] = name.split('.').collect::<Vec<_>>()[..] else { return None };
        Some(ListedClaim {
            cluster: cluster.parse().ok()?,
            sequence: sequence.parse().ok()?,
            random: random.parse().ok()?,
        })
    }

    fn name(&self) -> String {
        format!("{CLAIMS_FOLDER}/{}.{}.{}", self.cluster, self.sequence, self.random)
    }

    /// Whether another history has written it. `own` must be newer than the listing.
    fn is_foreign(&self, own: Option<&Claim>) -> bool {
        own.is_none_or(|own| {
            self.sequence > own.sequence || self.sequence == own.sequence && self.random != own.random
        })
    }
}

async fn list(client: &ObjectClient) -> Result<Vec<ListedClaim>, ObjectError> {
    Ok(client.list(CLAIMS_FOLDER).await?.iter().filter_map(|name| ListedClaim::parse(name)).collect())
}

/// Whether the store is the one that has received the earlier objects.
pub(crate) async fn has_marker(client: &ObjectClient) -> Result<bool, ObjectError> {
    match client.get(MARKER, 0..1).await {
        // An operator can have created an empty one.
        Ok(_) | Err(ObjectError::Damaged(_)) => Ok(true),
        Err(ObjectError::Missing(_)) => Ok(false),
        Err(error) => Err(error),
    }
}

impl ObjectTier {
    /// Checks the credentials and the owner of the store, as far as a possibly outdated catalogue allows.
    pub(super) async fn check_store(
        &self,
        client: &ObjectClient,
        url: &str,
        own: Option<&Claim>,
    ) -> Result<(), ObjectError> {
        // Unlike a listing, a read distinguishes wrong credentials from other failures.
        match client.get(&format!("{CLAIMS_FOLDER}/none"), 0..1).await {
            Ok(_) | Err(ObjectError::Missing(_)) => {}
            Err(error) => return Err(error),
        }
        self.check_cluster(url, own, &list(client).await?).map_err(ObjectError::Denied)
    }

    fn check_cluster(&self, url: &str, own: Option<&Claim>, listed: &[ListedClaim]) -> Result<(), String> {
        if let Some(other) = listed.iter().find(|claim| claim.cluster != self.cluster) {
            return Err(format!("{url} belongs to the cluster {}; use another path", other.cluster));
        }
        match own {
            Some(own) if own.url != url && !own.is_drained && listed.is_empty() => Err(format!(
                "the segments are in {}: copy all of its objects to {url}, or remove the setting until that store \
                 is empty",
                own.url
            )),
            _ => Ok(()),
        }
    }

    /// Whether the setting was removed, and the store has become empty. No sweep runs any more.
    pub(crate) fn is_drained(&self) -> bool {
        self.options.url.is_none() && Claim::of(&self.meta.map()).is_some_and(|claim| claim.is_drained)
    }

    /// Decides whether this node may write and delete, and writes the next claim if that is its task.
    pub(super) async fn renew_claim(&self) -> Result<(), String> {
        let is_enabled = self.options.url.is_some();
        let url = self.connected_url();
        let Some((client, url)) = self.client().zip(url) else { return Ok(()) };
        if self.is_drained() {
            self.is_owner.store(false, Ordering::SeqCst);
            return Ok(());
        }
        let listed = list(client).await.map_err(|error| error.to_string())?;
        let map = self.meta.read_map(CHANGE_TIMEOUT).await.map_err(|error| error.to_string())?;
        let own = Claim::of(&map);
        let mut conflict = self.check_cluster(&url, own.as_ref(), &listed).err();
        let is_abandoned = self.recovered_claims.as_ref().is_some_and(|first| {
            let (first, at) = first.get_or_init(|| (listed.clone(), clock::now()));
            *first == listed && at.elapsed() >= self.options.interval * (START_INTERVALS + 1)
        });
        if listed.iter().any(|claim| claim.is_foreign(own.as_ref())) && !is_abandoned {
            conflict.get_or_insert(format!(
                "another copy of this cluster has used {url}; if it has stopped for good, delete {url}/{CLAIMS_FOLDER}"
            ));
        }
        let is_in_use = own.as_ref().is_some_and(|own| !own.is_drained);
        if is_in_use && !has_marker(client).await.map_err(|error| error.to_string())? {
            conflict.get_or_insert(format!(
                "the object {url}/{MARKER} is missing: check the mount or the endpoint; if the former objects \
                 are lost for good, create it"
            ));
        }
        let has_waited = self.started.elapsed() >= self.options.interval * START_INTERVALS;
        let is_current = own.as_ref().is_some_and(|own| own.url == url && !own.is_drained);
        // Without any claim, this node may see another store than the meta leader.
        let is_owner = conflict.is_none() && has_waited && is_current && !listed.is_empty();
        self.is_owner.store(is_owner, Ordering::SeqCst);
        *self.conflict.lock() = conflict.as_ref().map(|reason| format!("uploads have stopped: {reason}"));
        if let Some(reason) = conflict {
            tracing::error!(reason, "this node neither writes nor deletes objects");
            return Ok(());
        }
        let is_due = if is_current { has_waited && self.meta.group().is_leader() } else { is_enabled };
        if !is_due {
            return Ok(());
        }
        let is_drained =
            !is_enabled && client.list(PARTITIONS_FOLDER).await.is_ok_and(|names| names.is_empty());
        if !is_in_use {
            client.put(MARKER, self.cluster.to_string().into()).await.map_err(|error| error.to_string())?;
        }
        let sequence =
            listed.iter().map(|claim| claim.sequence).fold(own.map_or(0, |own| own.sequence), u64::max) + 1;
        let next = Claim { url, sequence, random: random::u64(), is_drained };
        self.write_claim(client, &map, &next, &listed).await
    }

    /// Commits `next`, and replaces the `former` claims by it, unless another node was faster.
    async fn write_claim(
        &self,
        client: &ObjectClient,
        map: &PlacementMap,
        next: &Claim,
        former: &[ListedClaim],
    ) -> Result<(), String> {
        let value = postcard::to_vec(next).map_err(|error| error.to_string())?;
        self.swap_entry(CLAIM_ENTRY, map, value).await.map_err(|error| error.to_string())?;
        let map = self.meta.read_map(CHANGE_TIMEOUT).await.map_err(|error| error.to_string())?;
        if Claim::of(&map).as_ref() != Some(next) {
            return Ok(());
        }
        let mut outdated: Vec<_> = former.iter().map(ListedClaim::name).collect();
        if next.is_drained {
            outdated.push(MARKER.to_owned());
            tracing::info!(url = next.url, "the object store is empty, and no longer needed");
        } else {
            let name =
                ListedClaim { cluster: self.cluster, sequence: next.sequence, random: next.random }.name();
            client.put(&name, Bytes::new()).await.map_err(|error| error.to_string())?;
        }
        client.delete(outdated).await.map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_claims_that_the_catalogue_lacks_are_foreign() {
        let own = Claim { url: String::new(), sequence: 5, random: 9, is_drained: false };
        let is_foreign = |sequence, random| {
            let name = ListedClaim { cluster: Uuid::nil(), sequence, random }.name();
            ListedClaim::parse(name.split_once('/').unwrap().1).unwrap().is_foreign(Some(&own))
        };
        assert_eq!(
            [(4, 1), (5, 9), (5, 1), (6, 9)].map(|(a, b)| is_foreign(a, b)),
            [false, false, true, true]
        );
    }
}
