//! Checks the embedded tier with the cluster checkers: clients share keys, the server is killed repeatedly,
//! and one history covers all restarts.

use std::sync::Arc;

use flotilla_proto::v1;
use flotilla_tests::checker::check;
use flotilla_tests::history::Recorder;
use flotilla_tests::load::{self, Client, Workload, WorkloadOptions};
use flotilla_tests::seed::Seed;
use flotilla_tests::server::Server;

const COLLECTION: &str = "shared";
const GROUPS: &str = "groups";
const KILLS: usize = 5;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn history_is_consistent_across_kills() {
    let seed = Seed::for_test("history::");
    let dir = crate::folder();
    let data = dir.path().join("data");
    let settings = crate::small_settings(dir.path());
    let start = || Server::start(crate::binary(), &data, &["--config", &settings]).unwrap();
    let recorder: Arc<Recorder> = Arc::default();
    let work = WorkloadOptions { groups: Some(GROUPS.into()), ..WorkloadOptions::on_collection(COLLECTION) };
    let mut server = start();
    for spec in [load::collection(COLLECTION, 4), load::group_collection(GROUPS, 3)] {
        let spec = v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false };
        server.client().await.unwrap().create(spec).await.unwrap();
    }
    for _ in 0..KILLS {
        let load = Workload::start(&recorder, &[server.url()], &seed, &work).await.unwrap();
        load.wait_for_calls(300, std::time::Duration::from_secs(30)).await.unwrap();
        server.kill9();
        load.stop().await;
        server = start();
    }
    let mut client = Client::new(&recorder, &[server.url()], &seed, &work).await.unwrap();
    client.get_all().await;
    client.scan().await;
    server.terminate().unwrap();
    match check(&recorder.history()) {
        Ok(summary) => println!("{KILLS} kills: {summary}"),
        Err(error) => panic!("{error}"),
    }
}
