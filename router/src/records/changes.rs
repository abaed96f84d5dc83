//! The changes between two states: diffs, and watches.
//!
//! A state is a log index for each partition. For each partition, a first step scans the records that only
//! the newer state has, and a second one those that only the older state has. Nodes find both without reading
//! the other records. The router then gets the same keys from the other state, and compares them. So moved
//! records, and partitions that a node cannot compare, only cost time.
//!
//! A watch is a series of such *rounds*, each from the last state to the present one. The token contains
//! both states and the position, so that any router continues the same round.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::filter::{CompiledFilter, Filter};
use flotilla_model::history::{is_hidden, split_moment};
use flotilla_model::ids::{CollectionId, LogIndex, PartitionId};
use flotilla_model::limits::PARTITIONS_MAX;
use flotilla_model::record::{Key, Record};
use flotilla_model::schema::check_max;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::{decode_key, filter_to_wire, key_to_wire, record_to_wire};
use flotilla_proto::shard::change_cursor::State;
use flotilla_proto::{shard, v1};
use futures::future::BoxFuture;
use prost::Message as _;
use tonic::Status;

use super::derived_vectors::payload_bytes;
use super::read::records_per_call;
use crate::Router;
use crate::admin::{lineage, moments};
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::{CallError, PartitionCall, run_all_or_fail};
use crate::nodes::node_client::CallContext;
use crate::nodes::placement::PinnedPlacement;
use crate::nodes::task::run_repeatable;
use crate::request::restriction::decode;

const CHANGES_MAX: usize = 1_000;
/// A page ends after this many bytes of decoded records. It contains at least one record of each state.
const PAGE_BYTES: usize = 8 << 20;
const TOKEN_BYTES_MAX: usize = 1 << 20;
/// A watch looks up the leaders again after this time, because its node may be cut off from the others.
const WAIT_STEP: Duration = Duration::from_secs(5);

/// Selects the changes, and how they are found.
pub(crate) struct Comparison<'a> {
    pub filter: Option<&'a Filter>,
    /// Compares only the versions if the collections are related. The records then lack their vectors.
    pub is_by_version: bool,
    pub limit: usize,
}

/// A record before and after a change. One of both exists.
pub(crate) struct Difference {
    pub old: Option<Record>,
    pub new: Option<Record>,
    /// The effect on the records that match the filter.
    pub kind: v1::ChangeKind,
}

/// Hashes the assignment of keys to the ordinals of partitions.
fn layout_of(placement: &PinnedPlacement) -> u64 {
    let strategy = format!("{:?}", placement.spec.strategy);
    let numbers =
        strategy.bytes().map(u64::from).chain(placement.slots.iter().map(|owner| u64::from(*owner)));
    // FNV-1a, applied to whole numbers.
    numbers.fold(0xcbf2_9ce4_8422_2325, |hash, number| (hash ^ number).wrapping_mul(0x0100_0000_01b3))
}

/// Returns the state of a collection, which can have a moment. The present state is no cut.
async fn state_of(router: &Router, name: &str, deadline: Deadline) -> Result<State, Status> {
    let mut placements = router.placement.sequence(name, deadline);
    loop {
        let placement = placements.next().await?;
        let partitions = match placement.past() {
            Some(partitions) => partitions.to_vec(),
            None => match moments::timelines(router, &placement, &Default::default(), deadline).await {
                Ok(partitions) => {
                    partitions.into_iter().filter_map(|partition| partition.value.present).collect()
                }
                Err(CallError::StalePlacement) => continue,
                Err(CallError::Failed(status)) => return Err(status),
            },
        };
        return Ok(State {
            collection_id: placement.id.to_string(),
            partitions,
            layout: layout_of(&placement),
        });
    }
}

/// Returns the position before the changes from one collection to another. An empty `from` has no records.
pub(crate) async fn start(
    router: &Router,
    from: &str,
    to: &str,
    deadline: Deadline,
) -> Result<shard::ChangeCursor, Status> {
    let from = if from.is_empty() { State::default() } else { state_of(router, from, deadline).await? };
    Ok(shard::ChangeCursor {
        from: Some(from),
        to: Some(state_of(router, to, deadline).await?),
        step: 0,
        after: None,
    })
}

