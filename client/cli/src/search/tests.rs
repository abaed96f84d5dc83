//! Full-text search tests with an embedded database.

use clap::Parser as _;
use flotilla_client::filter::{self, Combine as _};
use flotilla_client::{Collection, Fusion, Highlight, SearchedField, TextQuery};
use flotilla_model::fulltext::Language;
use flotilla_model::limits::TEXT_EXPANSIONS_MAX;
use flotilla_model::record::{Record, Value};
use flotilla_model::schema::{CollectionSpec, Distance, FieldType, IndexKind, VectorSpec};

use super::text_query_args::FusionKind;
use super::*;

const SUBJECTS: [&str; 5] =
    ["Disk full", "Upload failed: disk full", "Diskette found", "Full backup of the host", "Nothing to tell"];

const ABOUTS: [&str; 4] =
    ["Renew the certificates", "They certify hosts", "The certificate of a host", "Certifications"];

fn record(n: u64) -> Record {
    let subject = SUBJECTS[(n % 5) as usize];
    let about = ABOUTS[(n % 4) as usize];
    let subject =
        if n.is_multiple_of(7) { Value::List(vec![subject.into(), "host".into()]) } else { subject.into() };
    let record = Record::new(n).field("subject", subject).field("about", about).field("n", n as i64);
    record.vector("default", vec![n as f32, 1.0])
}

async fn fill(client: &Client, name: &str, partitions: u32) -> anyhow::Result<Collection> {
    let vector = VectorSpec::new(2, Distance::Euclidean, IndexKind::Flat);
    let spec = CollectionSpec {
        name: name.to_owned(),
        vectors: [("default".to_owned(), vector)].into(),
        fields: [
            ("subject".to_owned(), FieldType::TEXT),
            ("about".to_owned(), FieldType::text(Language::English)),
        ]
        .into(),
        partitions,
        ..Default::default()
    };
    let collection = client.create_collection(&spec).await?;
    client.upsert(name, (0..120).map(record).collect()).await?;
    client.delete_keys(name, (0..120_u64).filter(|n| n % 11 == 3)).await?;
    Ok(collection)
}

