//! Tests of earlier states and of branches, in random histories.

use super::random_history::RandomHistory;
use super::*;
use crate::PastState;

fn state(at: LogIndex) -> PastState {
    PastState { at, ..PastState::default() }
}

fn oracle_at(history: &RandomHistory, at: LogIndex) -> Oracle {
    let mut oracle = Oracle::default();
    (1..=at).zip(&history.log).for_each(|(index, command)| _ = oracle.apply(index, command));
    oracle
}

fn compare_branch(store: &Store, at: LogIndex, oracle: &Oracle, rng: &mut TestRandom) {
    let dir = tempfile::tempdir().unwrap();
    let fork = store.fork(&state(at), &spec(), dir.path()).unwrap().unwrap();
    fork.finish(store.view().at + 1, Vec::new()).unwrap();
    let (branch, _) = open(dir.path());
    compare(&branch.view(), oracle, rng);
    branch.verify().unwrap();
    // A fold and a merge in the branch must not return the later values of its parent.
    while branch.fold_patches(std::time::Duration::MAX, &Progress::new()).unwrap() {}
    branch.compact(&Progress::new()).unwrap();
    compare(&branch.view(), oracle, rng);
}

#[test]
fn past_states_differences_and_branches_match_the_map() {
    let mut with_past_segments = 0;
    for seed in 0..4 {
        let mut rng = TestRandom::new(seed);
        let mut history = RandomHistory::with_past(seed);
        for _ in 0..195 {
            history.step();
            let store = history.store();
            if rng.one_in(10) {
                store.pack_history(&Progress::new()).unwrap();
            }
            let start = store.history_start();
            assert!(start <= history.erased, "the history starts at {start} without a reason");
            let [at, base] =
                [(); 2].map(|()| start + rng.below((history.index() - start) as usize + 1) as u64);
            let mut oracle = oracle_at(&history, at);
            compare(&store.past_view(&state(at), &state(0)).unwrap().unwrap(), &oracle, &mut rng);
            if rng.one_in(8) {
                compare_branch(store, at, &oracle, &mut rng);
            }
            let other = oracle_at(&history, base);
            oracle
                .0
                .retain(|key, record| other.0.get(key).is_none_or(|other| other.version != record.version));
            compare(&store.past_view(&state(at), &state(base)).unwrap().unwrap(), &oracle, &mut rng);
            assert!(start < 2 || store.past_view(&state(start - 1), &state(0)).unwrap().is_none());
            with_past_segments += usize::from(store.history_size().disk_bytes > 0);
        }
        history.store().forget(history.index()).unwrap();
        assert_eq!(history.store().history_size().disk_bytes, 0);
        history.check();
    }
    assert!(with_past_segments > 100, "only {with_past_segments} states had past segments");
}