/// Decodes a token, which must belong to the collections of the request.
fn decode_token(router: &Router, request: &v1::ChangesRequest) -> Result<shard::ChangeCursor, Status> {
    check_max("next", "bytes", TOKEN_BYTES_MAX, request.next.len()).map_err(invalid)?;
    let bytes = URL_SAFE_NO_PAD.decode(&request.next).ok();
    let cursor = bytes.and_then(|bytes| shard::ChangeCursor::decode(&bytes[..]).ok());
    let rejection =
        || invalid(Violation::new("next", "is not a token of these collections, or one of them was renamed"));
    let cursor = cursor.filter(|cursor| cursor.from.is_some()).ok_or_else(rejection)?;
    let map = router.placement.map().unwrap_or_default();
    let names = [&request.collection, &request.from].map(|name| split_moment(name).0);
    for state in cursor.from.iter().chain(&cursor.to).filter(|state| !state.collection_id.is_empty()) {
        let id = state.collection_id.parse().map_err(|_| rejection())?;
        let collection = map.collection_by_id(id).ok_or_else(lost_collection)?;
        // The rights of the caller cover only these names.
        if !names.iter().any(|name| lineage::is_covered(&map, name, collection))
            || state.partitions.len() > PARTITIONS_MAX as usize
        {
            return Err(rejection());
        }
    }
    Ok(cursor)
}

fn lost_collection() -> ApiError {
    ApiError::FailedPrecondition(
        "the history does not contain this position any more: its collection is deleted".to_owned(),
    )
}

/// Waits until a watch may have changes, at most for `wait`. Holds no permit, and ignores errors: the
/// following read reports them.
pub(crate) async fn wait_for_change(router: &Router, request: &v1::ChangesRequest, wait: Duration) {
    let Ok(shard::ChangeCursor { from: Some(state), to: None, .. }) = decode_token(router, request) else {
        return;
    };
    let deadline = Deadline::after(wait);
    let mut maps = router.placement.installed();
    let mut draining = router.draining();
    let waited = async {
        loop {
            maps.borrow_and_update();
            let placement = router.placement.pinned(&request.collection, deadline).await.ok()?;
            if placement.id.to_string() != state.collection_id
                || placement.partitions.len() != state.partitions.len()
            {
                return None;
            }
            let present = moments::timelines(router, &placement, &Default::default(), deadline).await.ok()?;
            let mut calls = Vec::new();
            for ((partition, known), present) in
                placement.partitions.iter().zip(&state.partitions).zip(present)
            {
                (present.value.present.as_ref() == Some(known)).then_some(())?;
                let shard = router.fanout.pool.shard(placement.address(present.node)?).ok()?;
                let call = CallContext {
                    target: placement.target(partition.id),
                    node: present.node,
                    timeout: 2 * WAIT_STEP,
                };
                let wait_ms = WAIT_STEP.as_millis() as u32;
                let request =
                    shard::TimelineRequest { wait_after: known.log_index, wait_ms, ..Default::default() };
                calls.push(Box::pin(tokio::time::timeout(2 * WAIT_STEP, shard.timeline(call, request))));
            }
            let is_replaced = |_: &u64| {
                router.placement.map().is_none_or(|map| {
                    map.resolve(&request.collection).is_none_or(|now| now.epoch != placement.epoch)
                })
            };
            tokio::select! {
                (result, ..) = futures::future::select_all(calls) => if result.ok()?.ok()?.get_ref().present.is_some() { return Some(()) },
                _ = maps.wait_for(is_replaced) => return None,
            }
        }
    };
    tokio::select! {
        _ = tokio::time::timeout_at(deadline.at(), waited) => {}
        _ = draining.wait_for(|is_draining| *is_draining) => {}
    }
}

