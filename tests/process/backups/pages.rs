//! A backup of more replicas than the server can open at once.

use flotilla_client::AliasChange;
use flotilla_proto::v1;
use flotilla_tests::api::{collection, number_key, record};
use flotilla_tests::http;
use flotilla_tests::server::Server;
use flotilla_tests::wait::eventually;

use super::{TIMEOUT, TestRepository};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_with_several_cuts_contains_all_collections() {
    let dir = tempfile::tempdir().unwrap();
    let settings = dir.path().join("settings.yaml");
    // Allows 682 open replicas, and 85 in one cut.
    std::fs::write(&settings, "memory:\n  max_heap_mb: 256\n  open_replicas: 0\n").unwrap();
    let server =
        Server::start(crate::binary(), &dir.path().join("data"), &["--config", settings.to_str().unwrap()])
            .unwrap();
    let client = server.client().await.unwrap();
    for (name, partitions) in [("a", 1), ("b", 256), ("c", 256), ("d", 256), ("e", 1), ("f", 1)] {
        let spec = v1::CollectionSpec { partitions, ..collection(name, 512, vec![]) };
        client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
        client.upsert_records(name, vec![record(number_key(1), vec![1.0; 512], vec![])]).await.unwrap();
    }
    let whole = v1::backups_client::BackupsClient::new(client.channel()).cut(v1::CutRequest::default()).await;
    assert!(whole.unwrap_err().message().contains("cannot open all 6 collections"));
    let repository = TestRepository::in_folder(dir.path());
    wait_until_closed(&server).await;
    assert_eq!(repository.run(&server.url(), "backup create")["records"], 6);

    // The next backup opens only the changed collection. An opening would start a new term.
    client.upsert_records("e", vec![record(number_key(2), vec![1.0; 512], vec![])]).await.unwrap();
    let alias = AliasChange::Set { alias: "latest".to_owned(), collection: "f".to_owned() };
    let session = flotilla_client::Client::connect(&server.url()).await.unwrap();
    session.update_aliases(vec![alias]).await.unwrap();
    let term = async || {
        wait_until_closed(&server).await;
        let request = v1::PartitionsRequest { collection: "f".to_owned(), ..Default::default() };
        client.partitions(request).await.unwrap().partitions[0].replicas[0].term
    };
    let before = term().await;
    assert_eq!(repository.run(&server.url(), "backup create")["records"], 7);
    assert_eq!(term().await, before);
    for (name, count) in [("e", 2), ("latest", 1)] {
        repository.run(&server.url(), &format!("restore --collection {name} --as {name}-copy"));
        assert_eq!(client.count_matching(&format!("{name}-copy"), None).await.unwrap(), count);
    }
}

async fn wait_until_closed(server: &Server) {
    let is_closed = async || {
        let page = http::get(server.address(), "/metrics").ok()?;
        page.body.contains("flotilla_replicas{state=\"open\"} 0\n").then_some(())
    };
    eventually("all replicas are closed", TIMEOUT, is_closed).await.unwrap();
}
