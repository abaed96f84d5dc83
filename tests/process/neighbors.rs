//! The neighbors of all records, compared with a naive computation. The vectors are small integers, so that
//! all scores are exact.

use std::pin::pin;
use std::time::Duration;

use flotilla_client::{
    Client, CollectionSpec, Consistency, Distance, Error, ErrorKind, Filter, IndexKind, Key, Neighbors, Pair,
    ReadOptions, ReadPreference, Record, Value, VectorSpec, filter,
};
use flotilla_tests::cluster::{Cluster, ClusterOptions};
use flotilla_tests::server::Server;
use flotilla_tests::wait::eventually;
use futures::{StreamExt as _, TryStreamExt as _};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::quick_start::{blocks, run_shell_blocks};
use crate::security::{Process, client, create_key, path_str, run_failing, run_ok};

const DIMS: u32 = 8;
/// About a tenth of the pairs reach it, so the searches of most records are repeated.
const THRESHOLD: f32 = 1_500.0;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Every 50th record has no vector.
fn records(seed: u64, keys: impl Iterator<Item = Key>) -> Vec<Record> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let records = keys.zip(0..).map(|(key, n): (_, i64)| {
        let record = Record::new(key).field("third", n % 3).field("secret", n);
        let vector: Vec<f32> = (0..DIMS).map(|_| rng.random_range(-35..=35) as f32).collect();
        if n % 50 == 49 { record } else { record.vector("default", vector) }
    });
    records.collect()
}

fn numbered(seed: u64, count: u64) -> Vec<Record> {
    records(seed, (0..count).map(Key::from))
}

fn in_third(records: &[Record], third: i64) -> Vec<Record> {
    records.iter().filter(|record| record.payload["third"] == Value::from(third)).cloned().collect()
}

fn is_third(third: i64) -> Filter {
    filter::eq("third", third)
}

async fn create(client: &Client, name: &str, partitions: u32, vector: VectorSpec, records: &[Record]) {
    let vectors = [("default".into(), vector)].into();
    let spec = CollectionSpec { name: name.into(), vectors, partitions, ..Default::default() };
    client.create_collection(&spec).await.unwrap();
    for batch in records.chunks(1_000) {
        client.upsert(name, batch.to_vec()).await.unwrap();
    }
}

fn dot(dims: u32) -> VectorSpec {
    VectorSpec::new(dims, Distance::Dot, IndexKind::default())
}

/// Returns the pairs by key, and then best first.
fn naive(records: &[Record], among: &[Record], limit: usize, keeps: impl Fn(&Pair) -> bool) -> Vec<Pair> {
    let vector = |record: &Record| Some(record.vectors.get("default")?.dense()?.to_vec());
    let among: Vec<_> = among.iter().filter_map(|other| Some((&other.key, vector(other)?))).collect();
    let mut all = Vec::new();
    for (key, own) in records.iter().filter_map(|record| Some((&record.key, vector(record)?))) {
        let pairs = among.iter().map(|(neighbor, other)| {
            let score = own.iter().zip(other).map(|(a, b)| a * b).sum::<f32>() + 0.0;
            Pair { key: key.clone(), neighbor: (*neighbor).clone(), score }
        });
        let mut pairs: Vec<_> = pairs.filter(&keeps).collect();
        pairs.sort_by(|a, b| b.score.total_cmp(&a.score).then_with(|| a.neighbor.cmp(&b.neighbor)));
        all.extend(pairs.into_iter().take(limit));
    }
    all.sort_by(|a, b| a.key.cmp(&b.key));
    all
}

fn is_other(pair: &Pair) -> bool {
    pair.key != pair.neighbor
}

fn exact() -> Neighbors {
    Neighbors::default().target_recall(1.0)
}

/// Returns the pairs by key, and checks the progress.
async fn pairs(client: &Client, name: &str, request: Neighbors) -> Result<Vec<Pair>, Error> {
    let pages: Vec<_> = client.neighbors(name, request).await?.try_collect().await?;
    assert!(pages.is_sorted_by_key(|page| page.records_done));
    assert_eq!(pages.last().unwrap().records_done, pages[0].records_total);
    let mut pairs: Vec<_> = pages.into_iter().flat_map(|page| page.pairs).collect();
    pairs.sort_by(|a, b| a.key.cmp(&b.key));
    Ok(pairs)
}

