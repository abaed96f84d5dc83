//! Tests with random histories of commands and background steps.

use std::time::Duration;

use super::*;

/// A store, the log of its commands, and its expected content.
pub(super) struct RandomHistory {
    pub dir: tempfile::TempDir,
    store: Option<Store>,
    pub log: Vec<Command>,
    oracle: Oracle,
    /// Old views with their expected content, which must not change.
    old_views: Vec<(View, Oracle)>,
    rng: TestRandom,
    reopened: usize,
    merged: usize,
    indexed: usize,
    folded: usize,
    layer_merges: usize,
    keeps_past: bool,
    /// Whether the segments collect many layers before a merge.
    prefers_patches: bool,
    /// The log index of the last erasure.
    pub erased: LogIndex,
}

impl RandomHistory {
    pub fn new(seed: u64) -> RandomHistory {
        let dir = tempfile::tempdir().unwrap();
        let store = Some(open(dir.path()).0);
        let log = Vec::new();
        let oracle = Oracle::default();
        let old_views = Vec::new();
        let rng = TestRandom::new(seed);
        RandomHistory {
            dir,
            store,
            log,
            oracle,
            old_views,
            rng,
            reopened: 0,
            merged: 0,
            indexed: 0,
            folded: 0,
            layer_merges: 0,
            keeps_past: false,
            prefers_patches: seed % 3 == 1,
            erased: 0,
        }
    }

    pub fn with_past(seed: u64) -> RandomHistory {
        let history = RandomHistory { keeps_past: true, ..RandomHistory::new(seed) };
        history.store().allow_history();
        history
    }

    pub fn store(&self) -> &Store {
        self.store.as_ref().unwrap()
    }

    pub fn index(&self) -> LogIndex {
        self.log.len() as LogIndex
    }

    pub fn command(&mut self, command: Command) {
        self.log.push(command);
        let index = self.index();
        let command = &self.log[self.log.len() - 1];
        let result = apply(self.store.as_ref().unwrap(), index, command);
        assert_eq!(result, self.oracle.apply(index, command), "the reply to {command:?}");
    }

    /// Closes the store, opens it again, and replays the log from its durable index.
    pub fn reopen(&mut self) {
        let durable = self.store().durable_index();
        self.old_views.clear();
        self.store = None;
        let (store, restored) = open(self.dir.path());
        assert_eq!(restored.applied, durable);
        if self.keeps_past {
            store.allow_history();
        }
        assert_eq!(restored.machine, machine(durable));
        assert_eq!(store.view().at, durable);
        let mut oracle = Oracle::default();
        for (index, command) in (1..).zip(&self.log) {
            let expected = oracle.apply(index, command);
            if index == durable {
                compare(&store.view(), &oracle, &mut self.rng);
            } else if index > durable {
                assert_eq!(apply(&store, index, command), expected, "replay of {index}");
            }
        }
        self.store = Some(store);
        self.reopened += 1;
    }

    pub fn step(&mut self) {
        let progress = Progress::new();
        if self.prefers_patches && self.index() > 12 && self.rng.one_in(3) {
            let command = patch(&mut self.rng, 30);
            self.command(command);
            self.store().freeze(self.index(), machine(self.index()));
            while self.store().seal().unwrap().is_some() {}
            while self.store().fold_patches(Duration::MAX, &progress).unwrap() {
                self.folded += 1;
            }
            self.layer_merges += usize::from(self.store().merge_layers(false, &progress).unwrap());
            return;
        }
        match self.rng.below(26) {
            0..=6 => {
                let rows = 1 + self.rng.below(12);
                let command = upsert(&mut self.rng, rows);
                self.command(command);
            }
            7..=9 => {
                let keys = 1 + self.rng.below(6);
                let command = delete(&mut self.rng, keys);
                self.command(command);
            }
            10..=12 => {
                let index = self.index();
                let is_closing = self.rng.one_in(3);
                self.store().replace_conditions(WorkConditions { is_closing, ..Default::default() });
                self.store().freeze(index, machine(index));
            }
            13..=14 => {
                self.store().seal().unwrap();
            }
            15 => {
                self.indexed += usize::from(self.store().build_graph(&progress).unwrap());
                self.layer_merges += usize::from(self.store().merge_layers(false, &progress).unwrap());
            }
            16 if self.rng.one_in(2) => {
                if self.keeps_past {
                    self.erased = self.index();
                    self.store().erase_history(self.erased).unwrap();
                }
                self.store().reclaim(ReclaimGoal::Erase(self.index()), &progress).unwrap();
            }
            16..=17 => self.merged += usize::from(self.store().compact(&progress).unwrap()),
            18 => self.old_views.push((self.store().view(), self.oracle.clone())),
            19 => self.reopen(),
            20..=23 => {
                let rows = 1 + self.rng.below(20);
                let command = patch(&mut self.rng, rows);
                self.command(command);
            }
            _ => self.folded += usize::from(self.store().fold_patches(Duration::MAX, &progress).unwrap()),
        }
    }

