//! Tests that compare digests with sums over the map of records, in stores that seal and merge at different
//! times.

use flotilla_meter as meter;

use super::*;
use crate::digest::{DeepDigestScan, Digest, deep_row_mark, recount, row_mark};

/// A store that saves its digest with its state, like the state machine.
struct Replica {
    dir: tempfile::TempDir,
    store: Option<Store>,
}

impl Replica {
    fn new() -> Replica {
        let dir = tempfile::tempdir().unwrap();
        let store = Some(open(dir.path()).0);
        Replica { dir, store }
    }

    fn store(&self) -> &Store {
        self.store.as_ref().unwrap()
    }

    fn freeze(&self, index: LogIndex) {
        let digest = postcard::to_vec(&self.store().digest()).unwrap();
        self.store().freeze(index, digest);
    }

    /// Opens the store again with its saved digest, and replays the log.
    fn reopen(&mut self, log: &[Command]) {
        self.store = None;
        let (store, restored) = open(self.dir.path());
        if !restored.machine.is_empty() {
            store.restore_digest(postcard::from_bytes(&restored.machine).unwrap());
        }
        for (index, command) in (1..).zip(log).skip(restored.applied as usize) {
            apply(&store, index, command);
        }
        self.store = Some(store);
    }

    /// Runs a random step that changes the layout but not the records. Returns true if segments were merged.
    fn run_random_step(&mut self, rng: &mut TestRandom, log: &[Command]) -> bool {
        let progress = Progress::new();
        match rng.below(9) {
            0..=2 => self.freeze(log.len() as LogIndex),
            3..=4 => drop(self.store().seal().unwrap()),
            5 => return self.store().compact(&progress).unwrap(),
            6 => drop(self.store().build_graph(&progress).unwrap()),
            7 => self.reopen(log),
            _ => {}
        }
        false
    }
}

fn deep(view: &View, bytes: usize) -> Digest {
    let mut scan = DeepDigestScan::new(view.clone());
    loop {
        let before = scan.progress();
        if let Some(digest) = scan.step(bytes).unwrap() {
            assert_eq!(scan.progress(), 1.0);
            return digest;
        }
        assert!(scan.progress() > before);
    }
}

fn sums(oracle: &Oracle) -> (Digest, Digest) {
    let mut rolling = Digest::default();
    let mut deep = Digest::default();
    for (key, record) in &oracle.0 {
        rolling.add(row_mark(&key.to_bytes(), record.version));
        deep.add(deep_row_mark(&StoredRow::from_domain(record, &spec()).unwrap(), record.version));
    }
    (rolling, deep)
}

#[test]
#[ignore = "slow"]
fn digests_do_not_depend_on_layout() {
    let mut merged = 0;
    for seed in 0..12 {
        let mut rng = TestRandom::new(4_000 + seed);
        let mut replicas = [Replica::new(), Replica::new()];
        let mut oracle = Oracle::default();
        let mut log = Vec::new();
        for _ in 0..80 {
            let rows = 1 + rng.below(12);
            let keys = 1 + rng.below(6);
            log.push(if rng.one_in(3) { delete(&mut rng, keys) } else { upsert(&mut rng, rows) });
            let index = log.len() as LogIndex;
            let command = &log[log.len() - 1];
            oracle.apply(index, command);
            let (rolling, deep_sum) = sums(&oracle);
            for replica in &mut replicas {
                apply(replica.store(), index, command);
                merged += usize::from(replica.run_random_step(&mut rng, &log));
                let view = replica.store().view();
                assert_eq!((view.at, view.digest()), (index, rolling), "seed {seed}");
                assert_eq!(recount(&view).unwrap(), rolling, "seed {seed}");
                if index.is_multiple_of(5) {
                    assert_eq!(deep(&view, 1 + rng.below(4_000)), deep_sum, "seed {seed}");
                }
            }
        }
        if merged > 20 && !flotilla_tests::size::is_long() {
            break;
        }
    }
    assert!(merged > 20, "too few merges: {merged}");
}

#[test]
fn old_view_keeps_its_digest() {
    let replica = Replica::new();
    let mut rng = TestRandom::new(8);
    let mut oracle = Oracle::default();
    let mut views = Vec::new();
    for index in 1..=30 {
        let command = if index % 3 == 0 { delete(&mut rng, 5) } else { upsert(&mut rng, 14) };
        apply(replica.store(), index, &command);
        oracle.apply(index, &command);
        views.push((replica.store().view(), sums(&oracle)));
        if index % 4 == 0 {
            replica.freeze(index);
            replica.store().seal().unwrap();
            replica.store().compact(&Progress::new()).unwrap();
        }
    }
    for (view, (rolling, deep_sum)) in &views {
        assert_eq!((view.digest(), recount(view).unwrap()), (*rolling, *rolling));
        assert_eq!(deep(view, 1_000), *deep_sum);
    }
}

#[test]
fn digests_detect_divergence() {
    let first = Replica::new();
    let second = Replica::new();
    let mut rng = TestRandom::new(5);
    let log: Vec<Command> = (0..6).map(|_| upsert(&mut rng, 10)).collect();
    for (index, command) in (1..).zip(&log) {
        apply(first.store(), index, command);
        apply(second.store(), index, command);
    }
    let digests =
        |digest_of: fn(&View) -> Digest| [&first, &second].map(|replica| digest_of(&replica.store().view()));
    let is_equal = |[a, b]: [Digest; 2]| a == b;
    assert!(is_equal(digests(View::digest)) && is_equal(digests(|view| deep(view, 500))));

    // The content of a row differs: only the deep digest detects it.
    let record = test_data::record(&mut rng, Key::Number(2), DIMS);
    let altered = record.clone().field("free", "altered");
    apply(first.store(), 7, &Command::Upsert(vec![record.clone()]));
    apply(second.store(), 7, &Command::Upsert(vec![altered]));
    assert!(is_equal(digests(View::digest)) && !is_equal(digests(|view| deep(view, 500))));

    // The same record is written to both again.
    for replica in [&first, &second] {
        apply(replica.store(), 8, &Command::Upsert(vec![record.clone()]));
    }
    assert!(is_equal(digests(View::digest)) && is_equal(digests(|view| deep(view, 500))));

    // One replica skips a delete: both digests detect it.
    second.store().skips_delete.store(true, std::sync::atomic::Ordering::SeqCst);
    let delete_command = Command::Delete(vec![Key::Number(2)]);
    assert_eq!(
        apply(first.store(), 9, &delete_command),
        apply(second.store(), 9, &delete_command),
        "it reports success"
    );
    assert!(!is_equal(digests(View::digest)) && !is_equal(digests(|view| deep(view, 500))));
}

#[test]
fn digest_scan_charges_its_rows() {
    let replica = Replica::new();
    let mut rng = TestRandom::new(6);
    apply(replica.store(), 1, &upsert(&mut rng, 30));
    let mut scan = DeepDigestScan::new(replica.store().view());
    assert!(scan.step(10).unwrap().is_none());
    let before = meter::usage().work;
    assert!(scan.step(10).unwrap().is_none());
    assert!(meter::usage().work > before);
    assert_eq!(deep(&open(tempfile::tempdir().unwrap().path()).0.view(), 1), Digest::default());
}
