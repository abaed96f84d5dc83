//! Exports an embedded database and imports the files again.

use std::path::Path;

use clap::Parser;
use flotilla_client::{Distance, FieldType, IndexKind, Value, VectorSpec};
use flotilla_model::fulltext::Language;
use flotilla_model::record::{Key, Payload};
use flotilla_model::schema::{Datatype, Hnsw, Lsh, Quantization, Strategy, VectorForm};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::import::tests::import;

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    args: ExportArgs,
}

async fn export(client: &Client, file: &Path, args: &[&str]) -> anyhow::Result<()> {
    let file = ["export", "--file", file.to_str().unwrap()];
    Line::try_parse_from(file.iter().chain(args))?.args.export(client).await
}

/// A collection with a dense and a sparse vector.
fn spec(name: &str) -> CollectionSpec {
    let dense = VectorSpec::new(3, Distance::Euclidean, IndexKind::Flat);
    let sparse =
        VectorSpec { dims: 0, distance: Distance::Dot, index: IndexKind::Flat, form: VectorForm::Sparse };
    CollectionSpec {
        name: name.to_owned(),
        vectors: [("default".to_owned(), dense), ("words".to_owned(), sparse)].into(),
        fields: [("n".to_owned(), FieldType::Integer), ("at".to_owned(), FieldType::Datetime)].into(),
        partitions: 3,
        ..CollectionSpec::default()
    }
}

fn value(rng: &mut StdRng, depth: u32) -> Value {
    match rng.random_range(0..if depth > 0 { 8 } else { 6 }) {
        0 => Value::Null,
        1 => Value::Bool(rng.random()),
        2 => Value::Int(rng.random()),
        3 => Value::Float(f64::from_bits(rng.random())).finite(),
        4 => Value::Int(rng.random_range(-3..3)),
        5 => Value::Text(text(rng)),
        6 => Value::List((0..rng.random_range(0..4)).map(|_| value(rng, depth - 1)).collect()),
        _ => Value::Map(payload(rng, depth - 1)),
    }
}

trait Finite {
    fn finite(self) -> Value;
}

impl Finite for Value {
    fn finite(self) -> Value {
        match self {
            Value::Float(float) if !float.is_finite() => Value::Float(-0.0),
            value => value,
        }
    }
}

fn text(rng: &mut StdRng) -> String {
    let letters = ['a', '"', '\\', '\n', '\u{0}', 'ä', '中', '\u{1f600}', ',', '\u{2028}'];
    (0..rng.random_range(0..6)).map(|_| letters[rng.random_range(0..letters.len())]).collect()
}

fn payload(rng: &mut StdRng, depth: u32) -> Payload {
    let name = |rng: &mut StdRng| ["x", "y", "ä b", "a.b", "\"", "key"][rng.random_range(0..6)].to_owned();
    (0..rng.random_range(0..4)).map(|_| (name(rng), value(rng, depth))).collect()
}

/// Random records with all types of keys, values and vectors.
fn records(seed: u64, count: u64) -> Vec<Record> {
    let mut rng = StdRng::seed_from_u64(seed);
    let record = |n: u64| {
        let mut record = match n % 3 {
            0 => Record::new(n),
            1 => Record::new(u64::MAX - n),
            _ => Record::new(format!("{n}{}", text(&mut rng))),
        };
        record.payload = payload(&mut rng, 3);
        record.payload.insert("n".to_owned(), Value::Int(rng.random()));
        if rng.random_bool(0.7) {
            let vector: Vec<f32> = (0..3).map(|_| rng.random_range(-1e15..1e15)).collect();
            record = record.vector("default", vector);
        }
        if rng.random_bool(0.3) {
            record = record.vector("words", vec![(rng.random_range(0..9), 0.1), (9 + n as u32, 1e-30)]);
        }
        record
    };
    (0..count).map(record).collect()
}

/// Returns all records in key order, without their versions.
async fn all(client: &Client, collection: &str) -> Vec<Record> {
    let stream = client.scan_all(collection, Scan::new().with(RecordParts::ALL)).await.unwrap();
    let mut records: Vec<Record> = stream.try_collect().await.unwrap();
    records.iter_mut().for_each(|record| record.version = 0);
    records
}

