//! Atomic replacement on a cluster during a node crash: every read returns exactly one complete generation.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use flotilla_tests::api::Api;
use flotilla_tests::cluster::ClusterOptions;
use tonic::Code;

use super::*;
use crate::replace::{
    COLLECTION as RECORDS, generation_counts_with, id, messages, records_of, replace, spec,
};

/// Maximum number of attempts per replacement, all with the same request id.
const ATTEMPTS_MAX: usize = 30;

fn is_temporary(code: Code) -> bool {
    matches!(
        code,
        Code::Unavailable | Code::DeadlineExceeded | Code::Aborted | Code::Cancelled | Code::Unknown
    )
}

async fn replace_with_retries(api: &Api, generation: i64) {
    let mut last = None;
    for _ in 0..ATTEMPTS_MAX {
        match replace(api, messages(id(generation as u64), &records_of(generation))).await {
            Ok(response) => return assert_eq!(response.written as usize, records_of(generation).len()),
            Err(error) => {
                assert!(is_temporary(error.code()), "{error}");
                last = Some(error);
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
    panic!("generation {generation} was not written in {ATTEMPTS_MAX} attempts: {last:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn replacement_stays_atomic_during_node_crash() {
    // Each partition stages a part of every set on disk.
    let options =
        ClusterOptions { settings: "storage:\n  seal_rows: 16\n", ..ClusterOptions::with_members(3, 0, 2) };
    let mut test = ClusterTest::start("cluster::generations::", options).await;
    test.create(spec()).await;
    let api = test.cluster.client().await.unwrap();
    replace_with_retries(&api, 1).await;
    let is_stopped = Arc::new(AtomicBool::new(false));
    let reads = Arc::new(AtomicU64::new(0));
    let stale_read = v1::ReadOptions {
        preference: v1::ReadPreference::Replica.into(),
        consistency: v1::Consistency::Any.into(),
        ..Default::default()
    };
    let mut readers = Vec::new();
    for url in test.cluster.urls() {
        for read in [None, Some(stale_read.clone())] {
            let api = Api::connect(&url).await.unwrap();
            let is_stopped = is_stopped.clone();
            let reads = reads.clone();
            readers.push(tokio::spawn(async move {
                let mut last = 1;
                while !is_stopped.load(Ordering::SeqCst) {
                    let counts = match generation_counts_with(&api, read.clone()).await {
                        Ok(counts) => counts,
                        Err(error) => {
                            assert!(is_temporary(error.code()), "{error}");
                            continue;
                        }
                    };
                    let [(generation, count)] = counts[..] else { panic!("{counts:?}") };
                    assert_eq!(
                        count as usize,
                        records_of(generation).len(),
                        "size of generation {generation}"
                    );
                    assert!(
                        read.is_some() || generation >= last,
                        "generation {generation} was read after {last}"
                    );
                    last = generation;
                    reads.fetch_add(1, Ordering::SeqCst);
                }
            }));
        }
    }
    let victim = test.cluster.node_with_most_leaders(RECORDS).await.unwrap();
    for generation in 2..=9 {
        if generation == 4 {
            test.cluster.kill9(victim);
        }
        if generation == 7 {
            test.cluster.restart(victim).await.unwrap();
        }
        let before = reads.load(Ordering::SeqCst);
        replace_with_retries(&api, generation).await;
        while reads.load(Ordering::SeqCst) < before + 2 && readers.iter().all(|reader| !reader.is_finished())
        {
            tokio::task::yield_now().await;
        }
    }
    is_stopped.store(true, Ordering::SeqCst);
    for reader in readers {
        reader.await.unwrap();
    }
    assert_eq!(generation_counts_with(&api, None).await.unwrap(), [(9, records_of(9).len() as u64)]);
    test.cluster.wait_until_caught_up(RECORDS).await.unwrap_or_else(|error| panic!("{error:?}"));
    test.cluster.verify_replicas(RECORDS).await.unwrap_or_else(|error| panic!("{error:?}"));
}
