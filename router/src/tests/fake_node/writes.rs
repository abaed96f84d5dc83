//! Writes of the fake node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_model::ids::PartitionId;
use flotilla_model::patch::PayloadEdit;
use flotilla_model::record::{Key, Record};
use flotilla_port::batched_read;
use flotilla_port::budget::RequestAccount;
use flotilla_proto::api_error::invalid;
use flotilla_proto::convert::{
    edit_from_wire, key_from_wire, key_to_wire, patch_from_wire, record_from_encoded,
};
use flotilla_proto::shard::call_result::Outcome;
use flotilla_proto::shard::shard_server::Shard as _;
use flotilla_proto::shard::write_request::Command;
use flotilla_proto::shard::writes_server::Writes;
use flotilla_proto::{shard, v1};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{FakeNode, Fault, Store};
use crate::nodes::task::AbortOnDrop;

#[flotilla_proto::async_service]
impl Writes for FakeNode {
    type ApplyStream = BoxStream<'static, Result<shard::CallResults, Status>>;

    /// Runs each write on its own task, like a separate call.
    async fn apply(
        &self,
        request: Request<Streaming<shard::CallBatch>>,
    ) -> Result<Response<Self::ApplyStream>, Status> {
        let (results, outgoing) = mpsc::unbounded_channel();
        let fake = self.clone();
        let mut incoming = request.into_inner();
        tokio::spawn(async move {
            let mut running = BTreeMap::new();
            while let Ok(Some(batch)) = incoming.message().await {
                if batch.calls.iter().all(|call| call.read.is_none()) {
                    fake.0.write_batches.lock().push(batch.calls.len());
                }
                let fault = fake.take_fault(|operation, _| *operation == "write_batch");
                if let Some(Fault::Refuse(error)) = fault {
                    return drop(results.send(Err(error.into())));
                }
                running.retain(|ticket, _| !batch.cancelled.contains(ticket));
                for write in batch.calls {
                    let ticket = write.ticket;
                    let fake = fake.clone();
                    let results = results.clone();
                    let writing = async move { drop(results.send(Ok(fake.write_one(write).await))) };
                    running.insert(ticket, AbortOnDrop(tokio::spawn(writing)));
                }
            }
        });
        Ok(Response::new(UnboundedReceiverStream::new(outgoing).boxed()))
    }
}

impl FakeNode {
    /// Returns the number of writes in each received message.
    pub(crate) fn write_batches(&self) -> Vec<usize> {
        self.0.write_batches.lock().clone()
    }

    async fn write_one(&self, batched: shard::BatchedCall) -> shard::CallResults {
        if let Some(read) = batched.read {
            let timeout = Duration::from_micros(batched.timeout_micros);
            let account = RequestAccount::current_or_background();
            let result = batched_read::serve(Arc::new(self.clone()), account, read, timeout).await;
            return shard::CallResults {
                results: vec![shard::CallResult { ticket: batched.ticket, ..result }],
            };
        }
        let mut request = Request::new(batched.write.unwrap());
        request.set_timeout(Duration::from_micros(batched.timeout_micros));
        let outcome = match self.write(request).await {
            Ok(response) => Outcome::Response(response.into_inner()),
            Err(status) => Outcome::Error(status.into()),
        };
        let result = shard::CallResult { ticket: batched.ticket, outcome: Some(outcome), cost: None };
        shard::CallResults { results: vec![result] }
    }

    /// Applies a write, once per request id.
    pub(super) fn apply(
        &self,
        partition: PartitionId,
        message: shard::WriteRequest,
        matching_records: &[Record],
    ) -> Result<shard::WriteResponse, Status> {
        let mut stores = self.0.common.stores.lock();
        let store = stores.entry(partition).or_default();
        let id = message.request.map(|r| (r.client, r.serial)).filter(|(client, _)| *client != 0);
        let is_new = id.is_none_or(|id| store.serials.insert(id));
        store.log_index += u64::from(is_new);
        let mut conflicts = Vec::new();
        let records_before = store.records.len();
        let affected = match message.command.unwrap() {
            _ if !is_new => 0,
            Command::Replace(_)
            | Command::History(_)
            | Command::Upsert(shard::Records { condition: Some(_), .. })
            | Command::Patch(
                shard::Patches { condition: Some(_), .. } | shard::Patches { change: Some(_), .. },
            ) => {
                return Err(Status::unimplemented("not supported by the fake node"));
            }
            Command::Upsert(batch) => {
                let requested = batch.records.len();
                for (n, record) in batch.records.iter().enumerate() {
                    match store.conflict(record, batch.mode()) {
                        None => store.put(record)?,
                        Some(conflict) => {
                            conflicts.push(v1::Conflict { index: batch.indexes[n], ..conflict })
                        }
                    }
                }
                requested - conflicts.len()
            }
            Command::Delete(list) => {
                let key = |key: &v1::Key| key_from_wire("k", Some(key.clone())).unwrap();
                list.keys.iter().filter(|k| store.records.remove(&key(k)).is_some()).count()
            }
            Command::Patch(list) => {
                let requested = list.patches.len();
                for (n, patch) in list.patches.into_iter().enumerate() {
                    let patch = patch_from_wire("p", patch).map_err(invalid)?;
                    let key = Some(key_to_wire(&patch.key));
                    let place = list.indexes[n];
                    if !store.edit(&patch.key, &patch.edit) {
                        conflicts.push(v1::Conflict { key, index: place, ..Default::default() });
                    }
                }
                requested - conflicts.len()
            }
            Command::PatchMatching(matching) => {
                let edit = edit_from_wire("m", matching.set, matching.unset).map_err(invalid)?;
                matching_records.iter().filter(|record| store.edit(&record.key, &edit)).count()
            }
            Command::DeleteFilter(_) => {
                matching_records.iter().filter(|r| store.records.remove(&r.key).is_some()).count()
            }
        };
        Ok(shard::WriteResponse {
            affected: affected as u64,
            inserted: store.records.len().saturating_sub(records_before) as u64,
            log_index: store.log_index,
            conflicts,
            ..Default::default()
        })
    }
}

impl Store {
    fn put(&mut self, record: &[u8]) -> Result<(), Status> {
        let mut record = record_from_encoded(|| "r".to_owned(), record).map_err(invalid)?;
        record.version = self.log_index;
        self.records.insert(record.key.clone(), record);
        Ok(())
    }

    /// Applies a patch. Returns false if the record does not exist or the patch is invalid for it.
    fn edit(&mut self, key: &Key, edit: &PayloadEdit) -> bool {
        let Some(record) = self.records.get_mut(key) else { return false };
        let mut payload = record.payload.clone();
        let is_applied = edit.apply(&mut payload).is_ok();
        if is_applied {
            record.payload = payload;
            record.version = self.log_index;
        }
        is_applied
    }

    fn conflict(&self, record: &[u8], mode: v1::WriteMode) -> Option<v1::Conflict> {
        let record = record_from_encoded(|| "r".to_owned(), record).unwrap();
        let version = self.records.get(&record.key).map_or(0, |stored| stored.version);
        let is_met = match mode {
            v1::WriteMode::Upsert => true,
            v1::WriteMode::InsertOnly | v1::WriteMode::Merge => version == 0,
            v1::WriteMode::UpdateOnly => version != 0,
            v1::WriteMode::IfVersion => version == record.version,
        };
        let key = Some(key_to_wire(&record.key));
        (!is_met).then(|| v1::Conflict { key, version, ..Default::default() })
    }
}
