use std::sync::Arc;
use std::sync::atomic::Ordering;

use flotilla_index::any_index::IndexBuildParams;
use flotilla_index::clusters::BaseIndex;
use flotilla_index::{
    BuildDispatcher as _, BuildInput, BuildJob, BuildMethod, Clusters, Distance, Processor, Progress, Rows,
    VectorIndex as _,
};
use flotilla_port::{PortKind, PortLimits, Ports};
use flotilla_tests::seed::unit_vector;
use tokio::net::TcpListener;

use super::*;

const DIMS: usize = 128;
/// More than one piece.
const ROWS: usize = 2_500;

async fn start_builder(memory_bytes: u64) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let routes = BuilderService::new(1, memory_bytes, Arc::new(Processor)).into_routes().into_axum_router();
    let port = Ports::new(PortLimits::default()).unwrap().port(PortKind::PEERS);
    tokio::spawn(async move { port.listen(listener, routes, std::future::pending()).await });
    address
}

/// Checks that the pool returns the index of a local build with each method. Returns the microseconds of the
/// builds on builders, and on the node.
async fn check_all_methods(addresses: &[String]) -> [u64; 2] {
    let pool = BuilderPool::new(addresses, Default::default());
    let check = move || {
        let values: Vec<f32> = (0..ROWS as u64).flat_map(|row| unit_vector(row, DIMS)).collect();
        let progress = Progress::new();
        let input_of = |rows: usize| {
            BuildInput::new(Rows::new(&values[..rows * DIMS], DIMS).unwrap(), Distance::Cosine, &progress)
        };
        let base = Clusters::build(input_of(ROWS - 50), &()).unwrap();
        let new_rows: Vec<u32> = (0..base.len() as u32).collect();
        for method in [
            BuildMethod::New(IndexBuildParams::default()),
            BuildMethod::Coarse,
            BuildMethod::Update(BaseIndex { index: &base, new_rows: &new_rows }),
        ] {
            let job = BuildJob { input: input_of(ROWS), method, memory_bytes: 1 << 20 };
            assert!(pool.dispatch(job).unwrap().sections().concat() == job.run().unwrap().to_bytes());
        }
        [&pool.counters.builder_micros, &pool.counters.node_micros]
            .map(|micros| micros.load(Ordering::Relaxed))
    };
    tokio::task::spawn_blocking(check).await.unwrap()
}

#[tokio::test]
async fn builds_skip_builders_that_are_down_or_too_small() {
    let mut addresses = vec!["127.0.0.1:1".to_owned(), start_builder(2 << 20).await];
    assert!(matches!(check_all_methods(&addresses).await, [0, (1..)]));
    addresses.push(start_builder(1 << 30).await);
    assert!(matches!(check_all_methods(&addresses).await, [(1..), 0]));
}
