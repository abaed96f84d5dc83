//! Tests of the moments and the events of one partition.

use super::*;

const HOUR_MS: u64 = 3_600_000;
const START_MS: u64 = 1_000 * HOUR_MS;

fn stamp(time_ms: u64, kind: EventKind, call: u64) -> Stamp {
    Stamp {
        time_ms,
        epoch: Epoch(1),
        keep_ms: HOUR_MS,
        caller: "ada".to_owned(),
        kind: Some(kind),
        call,
        is_only_partition: true,
        schema_hash: 1,
        schema: Bytes::from_static(b"schema"),
    }
}

fn index_at(timeline: &Timeline, time_ms: u64) -> LogIndex {
    let (moment, _) = timeline.readable_moments(&[0]).rfind(|(moment, _)| moment.time_ms <= time_ms).unwrap();
    moment.states[0].0
}

#[test]
fn time_rounds_down_by_at_most_four_seconds_with_many_destructive_calls() {
    let mut timeline = Timeline::default();
    // One write every 100 ms for 90 minutes; each fifth one is destructive.
    let writes = 54_000;
    for index in 1..=writes {
        let kind = if index % 5 == 0 { EventKind::DeleteMatching } else { EventKind::Upsert };
        timeline.record(index + 1, &stamp(START_MS + index * 100, kind, index), 1);
    }
    assert!(timeline.moments.len() <= ENTRIES_MAX && timeline.events.len() <= ENTRIES_MAX);
    for index in (writes - 36_000..=writes).step_by(7) {
        let found = index_at(&timeline, START_MS + index * 100) - 1;
        assert!((index - 40..=index).contains(&found), "{found} for {index}");
        assert!(timeline.start_at(START_MS + index * 100) <= found + 1);
    }
}

#[test]
fn moment_before_a_destructive_call_has_all_earlier_writes_also_within_one_millisecond() {
    let mut timeline = Timeline::default();
    timeline.record(5, &stamp(START_MS, EventKind::Upsert, 1), 10);
    timeline.record(6, &stamp(START_MS, EventKind::PatchMatching, 2), 4);
    timeline.record(7, &stamp(START_MS, EventKind::PatchMatching, 2), 3);
    timeline.record(8, &stamp(START_MS - 50, EventKind::DeleteMatching, 3), 2);
    assert_eq!(index_at(&timeline, timeline.moment_before(2).unwrap()), 5);
    assert_eq!(index_at(&timeline, timeline.moment_before(3).unwrap()), 7);
    assert_eq!(timeline.events.iter().map(|event| event.records).collect::<Vec<_>>(), [10, 7, 2]);
}

#[test]
fn selected_moment_does_not_change_with_later_writes() {
    let mut timeline = Timeline::default();
    timeline.record(5, &stamp(START_MS, EventKind::Upsert, 1), 1);
    assert!(timeline.is_open(START_MS, START_MS));
    let time_ms =
        timeline.add_moment(START_MS, vec![(5, KeySet::Empty)], &stamp(START_MS, EventKind::Upsert, 2));
    timeline.record(7, &stamp(START_MS, EventKind::Upsert, 3), 1);
    assert_eq!(index_at(&timeline, time_ms), 5);
}

#[test]
fn cuts_are_ordered_by_their_states_and_not_by_their_arrival() {
    let mut timeline = Timeline::default();
    let mut add = |time_ms, indexes: [LogIndex; 2]| {
        timeline.add_moment(
            time_ms,
            indexes.map(|index| (index, KeySet::Empty)).into(),
            &stamp(0, EventKind::Upsert, 0),
        )
    };
    assert_eq!(
        [add(100, [3, 3]), add(300, [9, 5]), add(200, [4, 5]), add(250, [4, 5])],
        [100, 300, 200, 200]
    );
    assert_eq!(index_at(&timeline, 299), 4);
    assert_eq!(timeline.readable_moments(&[0, 4]).next().unwrap().0.time_ms, 200);
}

#[test]
fn moment_before_a_destructive_call_is_readable_after_an_erasure() {
    let mut timeline = Timeline::default();
    timeline.record(5, &stamp(START_MS, EventKind::Upsert, 1), 10);
    timeline.record(9, &stamp(START_MS + 10, EventKind::DeleteMatching, 2), 4);
    assert_eq!(Some(timeline.readable_moments(&[7]).next().unwrap().0.time_ms), timeline.moment_before(2));
}

#[test]
fn late_write_keeps_the_newer_schema() {
    let mut timeline = Timeline::default();
    let newer = Stamp { epoch: Epoch(2), schema_hash: 2, ..stamp(START_MS, EventKind::UpdateSchema, 1) };
    timeline.record(5, &newer, 0);
    timeline.record(6, &stamp(START_MS, EventKind::Upsert, 2), 1);
    assert_eq!(timeline.moments.back().unwrap().schema_hash, 2);
}
