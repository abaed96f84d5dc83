//! `flotilla collections`: lists, creates, changes, describes, compacts and deletes collections.

mod arguments;
mod compact;
mod describe;
mod embedding_status;
mod list;
mod text_settings;
mod vector_format;
mod vector_status;

use std::collections::BTreeMap;

use clap::{Args, Subcommand, ValueEnum};
use flotilla_client::Client;
use flotilla_model::schema::{
    CollectionSpec, FieldType, IndexKind, STORAGE_ANNOTATION, StorageClass, Strategy, TargetRecall,
    VectorSpec,
};
use serde_json::json;

use self::arguments::{parse_delimiter, parse_ef_search, parse_target_recall, parse_vector};
use self::compact::CompactArgs;
use self::describe::describe;
use self::list::list;
use self::text_settings::TextSettingsArgs;
use crate::collection_name::{CollectionName, SourceCollection};
use crate::field_arg::{self, parse_declaration};
use crate::import::SERVER_DEFAULT_PARTITIONS;
use crate::models::{self, EmbeddingArgs};
use crate::output::{self, OutputFormat};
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
    #[command(flatten)]
    target: Target,
    /// Output format
    #[arg(long, value_enum, default_value = "table", global = true)]
    output: OutputFormat,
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
        name: SourceCollection,
    },
    /// Removes deleted and replaced records from the disks of all nodes
    #[command(after_help = "Examples:
  flotilla collections compact docs --wait
  flotilla collections compact --wait --timeout-s 7200

Nodes free the space of deleted records by themselves, but keep small remainders. This command removes all of them, for example
for an erasure request. After a successful --wait, they are in no file of any node, and in no backup that starts later.
It also ends the history. The exit code is 1 if a node does not respond, or if a branch or a kept moment has such a record.")]
    Compact(CompactArgs),
    /// Gives a collection another name. Its aliases and its history follow it
    #[command(after_help = "Examples:\n  flotilla collections rename docs manuals")]
    Rename {
        /// Name of the collection
        #[arg(value_name = "OLD_NAME")]
        name: String,
        /// An unused name
        new_name: String,
    },
    /// Deletes a collection and all its records, or a kept moment
    #[command(after_help = "Examples:
  flotilla collections delete docs --yes
  flotilla collections delete docs@before-import --yes

`flotilla undo` brings a collection back until its history ends, by default after one hour. Its space is free only then.")]
    Delete {
        #[command(flatten)]
        name: CollectionName,
        /// Confirm the deletion
        #[arg(long)]
        yes: bool,
        /// Also delete the history, so that no undo can restore the collection. Fails while it has a branch,
        /// a label or a snapshot
        #[arg(long)]
        permanent: bool,
    },
}

#[derive(Args, Debug)]
struct CreateArgs {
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
    /// Number of partitions [default: the server's, or 1]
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
}

#[derive(Args, Debug)]
#[group(id = "change", required = true, multiple = true, args = ["fields", "ef_search", "drop_fields", "vectors", "embed", "change_model", "drop_vectors", "idf", "target_recall", "replicas", "storage", "stop_words", "synonyms", "k1", "b"])]
pub(crate) struct UpdateArgs {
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
    #[arg(long, value_name = "NAME", conflicts_with_all = ["embed", "model", "query_prefix", "passage_prefix", "replaces"])]
    change_model: Option<String>,
    /// Searches by text use this derived vector until the one of --embed is complete; '' for none [default:
    /// the one that they use now, if it has the same fields]
    #[arg(long, value_name = "NAME", requires = "embed")]
    replaces: Option<String>,
    /// Remove this vector from the collection and from all records; requires --yes
    #[arg(long = "drop-vector", value_name = "NAME", requires = "yes")]
    drop_vectors: Vec<String>,
    /// Confirm the removal of vectors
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
}

impl CollectionsArgs {
    /// Runs the command.
    pub async fn run(self) -> anyhow::Result<()> {
        let Self { action, target, output } = self;
        match action {
            CollectionsCommand::List { prefix } => {
                list(&target.client().await?, prefix.unwrap_or_default(), output).await
            }
            CollectionsCommand::Create(args) => args.create(&target, output).await,
            CollectionsCommand::Update(args) => args.update(&target, output).await,
            CollectionsCommand::Compact(args) => args.compact(&target, output).await,
            CollectionsCommand::Describe { mut name } => {
                let client = target.client().await?;
                name.resolve(&client).await?;
                describe(&client, name.get(), output).await
            }
            CollectionsCommand::Delete { name, yes: false, .. } => {
                let name = name.get();
                anyhow::bail!("this would delete `{name}` and all its records; use --yes to confirm")
            }
            CollectionsCommand::Delete { name, yes: true, permanent } => {
                let client = target.client().await?.with_permanent_deletes(permanent);
                let response = client.delete_collection(name.get()).await?;
                print_change(output, "deleted", name.get())?;
                response.holders.iter().for_each(|holder| eprintln!("note: `{holder}` keeps its records"));
                anyhow::ensure!(
                    response.pending.is_empty(),
                    "its records are not erased yet: run `{}`; {}",
                    target.command("collections compact", None, "--wait"),
                    response.pending.join("; ")
                );
                target.print_undo(name.get(), &response.undo);
                Ok(())
            }
            CollectionsCommand::Rename { name, new_name } => {
                target.client().await?.rename_collection(&name, &new_name).await?;
                let text = format!("renamed collection `{name}` to `{new_name}`");
                output::print(output, &text, &json!({"renamed": name, "name": new_name}))
            }
        }
    }
}

impl CreateArgs {
    async fn create(self, target: &Target, output: OutputFormat) -> anyhow::Result<()> {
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
        let client = target.client_with_models(self.embedding.models()).await?;
        let client = models::client_for(&client, &spec.embeddings);
        for warning in client.create_collection(&spec).await?.warnings {
            eprintln!("warning: {warning}");
        }
        print_change(output, "created", &spec.name)
    }
}

impl UpdateArgs {
    async fn update(self, target: &Target, output: OutputFormat) -> anyhow::Result<()> {
        target.check_database()?;
        let models = [self.embedding.models(), self.change_model.as_slice()].concat();
        let client = target.client_with_models(&models).await?;
        let name = self.name.get().to_owned();
        let undo = self.apply(&client).await?;
        target.print_undo(&name, &undo);
        print_change(output, "updated", &name)
    }

    /// Returns the moment before the change, for an undo.
    pub(crate) async fn apply(self, client: &Client) -> anyhow::Result<String> {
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
        Ok(client.update_collection(self.name.get(), &change).await?.undo)
    }
}

/// Prints that a collection was created, updated or deleted.
fn print_change(output: OutputFormat, change: &str, name: &str) -> anyhow::Result<()> {
    output::print(output, &format!("{change} collection `{name}`"), &json!({change: name}))
}

#[cfg(test)]
mod tests;
