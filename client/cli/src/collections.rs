//! `flotilla collections`: lists, creates, changes, describes, compacts and deletes collections.

mod arguments;
mod compact;
mod embedding_status;
mod list;
mod text_settings;
mod vector_format;
mod vector_status;

use std::collections::BTreeMap;

use clap::{Args, Subcommand, ValueEnum};
use flotilla_client::{Client, Collection};
use flotilla_model::schema::{
    CollectionSpec, FieldType, IndexKind, STORAGE_ANNOTATION, StorageClass, Strategy, TargetRecall,
    VectorSpec,
};
use flotilla_proto::v1::{CollectionStatus, PartitionIndexing};
use serde_json::json;

use self::arguments::{parse_delimiter, parse_ef_search, parse_target_recall, parse_vector};
use self::compact::CompactArgs;
use self::list::list;
use self::text_settings::TextSettingsArgs;
use self::vector_format::{format_vector, quantization_name};
use crate::collection_name::CollectionName;
use crate::field_arg::{self, parse_declaration};
use crate::import::SERVER_DEFAULT_PARTITIONS;
use crate::models::{self, EmbeddingArgs};
use crate::output::{self, OutputFormat};
use crate::table::{Align, Table};
use crate::target::Target;

/// Wire value for "use the default number of replicas".
const DEFAULT_REPLICAS: u32 = 0;

/// Arguments of `flotilla collections`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla collections list
  flotilla collections create docs --vector default:384:cosine --field title:keyword --field year:integer
  flotilla collections create logs --field at:datetime --field level:keyword
  flotilla collections create sites --field id:uuid --field office.at:geo --field about:text:english
  flotilla collections create files --shard-delimiter / --field subject:text
  flotilla collections update docs --field owner:keyword
  flotilla collections describe docs
  flotilla collections compact docs --wait
  flotilla collections delete docs --yes")]
pub struct CollectionsArgs {
    #[command(subcommand)]
    action: CollectionsCommand,
}

#[derive(Subcommand, Debug)]
enum CollectionsCommand {
    /// Lists all collections with their numbers of records and their sizes
    #[command(
        after_help = "Examples:\n  flotilla collections list\n  flotilla collections list --to http://db:15002"
    )]
    List {
        /// List only the names that start with this text
        #[arg(long, value_name = "TEXT")]
        prefix: Option<String>,
        #[command(flatten)]
        target: Target,
        /// Output format
        #[arg(long, value_enum, default_value = "table")]
        output: OutputFormat,
    },
    /// Creates a collection
    #[command(after_help = "Examples:
  flotilla collections create docs --vector default:384:cosine --field title:keyword --field year:integer
  flotilla collections create docs --embed title,body --model Xenova/all-MiniLM-L6-v2 --field body:text:english
  flotilla collections create docs --vector text:768:dot:high_recall --vector image:512:euclidean:flat
  flotilla collections create docs --vector text:768/f16 --vector words:sparse --vector tokens:128/multi")]
    Create(CreateArgs),
    /// Adds and drops fields and vectors, and changes search settings such as synonyms and the target recall
    #[command(after_help = "Examples:
  flotilla collections update docs --field owner:keyword --field about:text:english
  flotilla collections update docs --synonyms about:synonyms.txt --stop-words about:none --b about:0.4
  flotilla collections update docs --target-recall 0.99
  flotilla collections update docs --ef-search default:200
  flotilla collections update docs --vector large:1024 --drop-vector small --yes
  flotilla collections update docs --embed title,body --model large --vector-name v2

Existing records are indexed by the new fields in the background; `flotilla collections describe` shows how many remain.
Filters on the new fields work immediately. The cluster also computes a vector with --embed in the background.")]
    Update(UpdateArgs),
    /// Shows the vectors, fields and status of a collection
    #[command(
        after_help = "Examples:\n  flotilla collections describe docs\n  flotilla collections describe docs --output json"
    )]
    Describe {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        name: CollectionName,
        /// Output format
        #[arg(long, value_enum, default_value = "table")]
        output: OutputFormat,
    },
    /// Removes deleted and replaced records from the disks of all nodes
    #[command(after_help = "Examples:
  flotilla collections compact docs --wait
  flotilla collections compact --wait --timeout-s 7200

