//! Request ids that clients of the API choose: a retry is applied once, and another write with the same id is
//! rejected.

use flotilla_proto::v1;
use flotilla_tests::api::{self, Api};
use flotilla_tests::server::Server;
use tonic::{Code, Status};

const COLLECTION: &str = "c";

fn upsert(key: &str, n: i64, request: v1::RequestId) -> v1::UpsertRequest {
    let record = api::record(api::key(key), vec![1.0, 2.0], vec![("n", api::int(n))]);
    v1::UpsertRequest {
        collection: COLLECTION.to_owned(),
        records: vec![record],
        request: Some(request),
        ..Default::default()
    }
}

fn delete(key: &str, request: v1::RequestId) -> v1::DeleteRequest {
    let keys = vec![api::key(key)];
    v1::DeleteRequest {
        permanent: false,
        sync_term: 0,
        undo_step: 0,
        collection: COLLECTION.to_owned(),
        target: Some(v1::delete_request::Target::Keys(v1::KeyList { keys })),
        request: Some(request),
    }
}

fn assert_rejected(error: &Status, reason: &str) {
    assert_eq!(error.code(), Code::InvalidArgument, "{error}");
    assert!(error.message().contains("request.serial: ") && error.message().contains(reason), "{error}");
}

async fn count(client: &Api) -> u64 {
    client.count_matching(COLLECTION, None).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_write_with_the_same_id_is_rejected() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let client = server.client().await.unwrap();
    let spec = v1::CollectionSpec { partitions: 1, ..api::collection(COLLECTION, 2, vec![]) };
    client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();

    let id = v1::RequestId { client: 1, serial: 1 };
    for attempt in 1..=2 {
        let response = client.upsert(upsert("a", 1, id)).await.unwrap();
        assert_eq!((response.upserted, response.inserted), (1, 1), "attempt {attempt}");
    }
    for other in [upsert("b", 1, id), upsert("a", 2, id)] {
        assert_rejected(&client.upsert(other).await.unwrap_err(), "another write");
    }
    assert_rejected(&client.delete(delete("a", id)).await.unwrap_err(), "another write");
    assert_eq!(count(&client).await, 1);

    let next = v1::RequestId { serial: 2, ..id };
    assert_eq!(client.upsert(upsert("b", 1, next)).await.unwrap().upserted, 1);
    let without_serial = v1::RequestId { client: 9, serial: 0 };
    assert_rejected(&client.upsert(upsert("d", 1, without_serial)).await.unwrap_err(), "is missing");
    assert_eq!(count(&client).await, 2);
    server.terminate().unwrap();
}
