//! Changes of the vectors and fields of a collection while nodes fail and records move, and reads that
//! combine all partitions.

use flotilla_client::{
    AliasChange, Client, CollectionChange, CollectionSpec, Count, Distance, FieldType, Get, IndexKind, Key,
    Patch, Query, Record, RecordParts, Scan, Search, Source, Stage, VectorSpec, filter,
};
use flotilla_model::schema::VectorForm;
use flotilla_proto::v1;
use flotilla_proto::v1::plan_request::Goal;
use flotilla_tests::cluster::{Cluster, ClusterOptions};
use flotilla_tests::seed::unit_vector;
use flotilla_tests::server::Server;

const SETTINGS: &str = "storage:\n  seal_rows: 200\n";

fn dense(dims: u32) -> VectorSpec {
    VectorSpec::new(dims, Distance::Cosine, IndexKind::default())
}

async fn count(client: &Client, condition: &str) -> u64 {
    client.count("c", Count::new().filter(&filter::parse(condition).unwrap())).await.unwrap().count
}

async fn keys(client: &Client, search: Search) -> Vec<Key> {
    client.search("c", search).await.unwrap().hits.into_iter().map(|hit| hit.record.key).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn added_and_dropped_vectors_survive_crashes_and_moves() {
    let options = ClusterOptions { settings: SETTINGS, ..ClusterOptions::with_members(3, 0, 1) };
    let mut cluster = Cluster::start(crate::binary(), options).await.unwrap();
    let client = Client::connect(&cluster.urls()[0]).await.unwrap();
    let vectors = [("m".to_owned(), dense(4)), ("z".to_owned(), dense(4))].into();
    client
        .create_collection(&CollectionSpec { name: "c".into(), vectors, partitions: 2, ..Default::default() })
        .await
        .unwrap();
    cluster.wait_for_leaders("c", &[]).await.unwrap();
    let old = |n: u64| Record::new(n).vector("m", unit_vector(n, 4)).vector("z", unit_vector(n, 4));
    client.upsert("c", (0..900).map(old).collect()).await.unwrap();

    // One node misses the change. It reads the change and the writes from the log.
    cluster.kill9(2);
    cluster.wait_for_leaders("c", &[2]).await.unwrap();
    let add_vectors = [("a".to_owned(), dense(8)), ("m".to_owned(), dense(6))].into();
    let change = CollectionChange { add_vectors, drop_vectors: vec!["m".into()], ..Default::default() };
    client.update_collection("c", &change).await.unwrap();
    assert_eq!(count(&client, "has_vector('m')").await, 0, "the new vector has none of the old values");
    client.upsert("c", vec![old(0)]).await.unwrap_err();
    let new = |n: u64| Record::new(n).vector("a", unit_vector(n, 8)).vector("z", unit_vector(n, 4));
    client.upsert("c", (900..1_500).map(new).collect()).await.unwrap();
    let patch = |n: u64| Patch::new(n).vector("m", unit_vector(n, 6)).unset_vector("z");
    client.patch("c", (0..10).map(patch).collect()).await.unwrap();
    cluster.restart(2).await.unwrap();

    let check = async |cluster: &Cluster| {
        cluster.wait_until_caught_up("c").await.unwrap();
        cluster.verify_replicas("c").await.unwrap();
        let client = Client::connect(&cluster.urls()[0]).await.unwrap();
        for (name, records, key, dims) in [("a", 600, 1_000, 8), ("m", 10, 7, 6), ("z", 1_490, 500, 4)] {
            assert_eq!(count(&client, &format!("has_vector('{name}')")).await, records, "{name}");
            let search = Search::new(unit_vector(key, dims)).vector_name(name).limit(1);
            assert_eq!(keys(&client, search).await, [Key::Number(key)], "{name}");
        }
        let records =
            client.get("c", Get::new([7_u64, 500, 1_000]).with(RecordParts::ALL)).await.unwrap().records;
        let names: Vec<Vec<&String>> = records.iter().map(|record| record.vectors.keys().collect()).collect();
        assert_eq!(names, [vec!["m"], vec!["z"], vec!["a", "z"]]);
    };
    check(&cluster).await;
    cluster
        .apply_and_wait(Goal::AddPartitions(v1::AddPartitions { collection: "c".into(), partitions: 3 }))
        .await
        .unwrap();
    check(&cluster).await;
    (0..3).for_each(|node| cluster.kill9(node));
    cluster.restart_all().await.unwrap();
    cluster.wait_for_leaders("c", &[]).await.unwrap();
    check(&cluster).await;
    assert_eq!(cluster.panics(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lenient_fields_and_aliases_survive_a_crash() {
    let dir = crate::folder();
    let start = || {
        Server::start(
            crate::binary(),
            &dir.path().join("data"),
            &["--config", &crate::small_settings(dir.path())],
        )
        .unwrap()
    };
    let server = start();
    let client = Client::connect(&server.url()).await.unwrap();
    for name in ["blue", "green"] {
        client.create_collection(&CollectionSpec { name: name.into(), ..Default::default() }).await.unwrap();
    }
    let alias = |collection: &str| AliasChange::Set { alias: "c".into(), collection: collection.into() };
    client.update_aliases([alias("blue")]).await.unwrap();
    let lenient = |kind| CollectionChange {
        add_fields: [("f".to_owned(), kind)].into(),
        is_lenient: true,
        ..Default::default()
    };
    client.update_collection("c", &lenient(FieldType::Integer)).await.unwrap();
    let record = |n: i64| match n % 3 {
        0 => Record::new(n as u64).field("f", "text"),
        _ => Record::new(n as u64).field("f", n % 3),
    };
    client.upsert("c", (0..900).map(record).collect()).await.unwrap();
    let check = async |client: &Client| {
        for (condition, expected) in
            [("f = 1", 300), ("f = 'text'", 300), ("exists f", 900), ("except(f, (1))", 600), ("f > 0", 600)]
        {
            assert_eq!(count(client, condition).await, expected, "{condition}");
        }
    };
    check(&client).await;
    client
        .update_collection(
            "c",
            &CollectionChange { drop_fields: vec!["f".into()], ..lenient(FieldType::Keyword) },
        )
        .await
        .unwrap();
    check(&client).await;
    client.update_aliases([alias("green"), alias("missing")]).await.unwrap_err();
    server.kill9();

    let server = start();
    let client = Client::connect(&server.url()).await.unwrap();
    check(&client).await;
    client.update_aliases([alias("green")]).await.unwrap();
    assert_eq!(count(&client, "true").await, 0);
    client.delete_collection("green").await.unwrap();
    assert!(client.list_aliases().await.unwrap().is_empty());
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn weights_samples_and_combined_searches_cover_all_partitions() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let client = Client::connect(&server.url()).await.unwrap();
    let sparse =
        VectorSpec { form: VectorForm::Sparse, ..VectorSpec::new(0, Distance::Dot, IndexKind::Flat) };
    let vectors = [("words".to_owned(), sparse)].into();
    let idf_vectors = ["words".to_owned()].into();
    client
        .create_collection(&CollectionSpec {
            name: "c".into(),
            vectors,
            idf_vectors,
            partitions: 4,
            ..Default::default()
        })
        .await
        .unwrap();
    // All records have the index 1000. Each also has its key as an index.
    let record = |n: u32| {
        Record::new(u64::from(n)).vector("words", vec![(n, 1.0), (1_000, 1.0)]).field("n", i64::from(n))
    };
    client.upsert("c", (0..100).map(record).chain([Record::new(100_u64)]).collect()).await.unwrap();
    let search =
        |indices: &[u32]| Search::new(indices.iter().map(|index| (*index, 1.0)).collect::<Vec<(u32, f32)>>());

    let idf = |n: f32| (1.0 + (100.0 - n + 0.5) / (n + 0.5)).ln();
    let hits = client.search("c", search(&[7, 1_000]).limit(2)).await.unwrap().hits;
    for (hit, expected) in hits.iter().zip([idf(1.0) + idf(100.0), idf(100.0)]) {
        assert!((hit.score - expected).abs() < 1e-5, "{} instead of {expected}", hit.score);
    }

    let sample = async |seed| keys(&client, Search::sample(seed).filter(filter::lt("n", 50)).limit(20)).await;
    let first = sample(1).await;
    let other = sample(2).await;
    assert!(first.len() == 20 && first == sample(1).await && first != other, "{first:?}");
    assert!(first.iter().all(|key| *key < Key::Number(50)), "{first:?}");

    let page = client.scan("c", Scan::new().starting_at(98_u64)).await.unwrap();
    assert_eq!(
        page.records.into_iter().map(|record| record.key).collect::<Vec<_>>(),
        [98, 99, 100].map(Key::Number)
    );

    let inputs = [3, 5, 5].map(|index| Stage::new(Source::nearest("", vec![(index, 1.0)])));
    let formula = Stage::formula(inputs.clone(), "10 * $small - n", &[("small", filter::lt("n", 4))], &[]);
    for (stage, key, score) in [(Stage::rank_fusion(inputs, 1, &[]), 5, 1.0), (formula, 3, 7.0)] {
        let hit = client.query("c", Query::new(stage)).await.unwrap().hits.remove(0);
        assert_eq!((hit.record.key, hit.score), (Key::Number(key), score));
    }
    server.terminate().unwrap();
}

/// Vectors of two dimensions in small partitions are scanned, so each search has one right result.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn shares_of_nodes_contain_all_hits_even_if_one_partition_has_them() {
    let mut cluster = Cluster::start(crate::binary(), ClusterOptions::with_members(3, 0, 1)).await.unwrap();
    let client = Client::connect(&cluster.urls()[0]).await.unwrap();
    let vectors = [("default".to_owned(), dense(2))].into();
    let spec = CollectionSpec { name: "c".into(), vectors, partitions: 7, ..Default::default() };
    client.create_collection(&spec).await.unwrap();
    cluster.wait_for_leaders("c", &[]).await.unwrap();
    let record = |n: u64| Record::new(n).vector("default", unit_vector(n % 150, 2));
    let mut partitions = Vec::new();
    for n in 0..300 {
        partitions.push(client.upsert("c", vec![record(n)]).await.unwrap().tokens.iter().next().unwrap().0);
    }
    let records =
        (0..).zip(&partitions).map(|(n, partition)| record(n).field("together", *partition == partitions[0]));
    client.upsert("c", records.collect()).await.unwrap();
    for is_node_lost in [false, true] {
        if is_node_lost {
            cluster.kill9(2);
            cluster.wait_for_leaders("c", &[2]).await.unwrap();
        }
        for condition in ["together = true", "together = false"] {
            for limit in [1, 10, 35, 400] {
                let search = Search::new(unit_vector(limit.into(), 2))
                    .limit(limit)
                    .filter(filter::parse(condition).unwrap());
                assert_eq!(
                    keys(&client, search.clone()).await,
                    keys(&client, search.exact()).await,
                    "{condition}, {limit}"
                );
            }
        }
    }
}
