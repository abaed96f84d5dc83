//! The features in which the server or its operator works on the data. None of them counts as a write of a
//! user.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use flotilla_proto::v1;
use flotilla_proto::v1::collections_client::CollectionsClient;
use flotilla_proto::v1::plan_request::Goal;
use flotilla_tests::process::Service;
use flotilla_tests::wait::eventually;
use rand::RngExt as _;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use serde_json::json;
use tonic::{Code, Status};

use super::activity::Activity;
use super::deployment::{Deployment, NODES};
use super::endpoint::{DerivedVector, Gate};
use super::model::{Edit, Item, KEYS, Model, Predicate, Row, Write};
use super::requests::{self, TIMEOUT, is_transient, with_retries};
use super::run::{DISTANT_MS, Run, StoredBackup, TEMPLATE, now_ms, vector_params};
use super::writes::Author;

/// With this rate, a backup or a restore takes about a second.
const TRANSFER_BYTES_PER_SECOND: u64 = 100_000;

/// Returns some keys of records that do not expire.
fn lasting_keys(run: &mut Run, count: usize) -> Vec<u64> {
    let lasting = run.model.rows.iter().filter(|(_, row)| !row.content.is_due(DISTANT_MS - 1));
    lasting.map(|(key, _)| *key).sample(&mut run.rng, count)
}

/// Waits until a fill has reached the gate. The fill continues at the end of the activity.
async fn hold_fill(run: &mut Run, gate: Gate, vector: DerivedVector, is_new: bool) -> Activity {
    eventually("the fill reaches the model", TIMEOUT, async || gate.has_caught().then_some(()))
        .await
        .unwrap();
    run.check_records().await;
    let gate = Rc::new(RefCell::new(Some(gate)));
    let held = gate.clone();
    let probe = async move |_: &Run| held.borrow().as_ref().is_some_and(Gate::is_holding);
    Activity::new(probe, async move |run| {
        gate.take();
        let is_filled = |row: &Row| row.content.text().is_none() || row.embedded.contains(&vector);
        run.wait_for_records("the fill ends", |model| model.rows.values().all(is_filled)).await;
        if is_new {
            run.wait_for_switch(vector).await;
        }
    })
}

/// Changes texts with a patch by filter, which leaves their vectors to the fill.
pub async fn fill(run: &mut Run) -> Activity {
    // A change of the model in this round keeps this vector, and has its own gate for the new one.
    let vector = *run.states[0].derived.last().unwrap();
    let title = format!("filled {}", run.next_serial());
    let gate = run.endpoint.gate(vector.prefix() + &title);
    let mut edit = Edit::default();
    edit.set.payload.insert("title".to_owned(), json!(title));
    let keys = lasting_keys(run, 30);
    run.write(Write::PatchMatching(Predicate::Keys(keys), edit)).await;
    hold_fill(run, gate, vector, false).await
}

/// Adds a vector with another model, and drops the vector that the previous change has replaced.
pub async fn model_change(run: &mut Run) -> Activity {
    let current = run.model.derived.pop_last().unwrap();
    let vector = DerivedVector(run.round);
    let dropped = std::mem::replace(&mut run.model.derived, [current, vector].into());
    let gate = run.endpoint.gate(vector.prefix());
    let change = v1::UpdateCollectionRequest {
        add_vectors: [(vector.name(), vector_params(Some(vector)))].into(),
        drop_vectors: dropped.into_iter().map(DerivedVector::name).collect(),
        ..Default::default()
    };
    update(run, change).await;
    hold_fill(run, gate, vector, true).await
}

/// Declares or drops the field `n`, and replaces the vector `extra` by an empty one. At the end, some records
/// receive this vector.
pub async fn schema_change(run: &mut Run) -> Activity {
    let mut change = v1::UpdateCollectionRequest {
        drop_vectors: vec!["extra".to_owned()],
        add_vectors: [("extra".to_owned(), vector_params(None))].into(),
        ..Default::default()
    };
    if run.describe(&run.collection).await.0.fields.contains_key("n") {
        change.drop_fields.push("n".to_owned());
    } else {
        change.add_fields.insert("n".to_owned(), v1::FieldType::Integer.into());
    }
    update(run, change).await;
    for row in run.model.rows.values_mut() {
        row.content.vectors.remove("extra");
    }
    Activity::until(async |run| {
        let mut patches = Vec::new();
        for key in lasting_keys(run, 10) {
            let mut change = Edit::default();
            change.set.vectors.insert("extra".to_owned(), run.random_vector());
            patches.push(Item { key, change, version: None });
        }
        run.write(Write::Patch { condition: None, patches }).await;
    })
}

