//! Replays the fuzz corpora with mutations. An ignored test writes the seed files of all corpora.

use flotilla_tests::replay::{replay, store_input};

use super::*;

#[test]
fn replay_log_record_corpus() {
    replay("log_record", 4_000, log_record);
}

#[test]
fn replay_log_recovery_corpus() {
    replay("log_recovery", 2_000, log_recovery);
}

#[test]
fn replay_log_entry_corpus() {
    replay("log_entry", 4_000, log_entry);
}

#[test]
fn replay_machine_state_corpus() {
    replay("machine_state", 4_000, machine_state);
}

#[test]
fn replay_manifest_corpus() {
    replay("manifest", 2_000, manifest);
}

#[test]
fn replay_segment_corpus() {
    replay("segment", 400, segment);
}

#[test]
fn replay_payload_corpus() {
    replay("payload", 4_000, payload);
}

#[test]
fn replay_graph_corpus() {
    replay("graph", 2_000, graph);
}

#[test]
fn replay_snapshot_corpus() {
    replay("snapshot", 1_000, snapshot);
}

#[test]
#[ignore = "rewrites the seed files of all corpora"]
fn manual_seeds() {
    store_input("log_record", "seed-entry", &flotilla_log::fuzz::record_sample());
    for (n, bytes) in flotilla_log::fuzz::scripts().iter().enumerate() {
        store_input("log_recovery", &format!("seed-{n}"), bytes);
    }
    for (n, bytes) in crate::machine::fuzz::sample_entries().iter().enumerate() {
        store_input("log_entry", &format!("seed-{n}"), bytes);
    }
    store_input("machine_state", "seed-full", &crate::machine::fuzz::sample_state());
    let [file, header] = flotilla_storage::fuzz::samples();
    store_input("manifest", "seed-file", &[&[0], &file[..]].concat());
    store_input("manifest", "seed-body", &[&[1], &file[20..]].concat());
    store_input("segment", "seed-header", &[&[2], &header[..]].concat());
    for variant in 0..2 {
        for file in [0, 3, 6, 9, 12, 15, 18] {
            store_input(
                "segment",
                &format!("seed-{variant}-{file}"),
                &[variant, 0, file, 40, 0, 3, 2, file + 1, 9, 0, 77],
            );
        }
    }
    store_input("segment", "seed-whole", &[0]);
    for (n, bytes) in flotilla_storage::fuzz::payload_samples().iter().enumerate() {
        store_input("payload", &format!("seed-{n}"), bytes);
    }
    store_input("graph", "seed-small", &flotilla_index::fuzz::sample(3));
    store_input("graph", "seed-layers", &flotilla_index::fuzz::sample(40));
    for (n, bytes) in flotilla_raft::fuzz::samples().iter().enumerate() {
        store_input("snapshot", &format!("seed-{n}"), bytes);
    }
}