async fn check_against_naive(client: &Client, partitions: u32) {
    let own = numbered(1, 400);
    let others = records(2, (0..150).map(|n| if n < 100 { n.into() } else { format!("t{n}").into() }));
    let [name, other] = ["own", "other"].map(|name| format!("{name}{partitions}"));
    create(client, &name, partitions, dot(DIMS), &own).await;
    create(client, &other, 2, dot(DIMS), &others).await;
    let [first, second] = [1, 2].map(|third| in_third(&own, third));
    let reaches = |pair: &Pair| pair.score >= THRESHOLD;
    let any_leader = ReadOptions::new().consistency(Consistency::Any).preference(ReadPreference::Master);
    let cases = [
        (exact(), naive(&own, &own, 10, is_other)),
        (exact().limit(500).filter(is_third(1)), naive(&first, &first, 500, is_other)),
        (
            exact().score_threshold(THRESHOLD),
            naive(&own, &own, usize::MAX, |pair| reaches(pair) && pair.key < pair.neighbor),
        ),
        (
            exact().score_threshold(THRESHOLD).limit(3),
            naive(&own, &own, 3, |pair| reaches(pair) && is_other(pair)),
        ),
        (
            exact().score_threshold(f32::NEG_INFINITY).filter(is_third(1)).among("", "", None),
            naive(&first, &own, usize::MAX, is_other),
        ),
        (exact().filter(is_third(1)).among("", "", Some(&is_third(2))), naive(&first, &second, 10, is_other)),
        (exact().limit(2).among(&other, "", None), naive(&own, &others, 2, |_| true)),
        (
            exact().score_threshold(THRESHOLD).among(&other, "default", Some(&is_third(0))),
            naive(&own, &in_third(&others, 0), usize::MAX, reaches),
        ),
        (exact().limit(2).read(any_leader).among(&other, "", None), naive(&own, &others, 2, |_| true)),
        (exact().filter(is_third(7)), vec![]),
        (exact().among("", "", Some(&is_third(7))), vec![]),
    ];
    for (request, expected) in cases {
        let found = pairs(client, &name, request.clone()).await.unwrap();
        assert!(found == expected, "{} pairs instead of {} for {request:?}", found.len(), expected.len());
        let pages = client.neighbors(&name, request.as_table()).await.unwrap();
        let pages: Vec<_> = pages.try_collect().await.unwrap();
        assert_eq!(
            pages.iter().flat_map(|page| &page.table).map(|batch| batch.num_rows()).sum::<usize>(),
            found.len()
        );
    }
    let expected = naive(&own, &own, 10, is_other);
    let found = pairs(client, &name, Neighbors::default()).await.unwrap();
    assert!(found.iter().filter(|pair| expected.contains(pair)).count() * 100 >= expected.len() * 98);
    let pages: Vec<_> = client.neighbors(&name, exact()).await.unwrap().try_collect().await.unwrap();
    assert!(pages.last().unwrap().warnings[0].contains("missing or zero in 8 of the records"));
}