/// Changes the collection once. An update has no request id, so an annotation shows whether a failed call was
/// applied.
async fn update(run: &mut Run, mut change: v1::UpdateCollectionRequest) {
    run.interruptions += 1;
    let serial = run.next_serial().to_string();
    let has_template = TEMPLATE.strip_suffix('*') == Some(&run.collection);
    change.name = if has_template { TEMPLATE.to_owned() } else { run.collection.clone() };
    change.annotations.insert("update".to_owned(), serial.clone());
    let attempt = async || {
        if run.describe(&run.collection).await.0.annotations.get("update") != Some(&serial) {
            run.client.update(change.clone()).await?;
        }
        Ok(())
    };
    with_retries("update", attempt).await;
}

/// Writes records that expire during the next steps.
pub async fn expiry(run: &mut Run) -> Activity {
    let mut records = Author::new(run).records();
    for record in &mut records {
        record.change.expires_at_ms = Some(now_ms() + run.rng.random_range(0..800));
    }
    run.write(Write::Upsert { mode: v1::WriteMode::Upsert, condition: None, records }).await;
    let has_expired = |model: &Model| model.rows.values().all(|row| !row.content.is_due(DISTANT_MS - 1));
    Activity::new(
        async move |run| !has_expired(&run.model),
        async move |run| run.wait_for_records("the records expire", has_expired).await,
    )
}

async fn placement(run: &Run) -> v1::CollectionPlacement {
    let map = with_retries("placement", async || run.client.placement().await).await;
    let mut placements = map.collections.into_iter();
    let name_of = |placement: &v1::CollectionPlacement| Some(placement.collection.clone()?.spec?.name);
    placements.find(|placement| name_of(placement).as_ref() == Some(&run.collection)).unwrap()
}

/// Adds a partition, which receives slots of the others.
pub async fn growth(run: &mut Run) -> Activity {
    let partitions = placement(run).await.partitions.len() as u32 + 1;
    run.has_grown = true;
    apply(run, Goal::AddPartitions(v1::AddPartitions { collection: run.collection.clone(), partitions }))
        .await
}

pub async fn replica_move(run: &mut Run) -> Activity {
    let partitions = placement(run).await.partitions;
    let partition = partitions.choose(&mut run.rng).unwrap();
    let from = *partition.replicas.choose(&mut run.rng).unwrap();
    let to = (1..=NODES as u64).find(|node| !partition.replicas.contains(node)).unwrap();
    apply(run, Goal::MoveReplica(v1::MoveReplica { partition: partition.id, from, to })).await
}

/// Queues the moves of a goal. The activity lasts until they are done.
async fn apply(run: &mut Run, goal: Goal) -> Activity {
    run.log(format_args!("{goal:?}"));
    let request = v1::ApplyRequest { plan: Some(v1::PlanRequest { goal: Some(goal) }), epoch: 0 };
    let attempt = async || match run.client.apply(request.clone()).await {
        Err(status) if matches!(status.code(), Code::Aborted | Code::FailedPrecondition) => {
            Err(Status::unavailable(status.message()))
        }
        result => result,
    };
    let ids = with_retries("apply", attempt).await.moves;
    assert!(!ids.is_empty());
    let is_moving = async move |run: &Run| {
        let moves = with_retries("moves", async || run.client.moves(v1::MovesRequest {}).await).await.moves;
        let done = moves.iter().filter(|one| ids.contains(&one.id)).filter(|one| {
            assert!(!matches!(one.state(), v1::MoveState::Failed | v1::MoveState::Aborted), "{one:?}");
            one.state() == v1::MoveState::Done
        });
        done.count() < ids.len()
    };
    Activity::new(is_moving.clone(), async move |run| {
        let probe = async || {
            run.check_records().await;
            (!is_moving(run).await).then_some(())
        };
        eventually("the moves end", TIMEOUT, probe).await.unwrap();
    })
}

pub async fn compaction(run: &mut Run) -> Activity {
    run.has_compacted = true;
    let log_indexes = Rc::new(RefCell::new(BTreeMap::new()));
    let pending_work = async move |run: &Run| {
        let request = v1::CompactCollectionRequest {
            name: run.collection.clone(),
            log_indexes: log_indexes.borrow().clone(),
            force: true,
        };
        match CollectionsClient::new(run.client.channel()).compact(request).await {
            Ok(response) => {
                let response = response.into_inner();
                log_indexes.replace(response.log_indexes);
                Ok(response.pending)
            }
            Err(status) if is_transient(&status) => Err(status),
            Err(status) => panic!("{status:?}"),
        }
    };
    let first = pending_work(run).await;
    run.log(format_args!("compaction: {first:?}"));
    let probe = pending_work.clone();
    Activity::new(
        async move |run| probe(run).await.is_ok_and(|pending| !pending.is_empty()),
        async move |run| {
            let attempt = async || match pending_work(run).await? {
                pending if pending.is_empty() => Ok(()),
                pending => Err(Status::unavailable(pending.join("; "))),
            };
            with_retries("compaction", attempt).await;
        },
    )
}

