//! Compares a family of collections with a plain model, through random writes, undos, promotions, erasures
//! and kills. Each written text is a new marker, which an erasure must remove from all files and objects.

use std::collections::BTreeSet;

use rand::RngExt as _;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom as _;

use super::*;

const OPERATIONS: usize = 120;
const COLLECTIONS_MAX: usize = 4;
const KEYS: u64 = 24;
/// The distance between two keys. A list of all ids up to the last key needs three batches.
const KEY_GAP: u64 = 100;
/// Only large files move to the object store.
const PADDING_BYTES: usize = 12_000;

struct Moment {
    text: String,
    records: Records,
    /// The number of its operation.
    serial: usize,
    /// Whether the alias referred to its collection then.
    was_live: bool,
}

#[derive(Default)]
struct Collection {
    records: Records,
    /// The state before each step.
    moments: Vec<Moment>,
    /// An erasure may have ended the moments before this operation.
    erased_at: usize,
    /// All markers that it has had since its last erasure.
    markers: BTreeSet<String>,
    parent: Option<String>,
    /// Whether a write has followed the last step.
    has_later_write: bool,
}

struct ModelRun {
    database: Database,
    rng: SmallRng,
    collections: BTreeMap<String, Collection>,
    /// The collection of the alias `live`, and the operation that has set it.
    alias: (String, usize),
    serial: usize,
    erased_markers: usize,
    searched_objects: usize,
}

fn markers(records: &Records) -> BTreeSet<String> {
    records.values().filter_map(|payload| Some(payload["text"].as_str()?.to_owned())).collect()
}

#[track_caller]
fn assert_same(actual: &Records, expected: &Records, subject: &str) {
    let keys = actual.keys().chain(expected.keys()).filter(|key| actual.get(key) != expected.get(key));
    assert_eq!(BTreeSet::from_iter(keys), BTreeSet::new(), "these keys of {subject} differ");
}

impl ModelRun {
    fn model(&mut self, name: &str) -> &mut Collection {
        self.collections.get_mut(name).unwrap()
    }

    fn new_records(&mut self, keys: impl IntoIterator<Item = u64>) -> Records {
        let payload = |n: u64| json!({"n": n, "text": format!("marker-{}-{n}-end", self.serial), "padding": "x".repeat(PADDING_BYTES)});
        keys.into_iter().map(|n| (n, payload(n))).collect()
    }

    fn upsert(&mut self, name: &str, undo_step: usize) {
        let count = self.rng.random_range(1..KEYS) as usize;
        let keys = (0..KEYS).map(|n| n * KEY_GAP).sample(&mut self.rng, count);
        let records = self.new_records(keys);
        let list =
            Value::from_iter(records.iter().map(|(key, payload)| json!({"key": key, "payload": payload})));
        self.database
            .call("records/upsert", json!({"collection": name, "records": list, "undo_step": undo_step}));
        self.model(name).markers.extend(markers(&records));
        self.model(name).records.extend(records);
        self.model(name).has_later_write = true;
    }

    /// Stores the moment of the last step, which must be new.
    fn add_step(&mut self, name: &str, records: Records) {
        let history = self.database.call("collections/history", json!({"name": name}));
        let step = items(&history["events"]).iter().find(|event| event["is_step"] == true).unwrap();
        let moment = Moment {
            text: step["undo"].as_str().unwrap().to_owned(),
            records,
            serial: self.serial,
            was_live: self.alias.0 == name,
        };
        assert!(
            !moment.text.is_empty() && self.model(name).moments.iter().all(|other| other.text != moment.text),
            "{history}"
        );
        self.model(name).moments.push(moment);
        self.model(name).has_later_write = false;
    }