Nodes free the space of deleted records by themselves, but keep small remainders. This command removes all of them, for example
for an erasure request. After a successful --wait, they are in no file of any node, and in no backup that starts later.
The exit code is 1 if a node does not respond.")]
    Compact(CompactArgs),
    /// Deletes a collection and all its records
    #[command(after_help = "Examples:\n  flotilla collections delete docs --yes")]
    Delete {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        name: CollectionName,
        /// Confirm the deletion, which cannot be undone
        #[arg(long)]
        yes: bool,
        /// Output format
        #[arg(long, value_enum, default_value = "table")]
        output: OutputFormat,
    },
}

#[derive(Args, Debug)]
struct CreateArgs {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    name: CollectionName,
    /// Vector definition, NAME:DIMS[/f16|/i8|/bit][/multi][:cosine|dot|euclidean|manhattan|hamming[:INDEX]].
    /// INDEX is fast, balanced, high_recall or maximum_recall (each with optional quantization /scalar
    /// (default), /binary, /product or /none), lsh or flat; default: the server's. NAME:sparse defines a
    /// sparse vector, without INDEX
    #[arg(long = "vector", value_name = "VECTOR", value_parser = parse_vector)]
    vectors: Vec<(String, VectorSpec)>,
    #[command(flatten)]
    embedding: EmbeddingArgs,
    /// Name of the vector of --embed. A --vector with this name and 0 dimensions sets its datatype, distance
    /// and index
    #[arg(long, value_name = "NAME", default_value = "default", requires = "embed")]
    vector_name: String,
    /// Field declaration, PATH:TYPE. TYPE is keyword, integer, float, bool, datetime, uuid, geo, text, or
    /// text:LANGUAGE such as text:english, which adds stemming and stop words. After a text type,
    /// /ignore_accents makes `resume` equal `résumé`, and /code finds identifiers such as ERR_DISK_FULL,
    /// camelCase and C++ as a whole and by their parts
    #[arg(long = "field", value_name = "FIELD", value_parser = parse_declaration)]
    fields: Vec<(String, FieldType)>,
    #[command(flatten)]
    text_settings: TextSettingsArgs,
    /// Number of partitions [default: the server's, or one per shard node]
    #[arg(long, value_name = "N")]
    partitions: Option<u32>,
    /// Number of replicas per partition: 1, 2, 3 or 5 [default: the server's, or one per shard node, up to 3]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=5))]
    replicas: Option<u32>,
    /// Store records with the same key prefix in one partition. The prefix ends at the first occurrence of
    /// this character, such as / in file-17/000003. Cannot be changed later
    #[arg(long, value_name = "CHARACTER", value_parser = parse_delimiter)]
    shard_delimiter: Option<u8>,
    /// The declared fields accept values of any type, and index those of the declared type
    #[arg(long)]
    lenient: bool,
    /// Weight the searches of this sparse vector by inverse document frequency
    #[arg(long, value_name = "NAME")]
    idf: Vec<String>,
    /// Share of the nearest records that searches without options find, [VECTOR:]SHARE, above 0 and at
    /// most 1. Without VECTOR, it applies to all vectors with an approximate index [default: the server's, or
    /// 0.98 for up to 200,000 records and 0.95 for more]
    #[arg(long, value_name = "TARGET", value_parser = parse_target_recall)]
    target_recall: Vec<(String, Option<TargetRecall>)>,
    /// Reject undeclared fields
    #[arg(long)]
    strict: bool,
    /// Output format
    #[arg(long, value_enum, default_value = "table")]
    output: OutputFormat,
}

