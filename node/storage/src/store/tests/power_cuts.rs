//! Crash tests at every step: the simulated disk stops after the first, second, third … modifying call, loses
//! power, and the store is opened again. After any step of sealing, folding, building graphs and clusters,
//! merging, linking or committing manifests, the folder must contain the complete state of a committed
//! manifest.

use std::path::PathBuf;
use std::sync::Arc;

use flotilla_model::schema::{IndexKind, Quantization};
use flotilla_test_env::{Disk, PowerCut};

use super::*;

const COMMANDS: u64 = 18;
const SEAL_EVERY: u64 = 3;

/// The vector `a` gets graphs at first, and clusters once the collection has grown.
fn spec() -> Arc<CollectionSpec> {
    let mut spec = test_data::spec(DIMS as u32);
    let vector = spec.vectors.get_mut("a").unwrap();
    vector.index = IndexKind::Quantized(*vector.index.hnsw().unwrap(), Quantization::Scalar);
    Arc::new(CollectionSpec { partitions: 1, ..spec })
}

fn options() -> Options {
    Options { graph_vectors_max: 40, ..super::options() }
}

fn states() -> Vec<(Command, Oracle)> {
    let mut rng = TestRandom::new(21);
    let mut oracle = Oracle::default();
    (1..=COMMANDS)
        .map(|index| {
            let command = match index % 4 {
                0 => patch(&mut rng, 20),
                _ if rng.one_in(6) => delete(&mut rng, 4),
                _ => upsert(&mut rng, 12),
            };
            oracle.apply(index, &command);
            (command, oracle.clone())
        })
        .collect()
}

/// Applies the commands until the disk stops. Returns the index of the last successful seal, and of the last
/// one attempted.
fn run_until_disk_stops(dir: &Path, states: &[(Command, Oracle)]) -> (LogIndex, LogIndex) {
    let mut last_sealed = 0;
    let mut last_attempted = 0;
    let Ok((store, _)) = Store::open(dir, spec(), options()) else { return (0, 0) };
    for (index, (command, _)) in (1..).zip(states) {
        apply(&store, index, command);
        if index % SEAL_EVERY != 0 {
            continue;
        }
        assert!(store.freeze(index, index.to_le_bytes().to_vec()));
        last_attempted = index;
        match store.seal() {
            Ok(sealed) => last_sealed = sealed.unwrap(),
            Err(_) => return (last_sealed, last_attempted),
        }
        if index % (2 * SEAL_EVERY) == 0
            && store.fold_patches(std::time::Duration::MAX, &Progress::new()).is_err()
        {
            return (last_sealed, last_attempted);
        }
        loop {
            let progress = &Progress::new();
            match (store.merge_layers(false, progress), store.build_graph(progress), store.compact(progress))
            {
                (Ok(false), Ok(false), Ok(false)) => break,
                (Ok(_), Ok(_), Ok(_)) => {}
                _ => return (last_sealed, last_attempted),
            }
        }
        if index == COMMANDS / 2 && store.link_into(&dir.with_extension("links")).is_err() {
            return (last_sealed, last_attempted);
        }
    }
    (last_sealed, last_attempted)
}

fn crash(name: &str, after: u64, power_cut: PowerCut, states: &[(Command, Oracle)]) -> bool {
    let disk = Disk::mount(PathBuf::from(format!("/simulated/steps-{name}")), after)
        .with_windows_rules(after.is_multiple_of(2));
    flotilla_env::fs::prepare_folder(disk.root()).unwrap();
    let dir = disk.root().join("p");
    let changes_max = disk.counts().changes + after;
    disk.stop_after(after);
    let (last_sealed, last_attempted) = run_until_disk_stops(&dir, states);
    let is_complete = disk.counts().changes < changes_max;
    disk.cut_power(power_cut);
    let context = format!("{power_cut:?} after step {after}");
    let (store, restored) =
        Store::open(&dir, spec(), options()).unwrap_or_else(|fault| panic!("{context}: {fault}"));
    assert!(
        (last_sealed..=last_attempted).contains(&restored.applied),
        "{context}: {} of {last_sealed}..={last_attempted}",
        restored.applied
    );
    let empty = Oracle::default();
    let state = restored.applied.checked_sub(1).map_or(&empty, |index| &states[index as usize].1);
    compare(&store.view(), state, &mut TestRandom::new(after));
    store.verify().unwrap_or_else(|fault| panic!("{context}: {fault}"));
    // Interrupted background steps can be repeated.
    while store.build_graph(&Progress::new()).unwrap() || store.compact(&Progress::new()).unwrap() {}
    compare(&store.view(), state, &mut TestRandom::new(after));
    assert!(!is_complete || store.view().segments().any(|segment| segment.clusters("a").is_some()));
    drop(store);
    disk.remove();
    is_complete
}

#[test]
#[ignore = "slow"]
fn power_cut_at_any_step_is_recovered() {
    let states = Arc::new(states());
    let sweep = |name: &'static str, power_cut: PowerCut, from: u64, step: usize| {
        let states = states.clone();
        move || {
            let last = (from..).step_by(step).find(|after| crash(name, *after, power_cut, &states));
            assert!(last.unwrap() > 500, "only {last:?} steps: the work ended too early");
        }
    };
    // Both numbers are odd, so that the rules of Windows alternate.
    let step = flotilla_tests::size::default_or_long(11, 3);
    std::thread::scope(|scope| {
        scope.spawn(sweep("clean", PowerCut::Clean, 1, step));
        scope.spawn(sweep("torn", PowerCut::Torn, 2, step));
    });
}