/// A collection that differs from the defaults in all settings.
fn unusual_spec() -> CollectionSpec {
    let hnsw = Hnsw { m: 12, ef_construction: 90, ef_search: 70 };
    let vector = |dims, distance, index, form| VectorSpec { dims, distance, index, form };
    let vectors = [
        (
            "default",
            vector(3, Distance::Dot, IndexKind::Quantized(hnsw, Quantization::Binary), VectorForm::default()),
        ),
        ("hash", vector(8, Distance::Hamming, IndexKind::Hnsw(hnsw), VectorForm::Dense(Datatype::Bit))),
        (
            "image",
            vector(3, Distance::Cosine, IndexKind::Lsh(Lsh { coarse: 5, fine: 20 }), VectorForm::default()),
        ),
        ("tokens", vector(2, Distance::Cosine, IndexKind::Flat, VectorForm::Multi(Datatype::F16))),
        ("words", vector(0, Distance::Dot, IndexKind::Flat, VectorForm::Sparse)),
    ];
    let fields = [
        ("n", FieldType::Integer),
        ("at", FieldType::Datetime),
        ("about", FieldType::text(Language::German)),
        ("owner.id", FieldType::Uuid),
        ("place", FieldType::Geo),
        ("key", FieldType::Keyword),
    ];
    CollectionSpec {
        name: "from".to_owned(),
        vectors: vectors.map(|(name, vector)| (name.to_owned(), vector)).into(),
        fields: fields.map(|(path, kind)| (path.to_owned(), kind)).into(),
        partitions: 3,
        strategy: Strategy::ShardKey { delimiter: b'/' },
        target_recalls: [("image".to_owned(), "0.9".parse().unwrap())].into(),
        ..CollectionSpec::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn smaller_pages_return_the_same_records() {
    let dir = tempfile::tempdir().unwrap();
    let client = flotilla::open(dir.path().join("data")).await.unwrap();
    client.create_collection(&spec("c")).await.unwrap();
    for first in (0..2_500_u64).step_by(500) {
        client.upsert("c", (first..first + 500).map(Record::new).collect::<Vec<_>>()).await.unwrap();
    }
    let args = ExportArgs { first_page_records: 1, ..Line::parse_from(["export", "c", "--file", "-"]).args };
    let mut pages = Vec::new();
    let keep = |records| {
        pages.push(records);
        Ok(())
    };
    args.pages(&client, RecordParts::ALL, &mut PrintedNotes::default(), keep).await.unwrap();
    assert_eq!(pages[0].len(), 1);
    assert!(pages.concat().into_iter().map(|record| record.key).eq((0..2_500_u64).map(Key::from)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_restores_an_equal_collection() {
    let dir = tempfile::tempdir().unwrap();
    let client = flotilla::open(dir.path().join("data")).await.unwrap();
    let spec = client.create_collection(&unusual_spec()).await.unwrap().spec;
    let mut written = records(5, 400);
    for (n, record) in written.iter_mut().enumerate() {
        if let Key::Text(text) = &record.key {
            record.key = Key::Text(format!("k/{text}"));
        }
        // Cosine vectors of other lengths are equal only up to rounding.
        record.vectors.insert("image".to_owned(), vec![[0.6, -0.6][n % 2], 0.0, 0.8].into());
        record
            .payload
            .insert("at".to_owned(), ["2026-01-02T03:04:05+01:00", "1999-12-31T00:00:00Z"][n % 2].into());
        record.payload.insert("key".to_owned(), "0042".into());
        record.expires_at_ms = (n % 3 == 0).then_some(4_102_444_800_000 + n as u64);
        record.vectors.insert("hash".to_owned(), vec![1.0, 0.0, 1.0, 1.0, 0.0, 0.0, 0.0, 1.0].into());
        record.vectors.insert("tokens".to_owned(), vec![vec![0.5, 0.25], vec![-1.0, 8.0]].into());
    }
    client.upsert("from", written).await.unwrap();
    let written = all(&client, "from").await;
    assert_eq!(written.len(), 400);
    for name in ["back.jsonl", "back.parquet"] {
        let file = dir.path().join(name);
        export(&client, &file, &["--collection", "from"]).await.unwrap();
        let args = ["--collection", name, "--records", file.to_str().unwrap(), "--create"];
        import(&client, &args).await.unwrap();
        let restored = client.get_collection(name).await.unwrap().0.spec;
        assert_eq!(CollectionSpec { name: "from".to_owned(), ..restored }, spec);
        assert_eq!(all(&client, name).await, written, "{name}");
        for keys in [&["--key", "n"][..], &["--row-numbers"]] {
            let args = [&["--collection", name, "--records", file.to_str().unwrap()], keys].concat();
            let error = format!("{:#}", import(&client, &args).await.unwrap_err());
            assert!(
                error.contains("`flotilla export`") && error.contains("remove --key, --row-n"),
                "{error}"
            );
        }
    }
    let error = export(&client, &dir.path().join("f.csv"), &["--collection", "from"]).await.unwrap_err();
    assert!(error.to_string().starts_with("CSV cannot contain empty maps (`"), "{error}");
    assert!(error.to_string().contains("expiry times (`expires_at_ms` of record `0`)"), "{error}");
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_without_records_restores_the_schema() {
    let dir = tempfile::tempdir().unwrap();
    let client = flotilla::open(dir.path().join("data")).await.unwrap();
    let spec = client.create_collection(&spec("from")).await.unwrap().spec;
    for name in ["back.jsonl", "back.parquet"] {
        let file = dir.path().join(name);
        export(&client, &file, &["--collection", "from"]).await.unwrap();
        let args =
            ["--collection", name, "--records", file.to_str().unwrap(), "--create", "--partitions", "5"];
        import(&client, &args).await.unwrap();
        let restored = client.get_collection(name).await.unwrap().0.spec;
        assert_eq!(restored.partitions, 5);
        assert_eq!(CollectionSpec { name: "from".to_owned(), partitions: spec.partitions, ..restored }, spec);
        assert!(all(&client, name).await.is_empty());
    }
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jsonl_export_round_trips() {
    let dir = tempfile::tempdir().unwrap();
    let client = flotilla::open(dir.path().join("data")).await.unwrap();
    for name in ["from", "back"] {
        client.create_collection(&spec(name)).await.unwrap();
    }
    for batch in records(11, 2_300).chunks(1_000) {
        client.upsert("from", batch.to_vec()).await.unwrap();
    }
    let file = dir.path().join("f.jsonl");
    let second_file = dir.path().join("g.jsonl");
    export(&client, &file, &["--collection", "from", "--with-vectors"]).await.unwrap();
    let args = ["--collection", "back", "--records", file.to_str().unwrap(), "--whole-records"];
    import(&client, &args).await.unwrap();
    let written = all(&client, "from").await;
    assert_eq!(written.len(), 2_300);
    assert_eq!(all(&client, "back").await, written);
    export(&client, &second_file, &["--collection", "back", "--with-vectors"]).await.unwrap();
    // Only the versions and the name in the schema differ.
    let lines = |path: &Path| -> Vec<serde_json::Value> {
        let comparable_record = |line: &str| {
            let mut record: serde_json::Value = serde_json::from_str(line).unwrap();
            let fields = record.as_object_mut().unwrap();
            fields.remove("version");
            fields.remove(COLLECTION);
            record
        };
        std::fs::read_to_string(path).unwrap().lines().map(comparable_record).collect()
    };
    assert_eq!(lines(&second_file), lines(&file));
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn csv_and_parquet_exports_can_be_imported() {
    let dir = tempfile::tempdir().unwrap();
    let client = flotilla::open(dir.path().join("data")).await.unwrap();
    client.create_collection(&spec("c")).await.unwrap();
    let owner = |team: &str| Value::Map([("team".to_owned(), team.into())].into());
    let mut records = Vec::new();
    for n in 0..1_200 {
        let mut record = Record::new(n).field("n", n as i64).field("on", n % 2 == 0);
        record.payload.insert("owner".to_owned(), owner(&format!("team, {}", n % 5)));
        records.push(record.vector("default", vec![n as f32, 0.5, -1.0]));
    }
    for batch in records.chunks(1_000) {
        client.upsert("c", batch.to_vec()).await.unwrap();
    }
    let file = dir.path().join("f.csv");
    export(&client, &file, &["--collection", "c", "--filter", "n >= 3", "--with-vectors"]).await.unwrap();
    let text = std::fs::read_to_string(&file).unwrap();
    assert_eq!(text.lines().count(), 1 + 1_197);
    assert!(text.starts_with("key,at,n,on,owner.team,vector:default,vector:words\n"), "{}", &text[..99]);
    assert!(text.contains("\n3,,3,false,\"team, 3\",\"[3.0,0.5,-1.0]\",\n"), "{}", &text[..400]);

    let tabs = dir.path().join("f.tsv");
    export(&client, &tabs, &["--collection", "c", "--fields", "n,owner.team"]).await.unwrap();
    let tabs = std::fs::read_to_string(tabs).unwrap();
    assert!(tabs.starts_with("key\tn\towner.team\n0\t0\tteam, 0\n"), "{}", &tabs[..99]);

    // Import the file into another collection with the same fields and vectors.
    client.create_collection(&spec("back")).await.unwrap();
    let args = ["--collection", "back", "--records", file.to_str().unwrap(), "--key", "key"];
    import(&client, &[&args[..], &["--vector-field", "vector:default", "--mode", "merge"]].concat())
        .await
        .unwrap();
    let back = all(&client, "back").await;
    assert_eq!(back.len(), 1_197);
    for (mut record, written) in back.into_iter().zip(&records[3..]) {
        record.payload.remove("key");
        assert_eq!(&record, written);
    }

    let file = dir.path().join("f.parquet");
    export(&client, &file, &["--collection", "c", "--with-vectors", "--key-column", "id"]).await.unwrap();
    let args = ["--collection", "back", "--records", file.to_str().unwrap()];
    import(&client, &args).await.unwrap();
    let found = all(&client, "back").await;
    assert_eq!(found.iter().find(|record| record.key == Key::from(1_199)), Some(&records[1_199]));
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_export_leaves_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let client = flotilla::open(dir.path().join("data")).await.unwrap();
    client.create_collection(&spec("c")).await.unwrap();
    client.upsert("c", vec![Record::new(1).field("a.b", 1)]).await.unwrap();
    let file = dir.path().join("f.csv");
    let error = export(&client, &file, &["--collection", "c"]).await.unwrap_err().to_string();
    assert!(error.contains("contain a dot (`a.b` of record `1`)"), "{error}");
    let error = export(&client, &file, &["--collection", "none"]).await.unwrap_err().to_string();
    assert!(error.contains("none"), "{error}");
    let error = export(&client, &file, &["--collection", "c", "--format", "jsonl", "--fields", "a"]).await;
    assert_eq!(error.unwrap_err().to_string(), "--fields requires CSV");
    assert!(!file.exists());
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    client.close().await.unwrap();
}