#[derive(Args, Debug)]
#[group(id = "change", required = true, multiple = true, args = ["fields", "ef_search", "drop_fields", "vectors", "embed", "change_model", "drop_vectors", "idf", "target_recall", "replicas", "storage", "stop_words", "synonyms", "k1", "b"])]
pub(crate) struct UpdateArgs {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    name: CollectionName,
    /// Field declaration, PATH:TYPE, as for `flotilla collections create`
    #[arg(long = "field", value_name = "FIELD", value_parser = parse_declaration)]
    fields: Vec<(String, FieldType)>,
    #[command(flatten)]
    text_settings: TextSettingsArgs,
    /// The new fields accept values of any type, and index those of the declared type
    #[arg(long, requires = "fields")]
    lenient: bool,
    /// Remove the declaration and the index of this field. Its values remain
    #[arg(long = "drop-field", value_name = "PATH", value_parser = field_arg::parse)]
    drop_fields: Vec<String>,
    /// New vector, as for `flotilla collections create`. Existing records lack it
    #[arg(long = "vector", value_name = "VECTOR", value_parser = parse_vector)]
    vectors: Vec<(String, VectorSpec)>,
    #[command(flatten)]
    embedding: EmbeddingArgs,
    /// Name of the vector of --embed. A --vector with this name and 0 dimensions sets its datatype, distance
    /// and index
    #[arg(long, value_name = "NAME", default_value = "default")]
    vector_name: String,
    /// Change the model of --vector-name. Searches use the former one until all records have the new vector
    #[arg(long, value_name = "NAME", conflicts_with = "embed")]
    change_model: Option<String>,
    /// Searches by text use this derived vector until the one of --embed is complete; '' for none [default:
    /// the one that they use now, if it has the same fields]
    #[arg(long, value_name = "NAME", requires = "embed")]
    replaces: Option<String>,
    /// Remove this vector from the collection and from all records; requires --yes
    #[arg(long = "drop-vector", value_name = "NAME", requires = "yes")]
    drop_vectors: Vec<String>,
    /// Confirm the removal of vectors, which cannot be undone
    #[arg(long)]
    yes: bool,
    /// Weight the searches of this sparse vector by inverse document frequency
    #[arg(long, value_name = "NAME")]
    idf: Vec<String>,
    /// Default number of candidates in graph searches (ef), VECTOR:N
    #[arg(long, value_name = "EF", value_parser = parse_ef_search)]
    ef_search: Vec<(String, u32)>,
    /// Share of the nearest records that searches without options find, [VECTOR:]SHARE, as for
    /// `flotilla collections create`. With the share `default`, the target follows the size of the collection
    /// again
    #[arg(long, value_name = "TARGET", value_parser = parse_target_recall)]
    target_recall: Vec<(String, Option<TargetRecall>)>,
    /// Number of replicas per partition: 1, 2, 3 or 5. The cluster adds or removes them in the background
    #[arg(long, value_name = "N")]
    replicas: Option<u32>,
    /// With object storage: `cached` (default) fetches data when it is read, `warm` also loads it into the
    /// caches now, and `local` keeps it on the disks
    #[arg(long, value_name = "CLASS", value_parser = StorageClass::NAMES)]
    storage: Option<String>,
    /// Output format
    #[arg(long, value_enum, default_value = "table")]
    output: OutputFormat,
}

impl CollectionsArgs {
    /// Runs the command.
    pub async fn run(self) -> anyhow::Result<()> {
        match self.action {
            CollectionsCommand::List { prefix, target, output } => {
                list(&target.client().await?, prefix.unwrap_or_default(), output).await
            }
            CollectionsCommand::Create(args) => args.create().await,
            CollectionsCommand::Update(args) => args.update().await,
            CollectionsCommand::Compact(args) => args.compact().await,
            CollectionsCommand::Describe { target, name, output } => {
                describe(&target.client().await?, name.get(), output).await
            }
            CollectionsCommand::Delete { name, yes: false, .. } => {
                let name = name.get();
                anyhow::bail!("this would delete `{name}` and all its records; use --yes to confirm")
            }
            CollectionsCommand::Delete { target, name, yes: true, output } => {
                target.client().await?.delete_collection(name.get()).await?;
                print_change(output, "deleted", name.get())
            }
        }
    }
}