    /// Compares the present view and the old ones with their expected content.
    pub fn check(&mut self) {
        compare(&self.store().view(), &self.oracle, &mut self.rng);
        let due = self.oracle.0.values().filter(|record| record.expires_at_ms.is_some_and(|time| time <= 5));
        let due: Vec<Vec<u8>> = due.map(|record| record.key.to_bytes()).collect();
        assert_eq!(self.store().expired_keys(5, usize::MAX, usize::MAX).unwrap(), due);
        assert_eq!(self.store().next_expiry().is_some_and(|time| time <= 5), !due.is_empty());
        if self.old_views.len() > 4 {
            self.old_views.remove(0);
        }
        for (view, oracle) in &self.old_views {
            compare(view, oracle, &mut self.rng);
        }
    }
}

/// Returns the state machine's state at an index.
pub(super) fn machine(index: LogIndex) -> Vec<u8> {
    if index == 0 { Vec::new() } else { index.to_le_bytes().to_vec() }
}

#[test]
#[ignore = "slow"]
fn random_histories_match_the_map() {
    let mut reopened = 0;
    let mut merged = 0;
    let mut indexed = 0;
    let mut folded = 0;
    let mut layer_merges = 0;
    let mut has_enough_steps = false;
    for seed in 0..12 {
        let mut history = RandomHistory::new(seed);
        for _ in 0..195 {
            history.step();
            history.check();
        }
        let status = history.store().status();
        assert_eq!(status.records, history.oracle.0.len() as u64);
        history.store().verify().unwrap();
        reopened += history.reopened;
        merged += history.merged;
        indexed += history.indexed;
        folded += history.folded;
        layer_merges += history.layer_merges;
        has_enough_steps = folded > 30 && layer_merges > 10 && reopened > 20 && merged > 20 && indexed > 2;
        if has_enough_steps && !flotilla_tests::size::is_long() {
            break;
        }
    }
    assert!(has_enough_steps, "too few steps: {folded} {layer_merges} {reopened} {merged} {indexed}");
}

/// Writes continue while the background works on other threads.
#[test]
fn concurrent_background_work_loses_no_writes() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    let mut rng = TestRandom::new(77);
    let mut oracle = Oracle::default();
    let done = std::sync::atomic::AtomicBool::new(false);
    let is_done = || done.load(std::sync::atomic::Ordering::Relaxed);
    std::thread::scope(|threads| {
        threads.spawn(|| {
            while !is_done() {
                store.seal().unwrap();
                std::thread::yield_now();
            }
        });
        threads.spawn(|| {
            while !is_done() {
                store.compact(&Progress::new()).unwrap();
                store.build_graph(&Progress::new()).unwrap();
                store.merge_layers(false, &Progress::new()).unwrap();
                std::thread::yield_now();
            }
        });
        threads.spawn(|| {
            while !is_done() {
                store.fold_patches(Duration::MAX, &Progress::new()).unwrap();
                std::thread::yield_now();
            }
        });
        for index in 1..=600 {
            let command = [delete, patch, patch, upsert, upsert][rng.below(5)](&mut rng, 8);
            assert_eq!(apply(&store, index, &command), oracle.apply(index, &command));
            store.freeze(index, Vec::new());
            if index % 20 == 0 {
                assert_eq!(crate::digest::recount(&store.view()).unwrap(), store.digest());
                compare(&store.view(), &oracle, &mut rng);
            }
        }
        done.store(true, std::sync::atomic::Ordering::Relaxed);
    });
    while store.seal().unwrap().is_some() {}
    if store.freeze(600, Vec::new()) {
        store.seal().unwrap();
    }
    while store.compact(&Progress::new()).unwrap() {}
    compare(&store.view(), &oracle, &mut rng);
    drop(store);
    let (store, restored) = open(dir.path());
    compare(&store.view(), &oracle, &mut rng);
    assert_eq!(restored.applied, 600);
}