/// Runs a command for backups slowly. Repeats it at the end if a kill has interrupted it, and then calls
/// `ending`.
fn transfer(run: &mut Run, line: String, ending: impl AsyncFnOnce(&mut Run) + 'static) -> Activity {
    run.log(format_args!("flotilla {line}"));
    let slow_line = format!("{line} --bytes-per-second {TRANSFER_BYTES_PER_SECOND}");
    let process = Service::spawn(run.repository.command(&run.deployment.url(), &slow_line)).unwrap();
    let process = Rc::new(RefCell::new(Some(process)));
    let has_exited = {
        let process = process.clone();
        move || process.borrow_mut().as_mut().is_none_or(Service::has_exited)
    };
    let probe = has_exited.clone();
    let kills = run.kills;
    let has_stopped_node = run.deployment.has_stopped_node();
    Activity::new(
        async move |_| !probe(),
        async move |run| {
            eventually("the command exits", TIMEOUT, async || has_exited().then_some(())).await.unwrap();
            if let Err(error) = process.take().unwrap().wait_for_drain() {
                run.log(format_args!("{error:#}"));
                assert!(run.kills > kills || has_stopped_node, "flotilla {line}: {error:#}");
                run.repository.run(&run.deployment.url(), &line);
            }
            ending(run).await;
        },
    )
}

pub async fn backup(run: &mut Run) -> Activity {
    let first_state = run.states.len() - 1;
    let line = format!("backup create --collection {}", run.collection);
    transfer(run, line, async move |run| {
        run.check_records().await;
        let id = run.repository.run("", "backup show")["id"].as_str().unwrap().to_owned();
        let states = run.states[first_state..].to_vec();
        run.backup = Some(StoredBackup { id, collection: run.collection.clone(), states });
    })
}

/// Restores the newest backup as another collection, which the next round uses.
pub async fn restore(run: &mut Run) -> Activity {
    let backup = run.backup.clone().unwrap();
    let name = format!("c{}", run.round);
    let mut line = format!("restore --backup {} --collection {} --as {name}", backup.id, backup.collection);
    if run.rng.random() || placement(run).await.partitions.len() > 3 {
        line += &format!(" --partitions {}", run.rng.random_range(1..=3));
    }
    transfer(run, line, async move |run| run.restored = Some((name, backup)))
}

/// Checks the restored collection, and replaces the current one by it.
pub async fn switch_to_restored(run: &mut Run) {
    let Some((name, StoredBackup { mut states, .. })) = run.restored.take() else { return };
    run.log(format_args!("switch to {name}"));
    let (spec, _) = run.describe(&name).await;
    let derived = spec.vectors.keys().filter_map(|name| DerivedVector::from_name(name)).collect();
    assert!(states.iter().any(|state| state.derived == derived), "restored vectors: {derived:?}");
    for state in &mut states {
        state.derived.clone_from(&derived);
        for row in state.rows.values_mut() {
            // A fill can have followed the cut.
            row.embedded.clear();
        }
    }
    // The cut can lie within a step, so each record belongs to one of two consecutive states.
    let stored = requests::scan(&run.client, &name).await;
    let now_ms = now_ms();
    let mut errors = Vec::new();
    let mut cuts = states.iter().zip(states.iter().skip(1).chain(states.last()));
    let rows = cuts.find_map(|(before, after)| {
        let rows = KEYS.map(|key| {
            let record = stored.get(&key);
            let row = after.explain(key, record, now_ms).or_else(|_| before.explain(key, record, now_ms))?;
            Ok(row.map(|row| (key, row)))
        });
        rows.filter_map(Result::transpose)
            .collect::<Result<_, String>>()
            .map_err(|error| errors.push(error))
            .ok()
    });
    run.model.rows = rows.unwrap_or_else(|| panic!("the backup equals no state:\n{}", errors.join("\n")));
    run.model.derived = derived;

    let former = std::mem::replace(&mut run.collection, name);
    run.switch_alias().await;
    super::history::remove(run, former).await;
    run.check_idle_state().await;
}

/// Kills the server, the router, all nodes or one node. Only the single node stays down until the end.
pub async fn kill(run: &mut Run) -> Activity {
    run.kills += 1;
    run.interruptions += 1;
    let victim = run.rng.random_range(0..NODES + 2);
    run.log(format_args!("kill choice {victim}"));
    match &mut run.deployment {
        Deployment::Cluster(cluster) if victim < NODES => cluster.kill9(victim),
        Deployment::Cluster(cluster) if victim == NODES => {
            (0..NODES).for_each(|node| cluster.kill9(node));
            cluster.restart_all().await.unwrap();
        }
        deployment => deployment.crash_front().await,
    }
    Activity::new(
        async |run| run.deployment.has_stopped_node(),
        async |run| run.deployment.restart_nodes().await,
    )
}