impl CreateArgs {
    async fn create(self) -> anyhow::Result<()> {
        let strategy = self.shard_delimiter.map(|delimiter| Strategy::ShardKey { delimiter });
        let mut vectors = self.vectors.into_iter().collect();
        let lenient_fields =
            self.fields.iter().filter(|_| self.lenient).map(|(path, _)| path.clone()).collect();
        let mut spec = CollectionSpec {
            name: self.name.get().to_owned(),
            strategy: strategy.unwrap_or(Strategy::SERVER_DEFAULT),
            embeddings: self.embedding.declare(&self.vector_name, &mut vectors),
            vectors,
            lenient_fields,
            idf_vectors: self.idf.into_iter().collect(),
            fields: self.fields.into_iter().collect(),
            partitions: self.partitions.unwrap_or(SERVER_DEFAULT_PARTITIONS),
            text_settings: self.text_settings.load()?,
            strict: self.strict,
            replication_factor: self.replicas.unwrap_or(DEFAULT_REPLICAS),
            ..Default::default()
        };
        if let Some(name) = spec.idf_vectors.iter().find(|name| !spec.vectors.contains_key(*name)) {
            anyhow::bail!("--idf {name}: no --vector has this name");
        }
        // The empty name sorts first, so the targets of single vectors override it.
        for (vector, target) in BTreeMap::from_iter(self.target_recall) {
            spec.set_target_recall(&vector, target)?;
        }
        let client = self.target.client_with_models(self.embedding.models()).await?;
        let client = models::client_for(&client, &spec.embeddings);
        for warning in client.create_collection(&spec).await?.warnings {
            eprintln!("warning: {warning}");
        }
        print_change(self.output, "created", &spec.name)
    }
}

impl UpdateArgs {
    async fn update(self) -> anyhow::Result<()> {
        self.target.check_database()?;
        let models = [self.embedding.models(), self.change_model.as_slice()].concat();
        let client = self.target.client_with_models(&models).await?;
        let name = self.name.get().to_owned();
        let output = self.output;
        self.apply(&client).await?;
        print_change(output, "updated", &name)
    }

    pub(crate) async fn apply(self, client: &Client) -> anyhow::Result<()> {
        let mut add_vectors = self.vectors.into_iter().collect();
        let mut embeddings = self.embedding.declare(&self.vector_name, &mut add_vectors);
        embeddings.values_mut().for_each(|embedding| embedding.replaces.clone_from(&self.replaces));
        if let Some(model) = self.change_model {
            let replaces = Some(self.vector_name.clone());
            embeddings.insert(
                self.vector_name,
                flotilla_client::Embedding { model, replaces, ..Default::default() },
            );
        }
        let client = models::client_for(client, &embeddings);
        let change = flotilla_client::CollectionChange {
            add_fields: self.fields.into_iter().collect(),
            text_settings: self.text_settings.load()?,
            annotations: self
                .storage
                .map(|class| (STORAGE_ANNOTATION.to_owned(), class))
                .into_iter()
                .collect(),
            is_lenient: self.lenient,
            drop_fields: self.drop_fields,
            add_vectors,
            embeddings,
            drop_vectors: self.drop_vectors,
            idf: self.idf.into_iter().map(|name| (name, true)).collect(),
            ef_search: self.ef_search.into_iter().collect(),
            target_recalls: self.target_recall.into_iter().collect(),
            replication_factor: self.replicas,
        };
        client.update_collection(self.name.get(), &change).await?;
        Ok(())
    }
}

/// Prints that a collection was created, updated or deleted.
fn print_change(output: OutputFormat, change: &str, name: &str) -> anyhow::Result<()> {
    output::print(output, &format!("{change} collection `{name}`"), &json!({change: name}))
}

async fn describe(client: &Client, name: &str, output: OutputFormat) -> anyhow::Result<()> {
    let (Collection { spec, replicas, .. }, status) = client.get_collection(name).await?;
    status.coverage.iter().for_each(crate::read_args::print_warnings);
    if let count @ 1.. = status.replicas_unavailable {
        eprintln!("warning: replicas that are missing or down: {count}; see `flotilla ctl nodes`");
    }
    let recalls =
        status.vectors.iter().filter_map(|(vector, status)| vector_status::warning(name, vector, status));
    for warning in recalls.chain(embedding_status::warnings(&status)) {
        eprintln!("warning: {warning}");
    }
    output::print_lines(output, &description(&spec, replicas, &status), &document(&spec, replicas, &status))
}

