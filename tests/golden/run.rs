//! Runs the same scripts under every storage layout.

use std::path::{Path, PathBuf};

use flotilla_client::{Client, CollectionSpec, Error, ErrorKind, Filter, RecordParts, Scan};
use futures::TryStreamExt as _;

use super::script::{Script, Statement, Verb};
use super::{open, wait_until_sealed};
use crate::analyze::{self, AnalyzeArgs};
use crate::cells::value_at;
use crate::collections::UpdateArgs;
use crate::json;
use crate::tests::parsed;

/// With the value `write`, this environment variable updates the expected results.
const VARIABLE: &str = "FLOTILLA_GOLDEN";
/// A seal limit that no script reaches.
const NEVER: usize = 1 << 20;

/// A storage layout.
#[derive(Clone, Copy, Debug)]
struct Layout {
    partitions: u32,
    is_sealed: bool,
}

fn scripts() -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/scripts");
    let entries = std::fs::read_dir(folder).unwrap();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.retain(|path| path.extension().is_some_and(|end| end == "test"));
    paths.sort();
    paths
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn golden_scripts_match_in_every_layout() {
    let paths = scripts();
    assert!(paths.len() >= 12, "{} scripts", paths.len());
    let mut is_writing = std::env::var(VARIABLE).is_ok_and(|word| word == "write");
    let mut failures = Vec::new();
    for is_sealed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let database = open(dir.path(), if is_sealed { 1 } else { NEVER }).await;
        let client = database.client();
        for partitions in [1, 4] {
            let layout = Layout { partitions, is_sealed };
            for path in &paths {
                let script = Script::read(path);
                let results = run_script(&client, &script, layout).await;
                if is_writing {
                    script.write(&results);
                } else {
                    failures.extend(differences(&script, &results, layout));
                }
            }
            is_writing = false;
        }
        drop(client);
        database.stop().await.unwrap();
    }
    assert!(
        failures.is_empty(),
        "{} results differ ({VARIABLE}=write updates the expected results)\n{}",
        failures.len(),
        failures.join("\n")
    );
}

fn differences(script: &Script, results: &[Vec<String>], layout: Layout) -> Vec<String> {
    let name = script.path.file_name().unwrap().to_string_lossy().into_owned();
    let pairs = script.statements().zip(results).filter(|(statement, actual)| statement.expected != **actual);
    let describe = |(statement, actual): (&Statement, &Vec<String>)| {
        let lines = |lines: &[String]| lines.iter().map(|line| format!("\n    {line}")).collect::<String>();
        let line = statement.line;
        let expected = lines(&statement.expected);
        format!("{name}:{line}: {layout:?}\n  got{}\n  expected{expected}", lines(actual))
    };
    pairs.map(describe).collect()
}

/// Returns the result of each statement as lines.
async fn run_script(client: &Client, script: &Script, layout: Layout) -> Vec<Vec<String>> {
    let name = format!("{}-{}", script.name(), layout.partitions);
    let mut results = Vec::new();
    for statement in script.statements() {
        let result = run_statement(client, &name, &statement.verb, layout).await;
        // Removes the layout from the collection name, so that error messages are equal in all layouts.
        results.push(result.unwrap_or_else(|error| vec![format!("error: {}", error.replace(&name, "c"))]));
    }
    results
}

async fn run_statement(
    client: &Client,
    name: &str,
    verb: &Verb,
    layout: Layout,
) -> Result<Vec<String>, String> {
    let to_text = |error: Error| error.to_string();
    let lines = match verb {
        Verb::Create(spec) => {
            match client.delete_collection(name).await {
                Err(error) if error.kind() != &ErrorKind::NotFound => return Err(to_text(error)),
                _ => {}
            }
            let spec =
                CollectionSpec { name: name.to_owned(), partitions: layout.partitions, ..spec.clone() };
            client.create_collection(&spec).await.map_err(to_text)?;
            Vec::new()
        }
        Verb::Upsert(records) => {
            client.upsert(name, records.clone()).await.map_err(to_text)?;
            if layout.is_sealed {
                wait_until_sealed(client, name).await;
            }
            Vec::new()
        }
        Verb::Delete(filter) => {
            vec![client.delete_filter(name, filter.as_ref()?).await.map_err(to_text)?.deleted.to_string()]
        }
        Verb::Count(filter) => {
            vec![client.count(name, Some(filter.as_ref()?)).await.map_err(to_text)?.count.to_string()]
        }
        Verb::Aggregate(arguments) => {
            let lines =
                crate::aggregate::AggregateArgs::lines(client, &with_collection(name, arguments)).await;
            lines.map_err(|error| error.to_string())?
        }
        Verb::Search(arguments) => {
            let lines = crate::search::SearchArgs::lines(client, &with_collection(name, arguments)).await;
            lines.map_err(|error| error.to_string())?
        }
        Verb::Analyze(arguments) => {
            let args: AnalyzeArgs = parsed(&with_collection(name, arguments)).unwrap();
            let table = analyze::table(&args.analyze(client).await.map_err(to_text)?);
            table.lines().map(|line| line.trim_end().to_owned()).collect()
        }
        Verb::Update(arguments, content) => {
            update(client, &with_collection(name, arguments), content).await?;
            Vec::new()
        }
        Verb::Query(fields, filter) => rows(client, name, fields, filter.as_ref()?).await.map_err(to_text)?,
    };
    Ok(lines)
}

async fn update(client: &Client, arguments: &[String], content: &str) -> Result<(), String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, content).unwrap();
    let path = file.path().to_str().unwrap();
    let arguments: Vec<String> = arguments.iter().map(|word| word.replace("FILE", path)).collect();
    let args: UpdateArgs = parsed(&arguments).unwrap();
    args.apply(client).await.map(drop).map_err(|error| format!("{error:#}").replace(path, "FILE"))
}

/// Adds the collection to the arguments.
fn with_collection(name: &str, arguments: &[String]) -> Vec<String> {
    ["--collection", name].into_iter().map(str::to_owned).chain(arguments.iter().cloned()).collect()
}

async fn rows(client: &Client, name: &str, fields: &[String], filter: &Filter) -> Result<Vec<String>, Error> {
    let scan = Scan::new().filter(filter.clone()).with(RecordParts::PAYLOAD);
    let records: Vec<_> = client.scan_all(name, scan).await?.try_collect().await?;
    let counted = client.count(name, Some(filter)).await?.count;
    assert_eq!(counted, records.len() as u64, "count and scan return different numbers: {name} {filter:?}");
    let cell = |value: Option<flotilla_client::Value>| {
        value.map_or("-".to_owned(), |v| json::value_to(&v).to_string())
    };
    let row = |record: &flotilla_client::Record| {
        let cells = fields.iter().map(|path| cell(value_at(&record.payload, path)));
        let key = [json::key_to(&record.key).to_string()];
        key.into_iter().chain(cells).collect::<Vec<String>>().join(" | ")
    };
    Ok(records.iter().map(row).collect())
}