    /// Deletes or changes the records up to an existing key.
    fn destroy(&mut self, name: &str, last: u64) {
        let before = self.model(name).records.clone();
        let filter = format!("n <= {last}");
        let selector = json!({"must": [{"key": "n", "range": {"lte": last}}]});
        let set = json!({"changed": self.serial});
        let qdrant = format!("POST /collections/{name}/points");
        let kind = self.rng.random_range(0..8);
        println!("  kind {kind} up to {last}");
        let (route, body) = match kind {
            0 => (
                "records/patch".into(),
                json!({"collection": name, "matching": {"filter": filter, "set": set}}),
            ),
            1 => (qdrant + "/payload", json!({"filter": selector, "payload": set})),
            2 => ("records/delete".into(), json!({"collection": name, "filter": filter})),
            3 => ("records/replace".into(), json!({"collection": name, "filter": filter})),
            4 => (qdrant + "/delete", json!({"points": Vec::from_iter(0..=last + 10)})),
            5 => (
                qdrant + "/batch",
                json!({"operations": [{"clear_payload": {"points": [last]}}, {"delete": {"filter": selector}}, {"delete": {"points": [last]}}]}),
            ),
            6 => (
                "records/delete".into(),
                json!({"collection": name, "keys": Vec::from_iter((0..=last).step_by(KEY_GAP as usize).chain(1..10))}),
            ),
            _ => {
                self.upsert(name, self.serial);
                (
                    "records/delete".into(),
                    json!({"collection": name, "filter": filter, "undo_step": self.serial}),
                )
            }
        };
        self.database.call(&route, body);
        let records = &mut self.model(name).records;
        records.range_mut(..=last).for_each(|(_, payload)| payload["changed"] = set["changed"].clone());
        records.retain(|key, _| kind < 2 || *key > last);
        self.add_step(name, before);
    }

    /// Takes back the last step, or only its effect up to a key.
    fn undo(&mut self, name: &str, last: Option<u64>) {
        let Collection { records: before, moments, erased_at, has_later_write, .. } = &self.collections[name];
        let Some(moment) = moments.last() else { return };
        let mut request =
            json!({"name": name, "dry_run": true, "filter": last.map(|last| format!("n <= {last}"))});
        if *has_later_write {
            let refusal =
                self.database.refusal(ADMIN, "collections/undo", request.clone(), "failed_precondition");
            assert!(moment.serial <= *erased_at || advised_moment(&refusal) == moment.text, "{refusal}");
            request["to"] = json!(moment.text);
        }
        let preview = match self.database.call_as(ADMIN, "collections/undo", request.clone()) {
            Ok(preview) => preview,
            Err(error) => {
                return assert!(
                    moment.serial <= *erased_at && error.contains("failed_precondition"),
                    "{error}"
                );
            }
        };
        let end = last.map_or(u64::MAX, |last| last + 1);
        let after: Records = moment
            .records
            .range(..end)
            .chain(before.range(end..))
            .map(|(key, payload)| (*key, payload.clone()))
            .collect();
        let added = after.keys().filter(|key| !before.contains_key(key)).count();
        let changed =
            after.iter().filter(|(key, payload)| before.get(key).is_some_and(|old| old != *payload)).count();
        assert_eq!([&preview["added"], &preview["removed"]], [added, before.len() + added - after.len()]);
        // A whole undo also takes back the versions of equal records.
        assert!(
            preview["changed"] == changed
                || last.is_none() && preview["changed"].as_u64() > Some(changed as u64),
            "{preview}"
        );
        request["dry_run"] = json!(false);
        let done = self.database.call("collections/undo", request);
        assert!(
            ["added", "changed", "removed"].iter().all(|count| done[count] == preview[count])
                || done["is_lower_bound"] == true,
            "{done}"
        );
        let before = std::mem::replace(&mut self.model(name).records, after);
        if last.is_none() || before != self.model(name).records {
            self.add_step(name, before);
        }
    }

    fn read_past(&mut self, name: &str) {
        let Collection { moments, erased_at, .. } = &self.collections[name];
        let Some(Moment { text, records, serial, was_live }) = moments.iter().choose(&mut self.rng) else {
            return;
        };
        match self.database.read_as(ADMIN, &format!("{name}@{text}")) {
            Ok(past) => assert_same(&past, records, text),
            Err(error) => assert!(
                serial <= erased_at && error.contains("failed_precondition"),
                "{name}@{text}: {error}"
            ),
        }
        if self.alias.0 == name {
            match self.database.read_as(LIVE, &format!("live@{text}")) {
                Ok(past) => assert!(*was_live && past == *records, "live@{text}"),
                Err(error) => assert!(*serial <= self.alias.1.max(*erased_at), "{error}"),
            }
        }
    }

    fn expire(&mut self, name: &str) {
        self.database
            .call("records/upsert", json!({"collection": name, "records": [{"key": 1}], "ttl_ms": 1}));
        self.model(name).has_later_write = true;
        eventually_blocking("the record expires", TIMEOUT, || {
            (!self.database.read(name).contains_key(&1)).then_some(())
        })
        .unwrap();
        assert_same(
            &self.database.read(&format!("{name}@{}", now_ms() + 100)),
            &self.collections[name].records,
            "the present moment",
        );
    }