/// See `Collections.Changes`.
pub(crate) async fn changes(
    router: &Router,
    request: v1::ChangesRequest,
    filter: Option<&Filter>,
    deadline: Deadline,
) -> Result<v1::ChangesResponse, Status> {
    check_max("limit", "changes", CHANGES_MAX, request.limit as usize).map_err(invalid)?;
    if request.follow && is_hidden(&request.collection) {
        return Err(invalid(Violation::new(
            "collection",
            "a moment does not change: follow its collection, and start `from` the moment",
        )));
    }
    let mut cursor = if request.next.is_empty() {
        if request.with_vectors && is_hidden(&request.collection) {
            router.placement.pinned(&request.collection, deadline).await?.check_former_vectors()?;
        }
        start(router, &request.from, &request.collection, deadline).await?
    } else {
        match decode_token(router, &request) {
            Ok(cursor) => cursor,
            // Another router can have had a newer map.
            Err(_) => crate::admin::cluster::current_map(router, deadline)
                .await
                .and_then(|_| decode_token(router, &request))?,
        }
    };
    if cursor.to.is_none() {
        cursor.to = Some(state_of(router, &request.collection, deadline).await?);
    }
    let limit = if request.limit == 0 { CHANGES_MAX } else { request.limit as usize };
    let (differences, is_complete) =
        next_page(router, &mut cursor, &Comparison { filter, is_by_version: false, limit }, deadline).await?;
    if is_complete {
        cursor = shard::ChangeCursor { from: cursor.to, ..Default::default() };
    }
    let to_wire = |mut record: Record| {
        record.vectors.retain(|_, _| request.with_vectors);
        record_to_wire(record)
    };
    let changes = differences.into_iter().map(|Difference { old, new, kind }| {
        let key = new.iter().chain(&old).next().map(|record| key_to_wire(&record.key));
        let record = new
            .filter(|_| kind != v1::ChangeKind::Removed)
            .map_or(v1::Record { key, ..Default::default() }, to_wire);
        let previous = old.filter(|_| request.with_previous && kind != v1::ChangeKind::Added).map(to_wire);
        v1::RecordChange { kind: kind.into(), record: Some(record), previous }
    });
    let next = if is_complete && !request.follow {
        String::new()
    } else {
        URL_SAFE_NO_PAD.encode(cursor.encode_to_vec())
    };
    Ok(v1::ChangesResponse { changes: changes.collect(), next, is_complete })
}

/// One of the two states, with the present placement of its collection.
struct Side<'a> {
    state: &'a State,
    placement: Option<PinnedPlacement>,
}

impl Side<'_> {
    /// Returns `None` if the partition had no records.
    fn partition(&self, ordinal: usize) -> Option<(&PinnedPlacement, PartitionId, &shard::PartitionState)> {
        let placement = self.placement.as_ref()?;
        let state = self.state.partitions.get(ordinal).filter(|state| state.log_index > 0)?;
        Some((placement, placement.partitions.get(ordinal)?.id, state))
    }

    /// Gets records from the partition with this ordinal, or from all. Reads about one page at most, because
    /// they can be far larger than the records of the other state.
    async fn get(
        &self,
        router: &Router,
        only: Option<usize>,
        mut request: shard::GetRequest,
        deadline: Deadline,
    ) -> Result<Counterparts, CallError> {
        let ordinals = only.map_or(0..self.state.partitions.len(), |ordinal| ordinal..ordinal + 1);
        let has_content = request.with_payload || request.with_vectors;
        let bytes_max = if has_content { PAGE_BYTES / ordinals.len().max(1) } else { usize::MAX };
        request.bytes_max = bytes_max as u64;
        let request = &request;
        let partitions =
            ordinals.filter(|_| !request.keys.is_empty()).filter_map(|ordinal| self.partition(ordinal));
        let calls = partitions.map(|(placement, partition, state)| -> BoxFuture<'_, _> {
            let past = shard::PastState { state: Some(state.clone()), ..Default::default() };
            let call = PartitionCall::leader("changes", placement, partition, deadline);
            Box::pin(router.fanout.call(call, move |shard, call| shard.get(at(call, &past), request.clone())))
        });
        let mut found = Counterparts::default();
        for response in run_all_or_fail(calls.collect(), false).await?.into_iter().flatten() {
            let records = response.value.records;
            let keys = keys_of(&records)?;
            if records.iter().map(Bytes::len).sum::<usize>() >= bytes_max {
                found.last_keys.extend(keys.last().cloned());
            }
            found.records.extend(keys.into_iter().zip(records));
        }
        Ok(found)
    }
}

/// The encoded records of a state for some keys.
#[derive(Default)]
struct Counterparts {
    records: BTreeMap<Key, Bytes>,
    /// The keys after which a partition may have omitted records.
    last_keys: Vec<Key>,
}

