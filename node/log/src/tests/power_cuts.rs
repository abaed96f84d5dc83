//! Power failure after every step: the simulated disk stops after the first, second, third ... change. After
//! the restart the log contains all acknowledged writes and nothing that was never written.

use std::collections::BTreeMap;
use std::path::PathBuf;

use flotilla_test_env::{Disk, PowerCut};

use super::*;
use crate::LogEntry;

/// Acknowledged and possible content of a group.
#[derive(Debug, Default)]
struct AcknowledgedState {
    /// By index: the last acknowledged entry, and later changes without an acknowledgement.
    entries: BTreeMap<u64, (Option<LogEntry>, Vec<Option<LogEntry>>)>,
    possible_votes: Vec<Bytes>,
    first: u64,
}

impl AcknowledgedState {
    /// Whether the log may contain `found` at this index.
    fn allows(&self, index: u64, found: Option<&LogEntry>) -> bool {
        let Some((durable, attempted)) = self.entries.get(&index) else { return found.is_none() };
        durable.as_ref() == found || attempted.iter().any(|entry| entry.as_ref() == found)
    }
}

/// Appends, truncates, purges, votes and compacts until the disk stops.
async fn write_until_disk_stops(lanes: &Lanes, states: &mut BTreeMap<u64, AcknowledgedState>) -> Option<()> {
    let groups: Vec<GroupLog> = (1..=2).map(|id| lanes.group(id).unwrap()).collect();
    for round in 0..14u64 {
        for (id, log) in (1..).zip(&groups) {
            let state: &mut AcknowledgedState = states.entry(id).or_default();
            let next = log.state().ok()?.last_index.map_or(state.first, |last| last + 1);
            let new: Vec<LogEntry> =
                (next..next + 1 + round % 3).map(|index| entry(index, round, 90)).collect();
            for entry in &new {
                state.entries.entry(entry.index).or_default().1.push(Some(entry.clone()));
            }
            let (sender, receiver) = oneshot::channel();
            log.append(new.clone(), move |result| drop(sender.send(result))).await.ok()?;
            receiver.await.ok()?.ok()?;
            for entry in new {
                state.entries.insert(entry.index, (Some(entry), vec![]));
            }
            if round % 5 == 4 {
                let vote = Bytes::from(format!("vote {round}"));
                state.possible_votes.push(vote.clone());
                log.save_vote(vote.clone()).await.ok()?;
                state.possible_votes = vec![vote];
            }
            if round % 4 == 3 {
                let last = log.state().ok()?.last_index? - 1;
                state.entries.range_mut(last + 1..).for_each(|(_, (_, attempted))| attempted.push(None));
                log.truncate_after(Some(last)).await.ok()?;
                drop(state.entries.split_off(&(last + 1)));
            }
            if round % 6 == 5 {
                let upto = log.state().ok()?.last_index? - 2;
                state.entries.range_mut(..=upto).for_each(|(_, (_, attempted))| attempted.push(None));
                state.first = upto + 1;
                log.purge(upto, Bytes::from_static(b"mark")).await.ok()?;
                state.entries = state.entries.split_off(&(upto + 1));
            }
        }
        if round == 8 {
            lanes.compact().await.ok()?;
        }
    }
    Some(())
}

async fn check_power_cut(changes: u64, cut: PowerCut, is_windows: bool) -> bool {
    let disk =
        Disk::mount(PathBuf::from(format!("/simulated/log-{cut:?}")), changes).with_windows_rules(is_windows);
    flotilla_env::fs::prepare_folder(disk.root()).unwrap();
    let changes_max = disk.counts().changes + changes;
    let folder = disk.root().join("log");
    let mut states = BTreeMap::new();
    let mut synced = 0;
    disk.stop_after(changes);
    if let Ok((lanes, _)) = Lanes::open(&folder, small_options()) {
        // The work ends when the disk stops.
        let _ = write_until_disk_stops(&lanes, &mut states).await;
        disk.stop_after(0);
        lanes.close().await;
        synced = lanes.synced_records();
    }
    let is_over = disk.counts().changes < changes_max;
    disk.cut_power(cut);
    let context = format!("{cut:?} after change {changes}");
    let (lanes, recovery) =
        Lanes::open(&folder, small_options()).unwrap_or_else(|error| panic!("{context}: {error}"));
    assert!(recovery.damage.is_empty() && recovery.quarantined.is_empty(), "{context}: {recovery:?}");
    assert!(lanes.synced_records() >= synced, "{context}: the node would take its folder for an old copy");
    // After an interrupted compaction, entries exist twice. The first repetition can copy both into one
    // segment.
    lanes.compact().await.unwrap();
    lanes.compact().await.unwrap();
    for (id, state) in &states {
        let log = lanes.group(*id).unwrap();
        let found: BTreeMap<u64, LogEntry> =
            log.read(0..u64::MAX, u64::MAX).unwrap().into_iter().map(|entry| (entry.index, entry)).collect();
        let end = found.keys().chain(state.entries.keys()).max().map_or(0, |last| last + 1);
        for index in 0..end {
            let actual = found.get(&index);
            assert!(
                state.allows(index, actual),
                "{context}: group {id} has {actual:?}, acknowledged {:?}",
                state.entries.get(&index)
            );
        }
        if let Some(vote) = log.vote().unwrap() {
            assert!(
                state.possible_votes.contains(&vote),
                "{context}: {vote:?} of {:?}",
                state.possible_votes
            );
        } else {
            assert!(
                state.possible_votes.len() < 2 || state.entries.is_empty(),
                "{context}: a vote is missing: {:?}",
                state.possible_votes
            );
        }
        append(
            &log,
            vec![entry(log.state().unwrap().last_index.map_or(state.first, |last| last + 1), 99, 9)],
        )
        .await;
    }
    lanes.close().await;
    disk.remove();
    is_over
}

#[tokio::test]
async fn power_cut_after_any_step_keeps_durable_data() {
    for (cut, is_windows) in [(PowerCut::Clean, false), (PowerCut::Torn, false), (PowerCut::Torn, true)] {
        let mut changes = 1;
        while !check_power_cut(changes, cut, is_windows).await {
            changes += 1;
        }
        assert!(changes > 100, "only {changes} changes: the test did not cover the whole history");
    }
}

#[tokio::test]
async fn copy_of_a_running_log_is_older_than_its_next_write() {
    let (dir, copy) = (memory_dir(), memory_dir());
    let (lanes, _) = open(dir.path(), Options { lanes: 4, sync: true, ..small_options() });
    let groups: Vec<GroupLog> = (0..4).map(|id| lanes.group(id).unwrap()).collect();
    for log in &groups {
        append(log, vec![entry(0, 1, 10)]).await;
    }
    // Each idle lane adds a `Durable` record.
    while lanes.stats().records < 8 {
        tokio::task::yield_now().await;
    }
    copy_folder(dir.path(), copy.path());
    let (copied, _) = open(copy.path(), Options { lanes: 4, ..small_options() });
    assert_eq!(copied.synced_records(), lanes.synced_records());
    append(&groups[0], vec![entry(1, 1, 10)]).await;
    assert!(copied.synced_records() < lanes.synced_records());
    copied.close().await;
    lanes.close().await;
}