fn description(spec: &CollectionSpec, replicas: u32, status: &CollectionStatus) -> String {
    let mut table = Table::new(&[("", Align::Left, 30), ("", Align::Left, 100)]);
    let mut row = |name: &str, value: String| table.row([name.to_owned(), value]);
    row("collection", spec.name.clone());
    let partitions = spec.partitions;
    row(
        "partitions",
        format!(
            "{partitions} (by default one per shard node; `flotilla grow` adds more, as does a single node for large collections)"
        ),
    );
    row("replicas", format_replicas(replicas));
    row("slots", format_slots(&spec.strategy));
    row("undeclared fields", if spec.strict { "rejected" } else { "accepted" }.to_owned());
    for (name, vector) in &spec.vectors {
        let idf = if spec.idf_vectors.contains(name) { ", idf" } else { "" };
        row(&format!("vector {name}"), format_vector(vector) + idf);
        embedding_status::rows(spec, status, name).into_iter().for_each(|(label, text)| row(label, text));
        if let Some(status) = status.vectors.get(name) {
            let is_default = !spec.target_recalls.contains_key(name);
            row("  recall", vector_status::format_recall(status, is_default));
            row("  index", vector_status::format_indexes(status));
        }
    }
    for (path, kind) in &spec.fields {
        let lenient = if spec.lenient_fields.contains(path) { ", lenient" } else { "" };
        row(&format!("field {path}"), format!("{kind}{lenient}"));
        if kind.is_text() && kind.analyzer().is_legacy() {
            let note = "rules of version 0.1.0; to upgrade, drop and add the field in one update";
            row("  words", note.to_owned());
        }
        if let Some(settings) = spec.text_settings.get(path) {
            row("  search", text_settings::format(settings));
        }
    }
    row("records", status.records.to_string());
    row("segments", status.segments.to_string());
    row("unsealed records", status.growing_records.to_string());
    row("searched by scanning", format!("{} vectors", status.unindexed_vectors));
    let waiting = status.indexing.iter().map(|partition| partition.waiting_vectors).sum();
    row("indexed", format_index_progress(status.index_progress, waiting, status.index_eta_ms));
    if status.stale_records > 0 {
        row("fields not indexed yet", format!("in {} records", status.stale_records));
    }
    for partition in status.indexing.iter().filter(|partition| partition.waiting_vectors > 0) {
        let rate = partition.vectors_per_second.map(|rate| format!(", {rate:.0}/s")).unwrap_or_default();
        let indexed = format_index_progress(partition.progress, partition.waiting_vectors, partition.eta_ms);
        row(&format!("partition {}", partition.partition), format!("{indexed}{rate}"));
    }
    row("on disk", format!("{} bytes", status.disk_bytes));
    if let Some(coverage) = &status.coverage {
        row("coverage", output::format_coverage(coverage));
    }
    table.render().lines().skip(2).map(|line| format!("{line}\n")).collect()
}

/// Describes the number of replicas of each partition.
fn format_replicas(replicas: u32) -> String {
    if replicas == 1 { "1: the data exists on one node only".to_owned() } else { replicas.to_string() }
}

/// Describes how keys map to slots.
fn format_slots(strategy: &Strategy) -> String {
    match strategy {
        Strategy::ConsistentHash => format!("{} by the hash of the key", strategy.slots()),
        Strategy::ShardKey { delimiter } => {
            let slots = strategy.slots();
            format!("{slots} by the hash of the key up to the first `{}`", char::from(*delimiter))
        }
        Strategy::Range { .. } => format!("{} ranges of keys", strategy.slots()),
    }
}