/// Returns the versions of the records that a state has for these keys.
pub(super) async fn versions(
    router: &Router,
    state: &State,
    keys: Vec<&Key>,
    deadline: Deadline,
) -> Result<BTreeMap<Key, u64>, Status> {
    let id = state.collection_id.parse().map_err(|_| lost_collection())?;
    let mut placements = router.placement.sequence_of(id, deadline).await.map_err(|_| lost_collection())?;
    let request =
        shard::GetRequest { keys: keys.into_iter().map(key_to_wire).collect(), ..Default::default() };
    let found = loop {
        let side = Side { state, placement: Some(placements.next().await?) };
        match side.get(router, None, request.clone(), deadline).await {
            Ok(found) => break found,
            Err(CallError::StalePlacement) => {}
            Err(CallError::Failed(status)) => return Err(status),
        }
    };
    let mut versions = BTreeMap::new();
    for (key, encoded) in found.records {
        versions.insert(key, decode(&encoded).await?.version);
    }
    Ok(versions)
}

/// Returns the next changes, and whether they are the last ones. Advances the cursor.
pub(crate) async fn next_page(
    router: &Router,
    cursor: &mut shard::ChangeCursor,
    comparison: &Comparison<'_>,
    deadline: Deadline,
) -> Result<(Vec<Difference>, bool), Status> {
    let states = [cursor.from.clone().unwrap_or_default(), cursor.to.clone().unwrap_or_default()];
    let steps = 2 * states[0].partitions.len().max(states[1].partitions.len()) as u32;
    let ids = [0, 1].map(|side| states[side].collection_id.parse::<CollectionId>().ok());
    let mut placements = router
        .placement
        .sequence_of(ids[1].ok_or_else(lost_collection)?, deadline)
        .await
        .map_err(|_| lost_collection())?;
    let page_deadline = deadline.capped(deadline.remaining() / 2);
    let mut differences = Vec::new();
    let mut bytes = 0;
    'placements: loop {
        let newer = placements.next().await?;
        let map = newer.map().clone();
        let older = ids[0]
            .map(|id| PinnedPlacement::by_id(map.clone(), id).ok_or_else(lost_collection))
            .transpose()?;
        let filter = run_repeatable(|| {
            comparison.filter.map(|filter| CompiledFilter::new(filter, &newer.spec)).transpose()
        })
        .await
        .map_err(invalid)?;
        let reader = StepReader {
            router,
            shared: ids[0].map(|id| lineage::shared_indexes(&map, [id, newer.id])).unwrap_or_default(),
            sides: [
                Side { state: &states[0], placement: older },
                Side { state: &states[1], placement: Some(newer) },
            ],
            comparison,
            filter,
            deadline,
        };
        while cursor.step < steps && differences.len() < comparison.limit && bytes < PAGE_BYTES {
            match reader.read(cursor, &mut differences).await {
                Ok(read_bytes) => bytes += read_bytes,
                Err(CallError::StalePlacement) => continue 'placements,
                Err(CallError::Failed(status)) => return Err(status),
            }
            if page_deadline.has_passed() {
                break;
            }
        }
        return Ok((differences, cursor.step >= steps));
    }
}

struct StepReader<'a> {
    router: &'a Router,
    /// The older and the newer state.
    sides: [Side<'a>; 2],
    shared: Vec<LogIndex>,
    comparison: &'a Comparison<'a>,
    filter: Option<CompiledFilter>,
    deadline: Deadline,
}