async fn start(dir: &tempfile::TempDir) -> (Server, Client) {
    let settings = crate::small_settings(dir.path());
    let server = Server::start(crate::binary(), &dir.path().join("data"), &["--config", &settings]).unwrap();
    let client = Client::connect(&server.url()).await.unwrap();
    (server, client)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pairs_equal_a_naive_computation() {
    let dir = crate::folder();
    let (_server, client) = start(&dir).await;
    for partitions in [1, 5] {
        check_against_naive(&client, partitions).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_returns_the_same_pairs_and_a_moment_survives_a_node() {
    let mut cluster = Cluster::start(crate::binary(), ClusterOptions::with_members(3, 0, 1)).await.unwrap();
    let client = Client::connect(&cluster.router(0).url()).await.unwrap();
    check_against_naive(&client, 4).await;
    client.branch("own4", "own4@before").await.unwrap();
    cluster.wait_until_caught_up("own4").await.unwrap();
    cluster.kill9(0);
    let own = numbered(1, 400);
    let found = eventually("the other nodes answer", TIMEOUT, async || {
        pairs(&client, "own4@before", exact()).await.ok()
    });
    assert!(found.await.unwrap() == naive(&own, &own, 10, is_other));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_shows_the_state_of_its_start_during_writes() {
    let dir = crate::folder();
    let (_server, client) = start(&dir).await;
    // The pairs exceed the buffers of the connection, so the server computes most of them after the writes.
    let own = numbered(1, 700);
    create(&client, "c", 3, dot(DIMS), &own).await;
    client.branch("c", "c@before").await.unwrap();
    client.branch("c", "copy").await.unwrap();
    let mut pages = pin!(client.neighbors("c", exact().limit(700).among("", "", None)).await.unwrap());
    let mut found = Vec::new();
    for round in 0.. {
        client.upsert("c", numbered(round + 2, 20)).await.unwrap();
        client.delete_keys("c", [699 - round]).await.unwrap();
        let Some(page) = pages.try_next().await.unwrap() else { break };
        found.extend(page.pairs);
    }
    assert!(found == naive(&own, &own, 700, is_other));
    assert!(pairs(&client, "c@before", exact()).await.unwrap() == naive(&own, &own, 10, is_other));
    let of_branch = pairs(&client, "copy", exact().among("c@before", "", None)).await.unwrap();
    assert!(of_branch == naive(&own, &own, 10, |_| true));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_and_boundless_requests_fail_and_long_ones_can_be_cancelled() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), dir.path(), &[]).unwrap();
    let client = Client::connect(&server.url()).await.unwrap();
    create(&client, "c", 2, dot(DIMS), &numbered(1, 5_200)).await;
    create(&client, "short", 1, dot(2), &[]).await;
    create(&client, "cosine", 1, VectorSpec { distance: Distance::Cosine, ..dot(DIMS) }, &[]).await;
    for (request, message) in [
        (exact().among("short", "", None), "has dense vectors with 2 dimensions and the distance dot, but"),
        (exact().among("cosine", "", None), "the distance cosine, but"),
        (exact().among("absent", "", None), "`absent`"),
        (exact().vector_name("v"), "has no vector `v`"),
        (exact().among("", "v", None), "has no vector `v`"),
        (exact().limit(0), "limit"),
        (exact().limit(5_001), "limit"),
        (exact().score_threshold(f32::NAN), "is NaN"),
        (exact().target_recall(1.5), "target_recall"),
        (exact().score_threshold(-1e9), "more than 5000 neighbors that reach the score threshold"),
    ] {
        let error = pairs(&client, "c", request).await.unwrap_err();
        assert!(error.to_string().contains(message), "{error}");
    }
    assert_eq!(pairs(&client, "short", exact()).await.unwrap(), []);

    let running = async || {
        let requests = client.list_requests().await.unwrap().requests;
        requests.into_iter().find(|request| request.operation == "neighbors")
    };
    let has_ended = async || running().await.is_none().then_some(());
    eventually("the failed calls end", TIMEOUT, has_ended).await.unwrap();
    let pages = client.neighbors("c", exact().limit(5_000)).await.unwrap();
    assert!(client.cancel_request(&running().await.unwrap().id).await.unwrap());
    assert!(pages.try_for_each(async |_| Ok(())).await.unwrap_err().is_cancelled());
    let mut pages = client.neighbors("c", exact().limit(5_000)).await.unwrap().boxed();
    pages.try_next().await.unwrap();
    drop(pages);
    eventually("the abandoned call ends", TIMEOUT, has_ended).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_sides_respect_the_key() {
    let dir = crate::folder();
    let file = dir.path().join("keys.json");
    let key = |name, grant, tenant, options: &[&str]| {
        create_key(&file, name, &[grant], &[&["--tenant", tenant], options].concat())
    };
    let keys = [
        key("owner", "admin", "a", &[]),
        key("stranger", "admin", "b", &[]),
        key("reader", "read:c", "a", &[]),
        key("restricted", "read", "a", &["--row-filter", "third = 1", "--hidden-field", "secret"]),
    ];
    let settings = format!("security:\n  api_keys_file: {}\nhub:\n  enabled: true\n", path_str(&file));
    let server = Process::up(dir.path(), &settings);
    let url = server.url();
    let clients = futures::future::try_join_all(keys.iter().map(|key| client(&url, Some(key), None)));
    let [owner, stranger, reader, restricted] = &clients.await.unwrap()[..] else { panic!() };
    let [own, others] = [1, 2].map(|seed| numbered(seed, 120));
    create(owner, "c", 2, dot(DIMS), &own).await;
    create(owner, "d", 2, dot(DIMS), &others).await;
    create(stranger, "c", 1, dot(DIMS), &others).await;

    let among_d = || exact().among("d", "", None);
    let [visible, visible_others] = [&own, &others].map(|records| in_third(records, 1));
    assert!(pairs(restricted, "c", exact()).await.unwrap() == naive(&visible, &visible, 10, is_other));
    assert!(
        pairs(restricted, "c", among_d()).await.unwrap() == naive(&visible, &visible_others, 10, |_| true)
    );
    assert!(pairs(stranger, "c", exact()).await.unwrap() == naive(&others, &others, 10, is_other));
    let secret = filter::gt("secret", 5);
    for (client, request) in [
        (reader, among_d()),
        (restricted, exact().filter(secret.clone())),
        (restricted, exact().among("", "", Some(&secret))),
        (restricted, exact().among("c@1m", "", None)),
    ] {
        assert_eq!(pairs(client, "c", request).await.unwrap_err().kind(), &ErrorKind::Denied);
    }
    assert_eq!(pairs(stranger, "c", among_d()).await.unwrap_err().kind(), &ErrorKind::NotFound);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicates_are_the_connected_groups() {
    let dir = crate::folder();
    let (server, client) = start(&dir).await;
    // The keys of a chain do not ascend, so that groups of several records must merge.
    let places = [0.0, 3.0, 100.0, 1.0, 4.0, 2.0, 50.0, 100.0];
    let records: Vec<_> =
        (0..).zip(places).map(|(key, place)| Record::new(key).vector("default", vec![place])).collect();
    create(&client, "c", 3, VectorSpec { distance: Distance::Euclidean, ..dot(1) }, &records).await;
    let url = server.url();
    let groups = run_ok(&["duplicates", "--score-threshold", "-1", "--exact", "--to", &url]);
    assert_eq!(groups, "{\"keys\":[0,1,3,4,5],\"size\":5}\n{\"keys\":[2,7],\"size\":2}\n");
    assert!(run_failing(&["neighbors", "--among", "absent", "--to", &url]).contains("`absent`"));

    let mut command =
        flotilla_tests::process::command(crate::binary(), &["neighbors", "--output", "arrow", "--to", &url]);
    let mut stream = command.stdout(std::process::Stdio::piped()).output().unwrap().stdout.into();
    let mut decoder = flotilla_table::Decoder::default();
    let batches = std::iter::from_fn(|| decoder.next_batch(&mut stream).unwrap());
    assert_eq!(batches.map(|batch| batch.num_rows()).sum::<usize>(), 8 * 7);
    decoder.check_end().unwrap();
}

#[test]
fn documented_commands_print_the_shown_lines() {
    let page = include_str!("../../docs/src/neighbors.md");
    let output = run_shell_blocks(page);
    assert!(output.ends_with(blocks(page, "json")[0]), "{output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn equal_vectors_reach_a_cosine_of_one() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), dir.path(), &[]).unwrap();
    let client = Client::connect(&server.url()).await.unwrap();
    for dims in [3, 1_536] {
        let record = |n: u64| {
            let mut rng = SmallRng::seed_from_u64(n % 100);
            let vector: Vec<f32> = (0..dims).map(|_| rng.random_range(-1.0..1.0)).collect();
            Record::new(n).vector("default", vector)
        };
        let name = format!("c{dims}");
        let cosine = VectorSpec::new(dims, Distance::Cosine, IndexKind::default());
        create(&client, &name, 1, cosine, &Vec::from_iter((0..200).map(record))).await;
        let expected = (0..100_u64).map(|n| Pair { key: n.into(), neighbor: (n + 100).into(), score: 1.0 });
        let found = pairs(&client, &name, exact().score_threshold(1.0)).await.unwrap();
        assert_eq!(found, Vec::from_iter(expected));
    }
    server.terminate().unwrap();
}