    fn branch(&mut self, source: &str) {
        let name = format!("{}-{}", if self.rng.random() { "scratch" } else { "prod" }, self.serial);
        println!("  {name}");
        self.database.branch(source, &name);
        let records = self.model(source).records.clone();
        self.collections
            .insert(name, Collection { records, parent: Some(source.to_owned()), ..Default::default() });
    }

    fn promote(&mut self, name: &str) {
        let request = json!({"name": name, "force": true});
        let Some(parent) = self.model(name).parent.clone() else {
            return drop(self.database.refusal(ADMIN, "collections/promote", request, "rename it instead"));
        };
        let has_branches = self.collections.values().any(|other| other.parent.as_deref() == Some(name));
        if self.collections.contains_key(&parent) && !has_branches {
            assert_eq!(self.database.call("collections/promote", request)["name"], parent);
            let records = self.collections.remove(name).unwrap().records;
            let before = std::mem::replace(&mut self.model(&parent).records, records);
            self.add_step(&parent, before);
        }
    }

    fn delete_collection(&mut self, name: &str) {
        let permanent = self.rng.random_ratio(1, 3);
        let has_branch = self.collections.values().any(|other| other.parent.as_deref() == Some(name));
        let request = json!({"name": name, "permanent": permanent});
        if let Err(error) = self.database.call_as(ADMIN, "collections/delete", request) {
            // The branch of a deleted branch counts too.
            let names_branch = self.collections.keys().any(|other| error.contains(&format!("`{other}`")));
            return assert!(permanent && error.contains("would remain") && names_branch, "{error}");
        }
        assert!(!(permanent && has_branch));
        self.collections.remove(name);
        for other in self.collections.values_mut().filter(|_| permanent) {
            other.parent.take_if(|parent| parent == name);
            other.erased_at = self.serial;
        }
    }

    /// Deletes the records of the other collections that differ, so that none of them can be a holder.
    fn delete_copies(&mut self, name: &str) {
        let own = self.model(name).records.clone();
        for other in Vec::from_iter(self.collections.keys().cloned()) {
            let before = self.model(&other).records.clone();
            let differing =
                self.model(&other).records.extract_if(.., |key, payload| own.get(key) != Some(payload));
            let keys = Vec::from_iter(differing.map(|(key, _)| key));
            if !keys.is_empty() {
                self.database.delete(&other, &keys);
                self.add_step(&other, before);
            }
        }
    }

    fn erase(&mut self, name: &str) {
        let is_prepared = self.rng.random_ratio(1, 3);
        if is_prepared {
            self.delete_copies(name);
        }
        let grant = if name.starts_with("scratch") && self.rng.random() { SCRATCH } else { ADMIN };
        let result = self.database.erase(grant, name);
        println!("  {grant}, prepared {is_prepared}: {result:?}");
        assert!(grant == ADMIN || !format!("{result:?}").contains("prod"));
        // After a refusal, all moments must stay readable.
        match result {
            Ok(holders) if holders.is_empty() => self.check_erasure(name, grant, "-end"),
            Ok(_) => assert!(!is_prepared),
            Err(error) => assert!(grant == SCRATCH && error.contains("permission_denied"), "{error}"),
        }
    }

    fn delete_permanently(&mut self, name: &str, key: u64) {
        let request = json!({"collection": name, "keys": [key], "permanent": true});
        let holders = self
            .collections
            .iter()
            .filter(|(other, model)| *other != name && model.records.contains_key(&key));
        for holder in Vec::from_iter(holders.map(|(holder, _)| holder.clone())) {
            self.database.refusal(ADMIN, "records/delete", request.clone(), &format!("`{holder}`"));
            assert_same(&self.database.read(name), &self.collections[name].records, name);
            let before = self.model(&holder).records.clone();
            self.database.delete(&holder, &[key]);
            self.model(&holder).records.remove(&key);
            self.add_step(&holder, before);
        }
        // On a busy machine, the erasure can outlast one call, which then reports the remaining work.
        let attempt = || {
            self.database
                .call_as(ADMIN, "records/delete", request.clone())
                .inspect_err(|error| assert!(error.contains("deleted, but not erased"), "{error}"))
                .ok()
        };
        let response = eventually_blocking("the erasure ends", TIMEOUT, attempt).unwrap();
        println!("  {key}: {}", response["coverage"]["warnings"]);
        self.model(name).records.remove(&key);
        self.check_erasure(name, ADMIN, &format!("-{key}-end"));
    }