/// Keys and scores, to the bit.
fn keys_and_scores(found: &SearchResult) -> Vec<(Key, u32)> {
    found.hits.iter().map(|hit| (hit.record.key.clone(), hit.score.to_bits())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn text_search_is_independent_of_partitions() {
    let folder = tempfile::tempdir().unwrap();
    let client = flotilla::open(folder.path()).await.unwrap();
    fill(&client, "single", 1).await.unwrap();
    fill(&client, "partitioned", 4).await.unwrap();
    let text_query = |query: &str| TextQuery::new("subject", query);
    let fields = [SearchedField::new("subject").weight(2.0), SearchedField::new("about").bm25(2.0, 0.3)];
    let searches = [
        Search::text(TextQuery::in_fields(fields.clone(), "full host")).limit(100),
        Search::text(TextQuery::in_fields(fields, "full host").best_field()).limit(100),
        Search::text(TextQuery::in_fields([], "hots -upload about:cert*").syntax().fuzzy_auto()).limit(100),
        Search::text(text_query("disk full host").min_match(0.7)).statistics_filter(filter::lt("n", 30)),
        Search::text(text_query("disk full")).limit(100),
        Search::text(text_query("full host").all()).limit(100),
        Search::text(text_query("disk full").phrase()).limit(100),
        Search::text(text_query("full dis").prefix_last()).limit(100),
        Search::text(text_query("dusk").fuzzy_edits(1)).limit(100),
        Search::text(TextQuery::new("about", "hosts certificat").prefix_last()).limit(100),
        Search::text(TextQuery::new("about", "the certificat").phrase().prefix_last()).limit(100),
        Search::text(TextQuery::new("about", "certificats").fuzzy_edits(1)).limit(100),
        Search::text(text_query("disk"))
            .filter(filter::lt("n", 60).and(filter::phrase("subject", "disk full"))),
        Search::new(vec![50.5, 1.0]).with_text(text_query("upload host"), Fusion::rrf()).limit(30),
        Search::new(vec![50.5, 1.0])
            .with_text(text_query("upload host"), Fusion::weighted(0.5, 2.0))
            .limit(30),
    ];
    for search in searches {
        let single = client.search("single", search.clone().explain()).await.unwrap();
        let partitioned = client.search("partitioned", search.clone().explain()).await.unwrap();
        assert!(!single.hits.is_empty(), "{search:?}");
        assert_eq!(keys_and_scores(&partitioned), keys_and_scores(&single), "{search:?}");
        assert_eq!(partitioned.text_plan, single.text_plan, "{search:?}");
    }
    let highlight = Highlight::new().marks("[", "]");
    let found = client
        .search("partitioned", Search::text(text_query("upload")).highlight(highlight).limit(1))
        .await
        .unwrap();
    assert_eq!(found.hits[0].highlights, ["[Upload] failed: disk full"]);
    let error = client.search("partitioned", Search::text(TextQuery::new("n", "disk"))).await.unwrap_err();
    assert!(error.to_string().contains("text.field: `n` is not declared"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn text_filters_work_for_count_and_delete() {
    let folder = tempfile::tempdir().unwrap();
    let client = flotilla::open(folder.path()).await.unwrap();
    fill(&client, "docs", 2).await.unwrap();
    let exists = |n: &u64| n % 11 != 3;
    let expected_count =
        |matches: &dyn Fn(u64) -> bool| (0..120).filter(exists).filter(|n| matches(*n)).count() as u64;
    let count = async |filter: &Filter| client.count("docs", Some(filter)).await.unwrap().count;
    assert_eq!(count(&filter::matches("subject", "FULL disk")).await, expected_count(&|n| n % 5 < 2));
    assert_eq!(
        count(&filter::matches_any("subject", "upload host")).await,
        expected_count(&|n| n % 5 == 1 || n % 5 == 3 || n.is_multiple_of(7))
    );
    let phrase = filter::phrase("subject", "failed disk");
    assert_eq!(count(&phrase).await, expected_count(&|n| n % 5 == 1));
    client.delete_filter("docs", &phrase).await.unwrap();
    assert_eq!(count(&phrase).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefix_can_match_more_words_than_are_scored() {
    let folder = tempfile::tempdir().unwrap();
    let client = flotilla::open(folder.path()).await.unwrap();
    fill(&client, "docs", 1).await.unwrap();
    let words: Vec<String> = (0..=TEXT_EXPANSIONS_MAX).map(|n| format!("w{n}")).collect();
    let subject = words.join(" ");
    let record = Record::new(1_000).field("subject", subject).vector("default", vec![0.0, 1.0]);
    let about = Record::new(1_001).field("about", words.join(" ")).vector("default", vec![0.0, 1.0]);
    client.upsert("docs", vec![record, about]).await.unwrap();
    for (field, key) in [("subject", 1_000), ("about", 1_001)] {
        let result =
            client.search("docs", Search::text(TextQuery::new(field, "w").prefix_last())).await.unwrap();
        assert!(
            result.coverage.warnings.is_empty() && result.hits.iter().any(|hit| hit.record.key == key.into())
        );
    }
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn facets_and_highlights_accompany_any_search() {
    let folder = tempfile::tempdir().unwrap();
    let client = flotilla::open(folder.path()).await.unwrap();
    fill(&client, "docs", 2).await.unwrap();
    let output = async |line: &str| {
        let words = format!("--collection docs --limit 1 {line}");
        let args: SearchArgs =
            crate::tests::parsed(&words.split(' ').map(str::to_owned).collect::<Vec<_>>()).unwrap();
        let search = args.request(args.build_query(&client).await.unwrap());
        let result = client.search("docs", search.unwrap()).await.unwrap();
        args.table(&result, 0.0).replace('─', "").split_whitespace().collect::<Vec<_>>().join(" ")
    };
    // The word is in the records 1, 6, ..., 116, except the deleted ones 36 and 91.
    let facets =
        output("--text upload --text-field subject --facet n:every=100 --facet n --facet-limit 1 --max n")
            .await;
    assert!(
        facets.contains("22 matching records in total n records max(n) 0 18 96 100 4 116 n "),
        "{facets}"
    );
    assert!(facets.ends_with("21 records are in groups not shown; increase --facet-limit"), "{facets}");
    let metrics = output("--text upload --text-field subject --min n").await;
    assert!(metrics.ends_with("records min(n) 22 1"), "{metrics}");
    let highlighted = output("--key 6 --highlight failed --text-field subject").await;
    assert!(highlighted.contains("6: Upload [failed]: disk full"), "{highlighted}");
    client.close().await.unwrap();
}

#[derive(clap::Parser)]
struct Line {
    #[command(flatten)]
    search: SearchArgs,
}

#[test]
fn text_arguments_are_validated() {
    let parse = |line: &str| {
        let words = ["search", "--collection", "docs"].into_iter().chain(line.split(' '));
        Line::try_parse_from(words).map(|line| line.search)
    };
    let hybrid =
        parse("--key 7 --text disk --text-field subject --fusion weighted --text-weight 0.5").unwrap();
    assert!(hybrid.query.has_vector() && hybrid.words.fusion == Some(FusionKind::Weighted));
    let unweighted =
        parse("--key 7 --text disk --text-field subject --fusion rrf --text-weight 0.5").unwrap();
    let error = unweighted.words.fusion().unwrap_err().to_string();
    assert_eq!(error, "--vector-weight and --text-weight require --fusion weighted");
    assert!(parse("--key 7 --text disk").unwrap().words.fusion().unwrap().is_none());
    assert!(parse("--key 7 --text disk --text-weight 2").unwrap().words.fusion().unwrap().is_some());
    let text_only = parse("--text disk --text-field subject --phrase --prefix").unwrap();
    assert!(!text_only.query.has_vector() && text_only.words.phrase && text_only.words.prefix);
    let negative = parse("--key -LxY --text -5 --text-field subject --score-threshold -0.5").unwrap();
    assert_eq!((negative.query.key.as_deref(), negative.query.text.as_deref()), (Some("-LxY"), Some("-5")));
    for invalid in [
        "--text disk --text-field subject^high",
        "--text disk --syntax --phrase",
        "--key 7 --best-field",
        "--key 7 --text-field subject",
        "--key 7 --phrase",
        "--text disk --text-field subject --fuzzy 3",
        "--text disk --text-field subject --fuzzy 1 --phrase",
        "--text disk --text-field subject --phrase --text-operator all",
        "--key 7 --text-weight 0.5",
        "--text-field subject",
    ] {
        assert!(parse(invalid).is_err(), "{invalid}");
    }
}

#[test]
fn missing_query_is_reported_with_all_choices() {
    let arguments = ["--collection", "c"].map(str::to_owned);
    let error = crate::tests::parsed::<SearchArgs>(&arguments).unwrap_err().to_string();
    let choices = "<--vector <JSON>|--vector-file <FILE>|--key <KEY>|--positive <KEY>|--text <WORDS>|--near-text <TEXT>|--picture <FILE>|--order-by <FIELD>|--lines <N>>";
    assert!(error.contains(choices), "{error}");
}
