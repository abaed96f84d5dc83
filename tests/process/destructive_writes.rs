//! A write that destroys data does exactly what was meant, or fails.

use std::time::Duration;

use flotilla_proto::v1;
use flotilla_qdrant::messages as qdrant;
use flotilla_tests::process::{command, run};
use flotilla_tests::server::Server;
use flotilla_tests::{api, rpc};
use prost::Message;
use tonic::Code;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The field number 99 with the value 1.
const UNKNOWN_FIELD: [u8; 3] = [0x98, 0x06, 1];

/// Encodes `content` within fields of these numbers, from the outermost to the innermost.
fn nested(numbers: &[u32], content: &[u8]) -> Vec<u8> {
    numbers.iter().rfold(content.to_vec(), |content, number| {
        let mut message = Vec::new();
        prost::encoding::bytes::encode(*number, &content, &mut message);
        message
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grpc_rejects_writes_with_unknown_fields() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let client = server.client().await.unwrap();
    let spec = Some(api::collection("c", 2, vec![]));
    client.create(v1::CreateCollectionRequest { spec, exist_ok: false }).await.unwrap();
    let record = |key| api::record(api::number_key(key), vec![1.0, 0.0], vec![("n", api::int(1))]);
    client.upsert_records("c", vec![record(1)]).await.unwrap();
    let call = async |method: &str, parts: &[&[u8]]| {
        rpc::call(&client.channel(), method, parts.concat(), TIMEOUT).await
    };

    // All these requests have the name of the collection in their first field.
    let name = nested(&[1], b"c");
    let delete = [name.clone(), nested(&[3], &api::exists("n").encode_to_vec())].concat();
    let all = qdrant::points_selector::PointsSelectorOneOf::Filter(Default::default());
    let points = Some(qdrant::PointsSelector { points_selector_one_of: Some(all) });
    let delete_points =
        qdrant::DeletePoints { collection_name: "c".into(), points, ..Default::default() }.encode_to_vec();
    let in_record =
        |numbers| nested(&[2], &[record(2).encode_to_vec(), nested(numbers, &UNKNOWN_FIELD)].concat());
    for (method, request, addition) in [
        ("flotilla.v1.Records/Delete", &delete, UNKNOWN_FIELD.to_vec()),
        ("flotilla.v1.Records/Delete", &delete, nested(&[3], &UNKNOWN_FIELD)),
        ("flotilla.v1.Records/Upsert", &name, in_record(&[])),
        ("flotilla.v1.Records/UpsertStream", &name, in_record(&[3, 2])),
        ("qdrant.Points/Upsert", &name, vec![8 << 3, 77]),
        ("flotilla.v1.Records/Patch", &name, nested(&[2, 1], &UNKNOWN_FIELD)),
        ("flotilla.v1.Records/Replace", &name, nested(&[2], &UNKNOWN_FIELD)),
        ("flotilla.v1.Collections/Delete", &name, UNKNOWN_FIELD.to_vec()),
        ("qdrant.Points/Delete", &delete_points, nested(&[3, 2], &UNKNOWN_FIELD)),
        ("qdrant.Points/Upsert", &name, nested(&[3], &UNKNOWN_FIELD)),
        ("qdrant.Collections/Delete", &name, UNKNOWN_FIELD.to_vec()),
    ] {
        let error = call(method, &[request, &addition]).await.expect_err(method);
        assert_eq!(error.code(), Code::InvalidArgument, "{method}: {error}");
        assert!(error.message().contains("this server does not know"), "{method}: {error}");
    }
    assert_eq!(client.count_matching("c", None).await.unwrap(), 1);

    call("flotilla.v1.Records/Count", &[&name, &UNKNOWN_FIELD]).await.unwrap();
    let strong_ordering = nested(&[4], &[1 << 3, 2]);
    call("qdrant.Points/Delete", &[&delete_points, &strong_ordering]).await.unwrap();
    assert_eq!(client.count_matching("c", None).await.unwrap(), 0);
}

#[test]
fn undo_takes_back_exactly_an_import() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let exit = |code, line: &str| {
        let mut command = command(crate::binary(), &line.split(' ').collect::<Vec<_>>());
        command.env("FLOTILLA_URL", server.url()).current_dir(dir.path());
        command.stdin(std::fs::File::open(dir.path().join("cut.jsonl")).unwrap());
        let finished = run(command).unwrap();
        assert_eq!(finished.code, Some(code), "{line}: {finished:?}");
        finished
    };
    let ok = |line: &str| exit(0, line).stdout;
    let rows: String = (500..600).map(|n| format!("{{\"id\": {n}}}\n")).collect();
    std::fs::write(dir.path().join("cut.jsonl"), rows + "{\"id\": 600, \"n\": \"text\"}\n").unwrap();
    for (file, keys) in [("first", 0..100), ("good", 100..150), ("wrong", 140..440)] {
        let rows: String = keys.map(|n| format!("{n},{n},{file}\n")).collect();
        std::fs::write(dir.path().join(format!("{file}.csv")), format!("id,n,file\n{rows}")).unwrap();
    }
    for partitions in [1, 3] {
        let name = format!("docs{partitions}");
        ok(&format!(
            "import --collection {name} --records first.csv --key id --create --partitions {partitions}"
        ));
        ok(&format!("delete --collection {name} --filter n<20 --yes"));
        ok(&format!("import --collection {name} --records good.csv --key id"));
        let expected = ok(&format!("export --collection {name}"));
        ok(&format!("import --collection {name} --records wrong.csv --key id --batch 20"));
        assert!(ok(&format!("undo {name} --yes")).contains("0 added, 10 changed, 290 removed"));
        let cut = format!("import {name} --key id --batch 10 --workers 1 --records");
        exit(1, &format!("{cut} cut.jsonl"));
        assert_eq!(ok(&format!("export --collection {name}")), expected);
        // Only a stream cannot be checked before its first write.
        let stopped = exit(1, &format!("{cut} - --format jsonl"));
        assert!(stopped.stderr.contains(&format!("`flotilla undo {name}` takes back")), "{stopped:?}");
        ok(&format!("undo {name} --yes"));
        assert_eq!(ok(&format!("export --collection {name}")), expected);
    }
}