impl StepReader<'_> {
    /// Unrelated collections can have equal versions for different records.
    fn is_by_version(&self) -> bool {
        self.comparison.is_by_version && (!self.shared.is_empty() || self.sides[0].placement.is_none())
    }

    /// Appends the changes among the next records of the cursor's step. Returns the size of these records.
    async fn read(
        &self,
        cursor: &mut shard::ChangeCursor,
        differences: &mut Vec<Difference>,
    ) -> Result<usize, CallError> {
        let ordinal = cursor.step as usize / 2;
        let is_newer = cursor.step.is_multiple_of(2);
        let own = &self.sides[usize::from(is_newer)];
        let other = &self.sides[usize::from(!is_newer)];
        let with_payload = !self.is_by_version() || self.filter.is_some();
        let with_vectors =
            !self.is_by_version() || self.filter.as_ref().is_some_and(CompiledFilter::uses_vectors);
        let base = other.partition(ordinal);
        let mut page = shard::ScanResponse::default();
        if let Some((placement, partition, state)) = own.partition(ordinal)
            && base.is_none_or(|(_, other, base)| (other, base) != (partition, state))
        {
            let past = shard::PastState {
                state: Some(state.clone()),
                base: base.map(|(.., base)| base.clone()),
                base_partition: base.map_or(0, |(_, id, _)| id.0),
                shared_until: self.shared.get(ordinal).copied().unwrap_or(0),
            };
            let limit = (self.comparison.limit - differences.len())
                .min(records_per_call(placement, with_vectors)) as u32;
            // Only in a first snapshot, a record that does not match cannot be a change.
            let filter = self.comparison.filter.filter(|_| other.placement.is_none()).map(filter_to_wire);
            let request = shard::ScanRequest {
                after: cursor.after.clone(),
                limit,
                filter,
                with_payload,
                with_vectors,
                ..Default::default()
            };
            let call = PartitionCall::leader("changes", placement, partition, self.deadline);
            page = self
                .router
                .fanout
                .call(call, |shard, call| shard.scan(at(call, &past), request.clone()))
                .await?
                .value;
        }
        let keys = keys_of(&page.records)?;
        // The second step only needs the existence of its keys.
        let request = shard::GetRequest {
            keys: keys.iter().map(key_to_wire).collect(),
            with_payload: with_payload && is_newer,
            with_vectors: with_vectors && is_newer,
            ..Default::default()
        };
        let only = (own.state.layout == other.state.layout).then_some(ordinal);
        let Counterparts { records: mut counterparts, last_keys } =
            other.get(self.router, only, request, self.deadline).await?;
        let mut bytes = 0;
        let mut after = keys.last().filter(|_| page.more);
        for (key, encoded) in keys.iter().zip(&page.records) {
            let pair = match counterparts.remove(key) {
                Some(_) if !is_newer => [None, None],
                None if !is_newer => [Some(encoded.clone()), None],
                old => [old, Some(encoded.clone())],
            };
            let old = decode_counted(pair[0].as_ref(), &mut bytes).await?;
            let new = decode_counted(pair[1].as_ref(), &mut bytes).await?;
            let kind = run_repeatable(|| self.classify(old.as_ref(), new.as_ref())).await;
            differences.extend(kind.map(|kind| Difference { old, new, kind }));
            if bytes >= PAGE_BYTES || last_keys.contains(key) {
                after = Some(key);
                break;
            }
        }
        cursor.after = after.map(key_to_wire);
        cursor.step += u32::from(after.is_none());
        Ok(bytes.max(page.records.iter().map(Bytes::len).sum()))
    }

    fn classify(&self, old: Option<&Record>, new: Option<&Record>) -> Option<v1::ChangeKind> {
        let spec = &self.sides[1].placement.as_ref()?.spec;
        let matches = |record: &&Record| {
            let has_vector =
                |column: &str| record.vectors.keys().any(|name| spec.column_name(name) == column);
            self.filter
                .as_ref()
                .is_none_or(|filter| filter.matches_record(&record.key, &record.payload, &has_vector))
        };
        match (old.filter(matches), new.filter(matches)) {
            (None, None) => None,
            (None, Some(_)) => Some(v1::ChangeKind::Added),
            (Some(_), None) => Some(v1::ChangeKind::Removed),
            (Some(old), Some(new)) => {
                let is_equal = if self.is_by_version() {
                    old.version == new.version
                } else {
                    (&old.payload, &old.vectors, old.expires_at_ms)
                        == (&new.payload, &new.vectors, new.expires_at_ms)
                };
                (!is_equal).then_some(v1::ChangeKind::Changed)
            }
        }
    }
}

fn at(mut call: CallContext, past: &shard::PastState) -> CallContext {
    call.target.past = Some(past.clone().into());
    call
}

fn keys_of(records: &[Bytes]) -> Result<Vec<Key>, Status> {
    records.iter().map(|record| decode_key("record.key", record).map_err(invalid)).collect()
}

/// Decodes a record, and adds its memory to `bytes`.
async fn decode_counted(encoded: Option<&Bytes>, bytes: &mut usize) -> Result<Option<Record>, Status> {
    let Some(encoded) = encoded else { return Ok(None) };
    let record = decode(encoded).await?;
    *bytes += encoded.len().max(payload_bytes(&record.payload));
    Ok(Some(record))
}
