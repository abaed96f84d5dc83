//! The features that keep or read an earlier state: branches, moments, watches and undos.

use std::collections::BTreeMap;

use flotilla_proto::v1;
use tonic::{Code, Status};

use super::activity::Activity;
use super::model::{KEYS, Model, StoredRecord, Write};
use super::requests::{self, key_from_wire, record_from_wire, with_retries};
use super::run::{Run, now_ms};

type Records = BTreeMap<u64, StoredRecord>;

fn assert_equal(subject: &str, model: &Model, records: &Records) {
    assert!(records.keys().all(|key| KEYS.contains(key)), "{subject} has unknown keys: {:?}", records.keys());
    let errors: Vec<_> =
        KEYS.filter_map(|key| model.explain(key, records.get(&key), now_ms()).err()).collect();
    assert!(errors.is_empty(), "{subject} differs in {} records:\n{}", errors.len(), errors.join("\n"));
}

/// Ignores the versions, and the vectors that a change of the schema can have dropped.
fn assert_equal_content(subject: &str, mut model: Model, mut records: Records) {
    for row in model.rows.values_mut() {
        row.content.vectors.remove("extra");
        row.embedded.clear();
        row.version = None;
    }
    for record in records.values_mut() {
        record.content.vectors.remove("extra");
        record.derived.clear();
    }
    assert_equal(subject, &model, &records);
}

/// Returns `None` if a compaction in this round has ended the history.
async fn unless_erased<T>(run: &Run, mut call: impl AsyncFnMut() -> Result<T, Status>) -> Option<T> {
    let attempt = async || match call().await {
        Err(status) if run.has_compacted && status.code() == Code::FailedPrecondition => Ok(None),
        result => result.map(Some),
    };
    with_retries("read the history", attempt).await
}

async fn create_branch(run: &Run, name: &str) {
    let request = v1::BranchRequest { source: run.collection.clone(), name: name.to_owned() };
    let attempt = async || match run.client.branch(request.clone()).await {
        Err(status) if status.code() == Code::Aborted => Err(Status::unavailable(status.message())),
        Err(status) if status.code() != Code::AlreadyExists => Err(status),
        _ => Ok(()),
    };
    with_retries("branch", attempt).await;
}

pub async fn remove(run: &Run, name: String) {
    let request = v1::DeleteCollectionRequest { name, permanent: true, ..Default::default() };
    let attempt = async || match run.client.drop_collection(request.clone()).await {
        // Another activity still uses a branch or a label of it.
        Err(status) if status.message().contains("would remain") => {
            let request = v1::DeleteCollectionRequest { permanent: false, ..request.clone() };
            run.client.drop_collection(request).await.map(drop)
        }
        Err(status) if status.code() != Code::NotFound => Err(status),
        _ => Ok(()),
    };
    with_retries("delete", attempt).await;
}

/// Applies changes until a complete state. Returns `None` like [`unless_erased`].
async fn apply_changes(run: &Run, request: &mut v1::ChangesRequest, records: &mut Records) -> Option<()> {
    loop {
        let page = unless_erased(run, async || run.client.changes(request.clone()).await).await?;
        for change in page.changes {
            let kind = change.kind();
            let record = change.record.unwrap();
            let key = key_from_wire(record.key.as_ref());
            let previous = match kind {
                v1::ChangeKind::Removed => records.remove(&key),
                _ => records.insert(key, record_from_wire(record)),
            };
            assert_eq!(previous.is_none(), kind == v1::ChangeKind::Added, "key {key} is {kind:?}");
        }
        request.next = page.next;
        if page.is_complete {
            return Some(());
        }
    }
}

fn changes_of(run: &Run) -> v1::ChangesRequest {
    v1::ChangesRequest {
        collection: run.collection.clone(),
        limit: 50,
        with_vectors: true,
        ..Default::default()
    }
}

/// The branch must keep its state, and its diff must lead to the present one.
pub async fn branch(run: &mut Run) -> Activity {
    let name = format!("b{}", run.next_serial());
    let model = run.model.clone();
    create_branch(run, &name).await;
    Activity::until(async move |run| {
        let mut records = requests::scan(&run.client, &name).await;
        assert_equal("the branch", &model, &records);
        let mut request = v1::ChangesRequest { from: name.clone(), ..changes_of(run) };
        if apply_changes(run, &mut request, &mut records).await.is_some() {
            assert_equal_content("the branch with its diff", run.model.clone(), records);
        }
        remove(run, name).await;
    })
}

/// Reads the moment before a delete, at the end.
pub async fn past_read(run: &mut Run) -> Activity {
    let model = run.model.clone();
    let filter = run.random_filter();
    let request = run.request(Write::DeleteMatching(filter.clone()));
    let message = v1::DeleteRequest {
        sync_term: 0,
        undo_step: 0,
        collection: request.collection.clone(),
        target: Some(v1::delete_request::Target::Filter(requests::filter_to_wire(&filter))),
        request: Some(request.id),
        permanent: false,
    };
    let moment = with_retries("delete", async || run.client.delete(message.clone()).await).await.undo;
    run.execute(&request).await;
    Activity::until(async move |run| {
        if moment.is_empty() {
            return run.log(format_args!("the delete has no moment"));
        }
        let name = format!("{}@{moment}", run.collection);
        // Only a branch of the moment has the vectors that were dropped since.
        let branch = format!("b{}", run.next_serial());
        let scan = async || match run.client.scan_all(&name, None).await {
            Err(status) if status.message().contains("branch the moment") => {
                match run
                    .client
                    .branch(v1::BranchRequest { source: name.clone(), name: branch.clone() })
                    .await
                {
                    Err(status) if status.code() == Code::Aborted => {
                        Err(Status::unavailable(status.message()))
                    }
                    Err(status) if status.code() != Code::AlreadyExists => Err(status),
                    _ => run.client.scan_all(&branch, None).await,
                }
            }
            result => result,
        };
        let records = unless_erased(run, scan).await;
        remove(run, branch).await;
        if let Some(records) = records {
            let records = records
                .into_iter()
                .map(|record| (key_from_wire(record.key.as_ref()), record_from_wire(record)));
            assert_equal_content(&name, model, records.collect());
        }
    })
}

/// Takes a snapshot, and follows all later changes at the end.
pub async fn watch(run: &mut Run) -> Activity {
    let mut request = v1::ChangesRequest { follow: true, ..changes_of(run) };
    let mut records = Records::new();
    let snapshot = apply_changes(run, &mut request, &mut records).await;
    Activity::until(async move |run| {
        if snapshot.is_some() && apply_changes(run, &mut request, &mut records).await.is_some() {
            assert_equal_content("the watcher's copy", run.model.clone(), records);
        }
    })
}

/// Names a moment, to which the collection returns after the round.
pub async fn undo(run: &mut Run) -> Activity {
    let label = format!("m{}", run.next_serial());
    let model = run.model.clone();
    create_branch(run, &format!("{}@{label}", run.collection)).await;
    Activity::until(async move |run| run.undo = Some((label, model)))
}

/// Completes [`undo`].
pub async fn return_to_moment(run: &mut Run) {
    let Some((to, model)) = run.undo.take() else { return };
    run.log(format_args!("undo to {to}"));
    let request = v1::UndoRequest { name: run.collection.clone(), to: to.clone(), ..Default::default() };
    with_retries("undo", async || run.client.undo(request.clone()).await).await;
    run.model = Model { last_write: run.model.last_write, ..model };
    run.check_queries().await;
    remove(run, format!("{}@{to}", run.collection)).await;
    run.check_idle_state().await;
}