/// Describes the indexed share of the vectors that need an index. Shows 100 % only if none is pending.
fn format_index_progress(progress: f64, waiting: u64, eta_ms: Option<u64>) -> String {
    let percent_max = if waiting > 0 || progress < 1.0 { 99.9 } else { 100.0 };
    let percent = ((progress * 1_000.0).floor() / 10.0).min(percent_max);
    match waiting {
        0 => format!("{percent:.1} %"),
        _ => format!("{percent:.1} %, {} pending{}", output::counted(waiting, "vector"), format_eta(eta_ms)),
    }
}

/// Describes the remaining indexing time.
fn format_eta(eta_ms: Option<u64>) -> String {
    match eta_ms {
        Some(0) => String::new(),
        Some(ms) => format!(", about {} s left", ms.div_ceil(1_000)),
        None => ", remaining time unknown".to_owned(),
    }
}

fn document(spec: &CollectionSpec, replicas: u32, status: &CollectionStatus) -> serde_json::Value {
    let mut document = spec_json(spec, replicas);
    let vectors = status.vectors.iter().map(|(name, vector)| (name.clone(), vector_status::to_json(vector)));
    document["text_settings"] = text_settings::to_json(&spec.text_settings);
    document["status"] = json!({
        "vectors": vectors.collect::<serde_json::Map<_, _>>(),
        "embeddings": embedding_status::to_json(status),
        "records": status.records,
        "segments": status.segments,
        "growing_records": status.growing_records,
        "unindexed_vectors": status.unindexed_vectors,
        "disk_bytes": status.disk_bytes,
        "index_progress": status.index_progress,
        "index_eta_ms": status.index_eta_ms,
        "stale_records": status.stale_records,
        "indexing": status.indexing.iter().map(indexing).collect::<Vec<_>>(),
        "coverage": status.coverage.as_ref().map(output::coverage_json),
    });
    document
}

fn spec_json(spec: &CollectionSpec, replicas: u32) -> serde_json::Value {
    let vectors = spec.vectors.iter().map(|(name, vector)| {
        let index = match vector.index {
            IndexKind::Flat => json!({"type": "flat"}),
            IndexKind::Lsh(lsh) => json!({"type": "lsh", "coarse": lsh.coarse, "fine": lsh.fine}),
            IndexKind::Hnsw(hnsw) | IndexKind::Quantized(hnsw, _) => json!({
                "type": "hnsw", "m": hnsw.m,
                "ef_construction": hnsw.ef_construction, "ef_search": hnsw.ef_search,
                "quantization": quantization_name(&vector.index),
            }),
        };
        let mut json = json!({
            "dims": vector.dims, "distance": vector.distance.to_string(), "index": index,
            "kind": vector.form.name(), "datatype": vector.form.datatype().to_string(),
            "target_recall": spec.target_recalls.get(name).map(|target| vector_status::share_json((*target).into())),
        });
        if let Some(embedding) = spec.embeddings.get(name) {
            json["embedding"] = json!(embedding);
        }
        (name.clone(), json)
    });
    let fields = spec.fields.iter().map(|(path, kind)| (path.clone(), json!(kind.name())));
    let (strategy, delimiter) = match spec.strategy {
        Strategy::ConsistentHash => ("consistent_hash", None),
        Strategy::ShardKey { delimiter } => ("shard_key", Some(char::from(delimiter).to_string())),
        Strategy::Range { .. } => ("range", None),
    };
    json!({
        "name": spec.name,
        "partitions": spec.partitions,
        "replicas": replicas,
        "strategy": strategy,
        "shard_delimiter": delimiter,
        "strict": spec.strict,
        "vectors": vectors.collect::<serde_json::Map<_, _>>(),
        "fields": fields.collect::<serde_json::Map<_, _>>(),
    })
}

fn indexing(partition: &PartitionIndexing) -> serde_json::Value {
    json!({
        "partition": partition.partition,
        "records": partition.records,
        "unindexed_vectors": partition.unindexed_vectors,
        "waiting_vectors": partition.waiting_vectors,
        "progress": partition.progress,
        "vectors_per_second": partition.vectors_per_second,
        "eta_ms": partition.eta_ms,
        "stale_records": partition.stale_records,
    })
}

#[cfg(test)]
mod tests;