    /// The former markers that end with `suffix` must be gone.
    fn check_erasure(&mut self, name: &str, grant: &str, suffix: &str) {
        let affected =
            self.collections.iter_mut().filter(|(other, _)| grant == ADMIN || other.starts_with("scratch"));
        affected.for_each(|(_, other)| other.erased_at = self.serial);
        for moment in std::mem::take(&mut self.model(name).moments) {
            assert!(
                self.database.read_as(ADMIN, &format!("{name}@{}", moment.text)).is_err(),
                "{}",
                moment.text
            );
        }
        let covered = self.model(name).markers.extract_if(.., |marker| marker.ends_with(suffix));
        let erased = &BTreeSet::from_iter(covered) - &markers(&self.model(name).records);
        self.erased_markers += erased.len();
        for file in self.database.files_with("marker-") {
            self.searched_objects += usize::from(file.starts_with(self.database.dir.path().join("objects")));
            let content = String::from_utf8_lossy(&std::fs::read(&file).unwrap_or_default()).into_owned();
            let mut found = content
                .split("marker-")
                .filter_map(|rest| Some(format!("marker-{}-end", rest.split_once("-end")?.0)));
            assert_eq!(found.find(|marker| erased.contains(marker)), None, "{}", file.display());
        }
    }

    async fn kill(&mut self) {
        let node = self.rng.random_range(0..4);
        let Some(cluster) = self.database.cluster.as_mut().filter(|_| node < 3) else {
            return self.database.crash();
        };
        cluster.kill9(node);
        cluster.restart(node).await.unwrap();
        for name in self.collections.keys() {
            cluster.wait_until_caught_up(name).await.unwrap();
        }
    }

    async fn step(&mut self) {
        self.serial += 1;
        let name = &self.collections.keys().choose(&mut self.rng).unwrap().clone();
        let key = self.collections[name].records.keys().copied().choose(&mut self.rng);
        let kind = self.rng.random_range(0..32);
        println!("{}: operation {kind} on {name}", self.serial);
        match (kind, key) {
            (0..=6, Some(key)) => self.destroy(name, key),
            (7..=9, _) => self.undo(name, None),
            (10..=11, _) => self.undo(name, key),
            (12..=14, _) if self.collections.len() < COLLECTIONS_MAX => self.branch(name),
            (15, _) if self.alias.0 != *name => self.promote(name),
            (16, _) if self.alias.0 != *name => self.delete_collection(name),
            (17..=19, _) => self.erase(name),
            (20, Some(key)) => self.delete_permanently(name, key),
            (21, _) => self.expire(name),
            (22, _) => self.kill().await,
            (23, _) if self.alias.0 != *name => {
                self.database.set_alias("live", name);
                self.alias = (name.clone(), self.serial);
            }
            (24..=26, Some(key)) => {
                self.database.patch(name, key, json!({"patched": self.serial}));
                self.model(name).records.get_mut(&key).unwrap()["patched"] = json!(self.serial);
                self.model(name).has_later_write = true;
            }
            _ => self.upsert(name, 0),
        }
        for name in &Vec::from_iter(self.collections.keys().cloned()) {
            assert_same(&self.database.read(name), &self.collections[name].records, name);
            self.read_past(name);
            let model = self.model(name);
            model.markers.extend(markers(&model.records));
        }
    }
}

async fn run_seeds(is_cluster: bool) {
    for seed in crate::feature_pairs::seeds() {
        println!("seed {seed}");
        let database = Database::with_objects(is_cluster).await;
        database.create("prod", 1 + (seed as u32 + u32::from(is_cluster)) % 2);
        database.set_alias("live", "prod");
        let mut run = ModelRun {
            database,
            rng: flotilla_tests::seed::generator(seed),
            collections: [("prod".to_owned(), Collection::default())].into(),
            alias: ("prod".to_owned(), 0),
            serial: 0,
            erased_markers: 0,
            searched_objects: 0,
        };
        while run.serial < OPERATIONS || run.erased_markers == 0 {
            run.step().await;
        }
        let ModelRun { serial, erased_markers, searched_objects, .. } = run;
        println!(
            "seed {seed} has passed: {serial} operations, {erased_markers} erased markers, {searched_objects} searched objects"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn server_matches_the_model() {
    run_seeds(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn cluster_matches_the_model() {
    run_seeds(true).await;
}
