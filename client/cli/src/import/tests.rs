//! End-to-end tests of `flotilla import` with an embedded database.

use clap::Parser;
use flotilla_client::{Get, RecordParts};
use flotilla_model::record::{Key, Record};
use flotilla_model::schema::{FieldType, IndexKind, Lsh, PRESETS, Quantization};

use super::*;

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    args: ImportArgs,
}

/// Parses the arguments and runs the import with `client`.
pub(crate) async fn import(client: &Client, args: &[&str]) -> anyhow::Result<()> {
    let args = Line::try_parse_from(["import"].iter().chain(args))?.args;
    let source = args.source(None)?;
    args.import_with(client.clone(), source).await
}

async fn count(client: &Client, collection: &str) -> u64 {
    client.count(collection, None).await.unwrap().count
}

async fn record(client: &Client, key: impl Into<Key>) -> Record {
    let got = client.get("c", Get::new([key]).with(RecordParts::ALL)).await.unwrap();
    got.records.into_iter().next().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn csv_import_infers_types() {
    let dir = tempfile::tempdir().unwrap();
    let client = flotilla::open(dir.path().join("data")).await.unwrap();
    let path = dir.path().join("vms.csv");
    let row = |i: u32| format!("vm-{i},{},{}.5,true,team {i},2026-01-02T03:04:05Z\n", i % 9, i);
    let rows: String = (0..2_500).map(row).collect();
    std::fs::write(&path, format!("id,cpu,load,on,owner.team,at\n{rows}")).unwrap();
    let file = path.to_str().unwrap();
    let args = ["--collection", "c", "--records", file, "--key", "id", "--create", "--partitions", "2"];
    import(&client, &args).await.unwrap();
    assert_eq!(count(&client, "c").await, 2_500);
    let spec = client.get_collection("c").await.unwrap().0.spec;
    let kinds: Vec<(&str, String)> =
        spec.fields.iter().map(|(path, kind)| (path.as_str(), kind.name())).collect();
    let expected = [
        ("at", "datetime"),
        ("cpu", "integer"),
        ("id", "keyword"),
        ("load", "float"),
        ("on", "bool"),
        ("owner.team", "keyword"),
    ];
    assert_eq!(kinds, expected.map(|(path, name)| (path, name.to_owned())));
    let found = record(&client, "vm-17").await;
    assert_eq!(
        crate::json::payload_to(&found.payload).to_string(),
        r#"{"at":"2026-01-02T03:04:05Z","cpu":8,"id":"vm-17","load":17.5,"on":true,"owner":{"team":"team 17"}}"#
    );
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_rows_are_written_to_file_or_abort() {
    let dir = tempfile::tempdir().unwrap();
    let client = flotilla::open(dir.path().join("data")).await.unwrap();
    let path = dir.path().join("f.jsonl");
    let rejects = dir.path().join("bad.jsonl");
    let fields = [("n".to_owned(), FieldType::Integer)].into();
    let spec = CollectionSpec { name: "c".into(), fields, partitions: 1, ..CollectionSpec::default() };
    client.create_collection(&spec).await.unwrap();
    std::fs::write(&path, "{\"n\":1}\n\n{\"n\":\"x\"}\nnonsense\n{\"n\":4}\n").unwrap();
    let base = ["--collection", "c", "--records", path.to_str().unwrap()];
    let error = format!("{:#}", import(&client, &base).await.unwrap_err());
    assert!(error.contains("f.jsonl: line 3: payload.n: declared as integer"), "{error}");
    let with_rejects = [&base[..], &["--rejects", rejects.to_str().unwrap()]].concat();
    import(&client, &with_rejects).await.unwrap();
    assert_eq!(count(&client, "c").await, 2);
    let rejected = std::fs::read_to_string(&rejects).unwrap();
    let rejected: Vec<&str> = rejected.lines().collect();
    assert_eq!(rejected.len(), 2);
    assert!(
        rejected[0].starts_with(r#"{"line":3,"reason":"payload.n:"#) && rejected[0].contains(r#"{"n":"x"}"#),
        "{rejected:?}"
    );
    assert_eq!(rejected[1], r#"{"line":4,"reason":"column 2: invalid JSON","record":"nonsense","row":2}"#);
    let error =
        format!("{:#}", import(&client, &[&base[..], &["--rejects", base[3]]].concat()).await.unwrap_err());
    assert!(error.contains("--rejects would overwrite the input"), "{error}");
    assert!(std::fs::read_to_string(&path).unwrap().ends_with("{\"n\":4}\n"));
    let limited = [&with_rejects[..], &["--rejects-max", "1"]].concat();
    let error = format!("{:#}", import(&client, &limited).await.unwrap_err());
    assert!(error.contains("more than 1 rows were rejected (--rejects-max); line 4"), "{error}");
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_import_is_resumed() {
    let dir = tempfile::tempdir().unwrap();
    let client = flotilla::open(dir.path().join("data")).await.unwrap();
    let path = dir.path().join("f.jsonl");
    let progress_file = dir.path().join("progress");
    let line = |i: u32| if i == 2_500 { "{\"id\":0.5}\n".to_owned() } else { format!("{{\"id\":{i}}}\n") };
    std::fs::write(&path, (0..4_000).map(line).collect::<String>()).unwrap();
    let base = [
        "--collection",
        "c",
        "--records",
        path.to_str().unwrap(),
        "--key",
        "id",
        "--create",
        "--batch",
        "100",
        "--resume",
        progress_file.to_str().unwrap(),
    ];
    let error = format!("{:#}", import(&client, &base).await.unwrap_err());
    assert!(error.contains("line 2501: field `id` is 0.5"), "{error}");
    let state: serde_json::Value = serde_json::from_slice(&std::fs::read(&progress_file).unwrap()).unwrap();
    let rows = state["rows"].as_u64().unwrap();
    assert!(rows <= 2_500 && rows.is_multiple_of(100), "{state}");
    // Acknowledged rows are not written again: deleted records stay deleted.
    client.delete_filter("c", &flotilla_model::filter::Filter::All(Vec::new())).await.unwrap();
    let rejects = dir.path().join("bad.jsonl");
    let resumed = [&base[..], &["--rejects", rejects.to_str().unwrap()]].concat();
    import(&client, &resumed).await.unwrap();
    assert_eq!(count(&client, "c").await, 4_000 - 1 - rows);
    import(&client, &resumed).await.unwrap();
    assert_eq!(std::fs::read_to_string(&rejects).unwrap().lines().count(), 1);
    client.delete_collection("c").await.unwrap();
    let error = import(&client, &resumed).await.unwrap_err().to_string();
    assert!(error.contains("4000 rows were imported, but collection `c` no longer exists"), "{error}");
    std::fs::write(&path, "{\"id\":1}\n").unwrap();
    let error = import(&client, &resumed).await.unwrap_err().to_string();
    assert!(error.contains("the records file differs"), "{error}");
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dry_run_writes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let client = flotilla::open(dir.path().join("data")).await.unwrap();
    let path = dir.path().join("f.csv");
    std::fs::write(&path, "id,n\n1,2\n").unwrap();
    let args = ["--collection", "c", "--records", path.to_str().unwrap(), "--key", "id", "--dry-run"];
    let error = format!("{:#}", import(&client, &args).await.unwrap_err());
    assert!(error.contains("use --create to create it"), "{error}");
    let created = [&args[..], &["--create"]].concat();
    let args = Line::try_parse_from(["import"].iter().chain(&created)).unwrap().args;
    args.run().await.unwrap();
    assert!(client.list_collections().await.unwrap().is_empty());
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_import_leaves_no_empty_collection() {
    let dir = tempfile::tempdir().unwrap();
    let client = flotilla::open(dir.path().join("data")).await.unwrap();
    let path = dir.path().join("f.jsonl");
    let rejects = dir.path().join("bad.jsonl");
    // The invalid row is in the third batch.
    let line = |i: u32| if i == 2_500 { "{\"id\":0.5}\n".to_owned() } else { format!("{{\"id\":{i}}}\n") };
    std::fs::write(&path, (0..3_000).map(line).collect::<String>()).unwrap();
    let args = ["--collection", "c", "--records", path.to_str().unwrap(), "--create", "--key"];
    let with_rejects = ["nothing", "--rejects", rejects.to_str().unwrap()];
    let missing_folder = dir.path().join("none/bad.jsonl");
    let replace = ["id", "--replace", "id = 1"];
    for (options, expected) in [
        (&["id"][..], "line 2501: field `id` is 0.5"),
        (&["nothing"], "--key: none of 3000 rows has a value in the field `nothing`; the rows have [id]"),
        (&with_rejects, "--key: none of 3000 rows has a value in the field `nothing`"),
        (&["id", "--rejects", missing_folder.to_str().unwrap()], "none/bad.jsonl"),
        (&replace, "line 2501: field `id` is 0.5"),
    ] {
        let error = format!("{:#}", import(&client, &[&args[..], options].concat()).await.unwrap_err());
        assert!(error.contains(expected), "{options:?}: {error}");
        assert!(client.list_collections().await.unwrap().is_empty(), "{options:?}");
    }
    let corrected = [&args[..], &["id", "--rejects", rejects.to_str().unwrap()]].concat();
    import(&client, &corrected).await.unwrap();
    assert_eq!(count(&client, "c").await, 2_999);
    // An existing collection remains unchanged, also if the command is repeated with a progress file.
    let progress_file = dir.path().join("progress");
    let resumed = [&corrected[..], &["--resume", progress_file.to_str().unwrap()]].concat();
    for args in [&corrected, &resumed, &resumed] {
        let error = format!("{:#}", import(&client, args).await.unwrap_err());
        assert!(error.starts_with("collection `c` already exists; import without --create"), "{error}");
    }
    assert_eq!(count(&client, "c").await, 2_999);
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn vectors_of_a_field_are_declared() {
    let dir = tempfile::tempdir().unwrap();
    let client = flotilla::open(dir.path().join("data")).await.unwrap();
    let path = dir.path().join("f.csv");
    std::fs::write(&path, "id;embedding\n1;[0.5,2]\n2;\n3;[1,-1]\n").unwrap();
    let args = ["--collection", "c", "--records", path.to_str().unwrap(), "--key", "id", "--create"];
    let vector = ["--vector-field", "embedding", "--distance", "dot"];
    import(&client, &[&args[..], &vector].concat()).await.unwrap();
    let spec = client.get_collection("c").await.unwrap().0.spec;
    let default = &spec.vectors["default"];
    assert_eq!((default.dims, default.distance), (2, flotilla_client::Distance::Dot));
    assert_eq!(spec.fields, [("id".to_owned(), FieldType::Integer)].into());
    assert_eq!(record(&client, 3).await.vectors["default"], vec![1.0, -1.0].into());
    client.delete_collection("c").await.unwrap();
    std::fs::write(&path, "id;embedding\n1;[0.5,2]\n2;[1]\n").unwrap();
    let error = format!("{:#}", import(&client, &[&args[..], &vector].concat()).await.unwrap_err());
    assert!(error.contains("line 3: vectors[default]: expected 2 dimensions, got 1"), "{error}");
    assert!(client.list_collections().await.unwrap().is_empty());
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn misspelled_fields_are_rejected_before_the_first_write() {
    let dir = tempfile::tempdir().unwrap();
    let client = flotilla::open(dir.path().join("data")).await.unwrap();
    let path = dir.path().join("f.jsonl");
    let row = |n: u64| format!("{{\"id\":{n},\"embedding\":[{n},1]}}\n");
    std::fs::write(&path, (0..1_500).map(row).collect::<String>()).unwrap();
    let base = ["--collection", "c", "--records", path.to_str().unwrap()];
    let run = async |options: &[&str]| import(&client, &[&base[..], options].concat()).await;
    let stream = ["--collection", "c", "--records", "/dev/null", "--format", "jsonl", "--create"];
    let error = import(&client, &stream).await.unwrap_err().to_string();
    assert!(error.starts_with("/dev/null is not a file but a stream"), "{error}");
    let error = format!("{:#}", run(&["--key", "id", "--create", "--distance", "dot"]).await.unwrap_err());
    assert!(error.contains("--distance, --datatype and --index have no effect"), "{error}");
    run(&["--key", "id", "--vector-field", "embedding", "--create", "--distance", "dot"]).await.unwrap();
    assert_eq!(record(&client, 7).await.vectors["default"], vec![7.0, 1.0].into());
    for (options, expected) in [
        (
            ["--key", "id", "--vector-field", "embeding"],
            "--vector-field: none of 1500 rows has a value in the field `embeding`",
        ),
        (["--key", "idd", "--vector-field", "embedding"], "field `idd`; did you mean `id`?"),
    ] {
        let error = format!("{:#}", run(&options).await.unwrap_err());
        assert!(error.contains(expected), "{error}");
    }
    assert_eq!(record(&client, 7).await.vectors["default"], vec![7.0, 1.0].into(), "nothing was overwritten");
    let error = run(&["--key", "id", "--distance", "dot"]).await.unwrap_err().to_string();
    assert!(error.contains("require --create"), "{error}");
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_without_vectors_need_an_option() {
    let dir = tempfile::tempdir().unwrap();
    let client = flotilla::open(dir.path().join("data")).await.unwrap();
    let write = |name: &str, text: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let first = write("first.jsonl", r#"{"key": 1, "payload": {}, "vectors": {"default": [1, 2]}}"#);
    let whole = write("whole.jsonl", r#"{"key": 1, "payload": {"n": 1}}"#);
    let plain = write("plain.csv", "id,n\n1,2\n");
    let first = first.as_str();
    let whole = whole.as_str();
    let plain = plain.as_str();
    let run = async |args: &[&str]| {
        import(&client, &[&["--collection", "c", "--records"][..], args].concat()).await
    };
    run(&[first, "--whole-records", "--create", "--distance", "dot"]).await.unwrap();
    for args in [&[whole, "--whole-records"][..], &[plain, "--key", "id"]] {
        let error = format!("{:#}", run(args).await.unwrap_err());
        assert!(error.contains("the collection has vectors, but the records have none"), "{error}");
        run(&[args, &["--mode", "merge"]].concat()).await.unwrap();
        assert_eq!(record(&client, 1).await.vectors["default"], vec![1.0, 2.0].into());
    }
    run(&[plain, "--key", "id", "--without-vectors"]).await.unwrap();
    assert!(record(&client, 1).await.vectors.is_empty());
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_of_one_vector_keeps_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let client = flotilla::open(dir.path().join("data")).await.unwrap();
    let whole = dir.path().join("whole.jsonl");
    let export = dir.path().join("export.csv");
    std::fs::write(&whole, r#"{"key": 1, "payload": {"n": 1}, "vectors": {"a": [1, 2], "b": [3, 4]}}"#)
        .unwrap();
    std::fs::write(&export, "key,n,vector:a,vector:b\n1,5,\"[5,6]\",\"[7,8]\"\n2,6,\"[1,0]\",\"[0,1]\"\n")
        .unwrap();
    let whole = whole.to_str().unwrap();
    let export = export.to_str().unwrap();
    let run = async |args: &[&str]| {
        import(&client, &[&["--collection", "c", "--records"][..], args].concat()).await
    };
    run(&[whole, "--whole-records", "--create", "--distance", "dot"]).await.unwrap();
    let of = |field, name| [export, "--key", "key", "--vector-field", field, "--vector-name", name];
    let a = of("vector:a", "a");
    let b = of("vector:b", "b");
    let error = format!("{:#}", run(&a).await.unwrap_err());
    assert!(error.contains("would lose their other vectors (`b`)"), "{error}");
    assert_eq!(record(&client, 1).await.vectors["b"], vec![3.0, 4.0].into());
    for args in [&a, &b] {
        run(&[&args[..], &["--mode", "merge"]].concat()).await.unwrap();
    }
    for (key, n, a, b) in [(1_u64, 5_i64, [5.0_f32, 6.0], [7.0_f32, 8.0]), (2, 6, [1.0, 0.0], [0.0, 1.0])] {
        let record = record(&client, key).await;
        assert_eq!(record.payload, [("n".to_owned(), n.into())].into());
        assert_eq!(
            record.vectors,
            [("a".to_owned(), a.to_vec().into()), ("b".to_owned(), b.to_vec().into())].into()
        );
    }
    run(&[&a[..], &["--without-vectors"]].concat()).await.unwrap();
    assert!(!record(&client, 1).await.vectors.contains_key("b"));
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whole_records_can_create_a_collection() {
    let dir = tempfile::tempdir().unwrap();
    let client = flotilla::open(dir.path().join("data")).await.unwrap();
    let path = dir.path().join("f.json");
    let words = r#"{"indices": [40, 7], "values": [1.5, 0.5]}"#;
    std::fs::write(
        &path,
        format!(r#"[{{"key": 1, "payload": {{"n": 1}}, "vectors": {{"words": {words}}}}}]"#),
    )
    .unwrap();
    let args = ["--collection", "c", "--records", path.to_str().unwrap(), "--create", "--whole-records"];
    let error = import(&client, &args[..5]).await.unwrap_err().to_string();
    assert!(error.contains("whole records: set --whole-records, or --key"), "{error}");
    import(&client, &args).await.unwrap();
    let expected = vec![(7, 0.5), (40, 1.5)];
    assert_eq!(record(&client, 1).await.vectors["words"], expected.into());
    client.close().await.unwrap();
}

/// An HDF5 file with three vectors in the dataset `train`, and one in `test`.
const DATASETS: &[u8] = include_bytes!("../../../formats/src/vector_file/tests/ann.hdf5");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn datasets_of_a_file_have_different_keys() {
    let dir = tempfile::tempdir().unwrap();
    let client = flotilla::open(dir.path().join("data")).await.unwrap();
    let path = dir.path().join("a.hdf5");
    let progress_file = dir.path().join("progress");
    std::fs::write(&path, DATASETS).unwrap();
    let file = path.to_str().unwrap();
    let create = ["--collection", "c", "--vectors", file, "--create", "--distance", "euclidean"];
    import(&client, &create).await.unwrap();
    assert_eq!(count(&client, "c").await, 3);
    let train = format!("{file}:train");
    let test = format!("{file}:test");
    import(&client, &["--collection", "c", "--vectors", &train]).await.unwrap();
    assert_eq!(count(&client, "c").await, 3, "`train` is the default");
    let resume = ["--collection", "c", "--resume", progress_file.to_str().unwrap(), "--vectors"];
    import(&client, &[&resume[..], &[test.as_str()]].concat()).await.unwrap();
    assert_eq!(count(&client, "c").await, 4);
    let error = import(&client, &[&resume[..], &[train.as_str()]].concat()).await.unwrap_err().to_string();
    assert!(error.contains("the input format differs"), "{error}");
    client.close().await.unwrap();
}

#[test]
fn index_names_are_parsed() {
    let balanced = PRESETS.iter().find(|(name, _)| *name == "balanced").unwrap().1;
    let quantized = |quantization| IndexKind::Quantized(balanced, quantization);
    assert_eq!(index_kind("balanced").unwrap(), quantized(Quantization::Scalar));
    assert_eq!(index_kind("balanced/scalar").unwrap(), quantized(Quantization::Scalar));
    assert_eq!(index_kind("balanced/binary").unwrap(), quantized(Quantization::Binary));
    assert_eq!(index_kind("balanced/product").unwrap(), quantized(Quantization::Product));
    assert_eq!(index_kind("balanced/none").unwrap(), IndexKind::Hnsw(balanced));
    assert_eq!(index_kind("flat").unwrap(), IndexKind::Flat);
    assert_eq!(index_kind("lsh").unwrap(), IndexKind::Lsh(Lsh::default()));
    for word in ["balanced/pq", "flat/none", "quick", "/none", ""] {
        assert!(index_kind(word).unwrap_err().to_string().contains("unknown index"), "{word}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replacement_counts_rows_with_the_same_key_once() {
    let dir = tempfile::tempdir().unwrap();
    let client = flotilla::open(dir.path().join("data")).await.unwrap();
    let path = dir.path().join("shop.csv");
    let rows: String = (0..100).map(|id| format!("{id},7\n")).collect();
    std::fs::write(&path, format!("id,shop\n{rows}")).unwrap();
    let base = ["--collection", "c", "--records", path.to_str().unwrap(), "--batch", "7"];
    import(&client, &[&base[..], &["--key", "id", "--create"]].concat()).await.unwrap();
    let replace =
        |key| [&base[..], &["--key", key, "--replace", "shop = 7", "--allow-repeated-keys"]].concat();
    let error = format!("{:#}", import(&client, &replace("shop")).await.unwrap_err());
    assert!(error.contains("would delete at least 99 records"), "{error}");
    import(&client, &replace("id")).await.unwrap();
    assert_eq!(count(&client, "c").await, 100);
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn options_override_inferred_types() {
    let dir = tempfile::tempdir().unwrap();
    let client = flotilla::open(dir.path().join("data")).await.unwrap();
    let path = dir.path().join("books.csv");
    std::fs::write(&path, format!("title,titel,body\n1984,Häuser,{}\n", "uploads fail ".repeat(10))).unwrap();
    let base = ["--collection", "c", "--records", path.to_str().unwrap(), "--create", "--language=english"];
    for (option, expected) in
        [("--skip-field=body", "--language has no effect"), ("--field=titel:integer", "titel")]
    {
        let error = import(&client, &[&base[..], &[option]].concat()).await.unwrap_err();
        assert!(format!("{error:#}").contains(expected), "{error:#}");
    }
    import(&client, &[&base[..], &["--field=title:text/code", "--field=titel:text:german"]].concat())
        .await
        .unwrap();
    let spec = client.get_collection("c").await.unwrap().0.spec;
    let fields: Vec<String> = spec.fields.iter().map(|(path, kind)| format!("{path}:{kind}")).collect();
    assert_eq!(fields, ["body:text:english", "titel:text:german", "title:text:english/code"]);
    assert_eq!(count(&client, "c").await, 1);
    client.close().await.unwrap();
}
