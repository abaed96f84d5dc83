//! `flotilla models`, and the options that derive a vector with a model.

use std::collections::BTreeMap;

use clap::Args;
use flotilla_client::{Client, Distance, Embedding, IndexKind, VectorSpec};
use serde_json::json;

use crate::field_arg::{self, FieldList};
use crate::output::{self, OutputFormat};
use crate::table::{Align, Table};
use crate::target::{self, Target};

/// The static model of `flotilla ingest`. The server of a folder allows it without a setting.
pub const DEFAULT_MODEL: &str = "minishlab/potion-retrieval-32M";

/// Arguments of `flotilla models`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  flotilla models\n  flotilla models --output json")]
pub struct ModelsArgs {
    #[command(flatten)]
    target: Target,
    /// Output format
    #[arg(long, value_enum, default_value = "table")]
    output: OutputFormat,
}

impl ModelsArgs {
    /// Prints the models.
    pub async fn run(self) -> anyhow::Result<()> {
        let models = self.target.client().await?.list_models().await?;
        if models.is_empty() {
            eprintln!(
                "the server allows no models: start it with --model, or set models.* in its configuration"
            );
        }
        let mut table = Table::new(&[("model", Align::Left, 255), ("provider", Align::Left, 20)]);
        models.iter().for_each(|model| table.row([model.name.clone(), model.provider.clone()]));
        let models: Vec<_> =
            models.iter().map(|model| json!({"name": model.name, "provider": model.provider})).collect();
        output::print(self.output, table.render().trim_end(), &json!({"models": models}))
    }
}

/// Returns a client for a change of the schema that adds these derived vectors.
pub(crate) fn client_for(client: &Client, embeddings: &BTreeMap<String, Embedding>) -> Client {
    let client = client.clone();
    if embeddings.is_empty() { client } else { client.with_long_timeout(target::MODEL_TIMEOUT) }
}

/// The definition of a derived vector. The command provides `--vector-name`.
#[derive(Args, Debug)]
pub(crate) struct EmbeddingArgs {
    /// The server derives the vector --vector-name from the texts of these fields, separated by commas
    #[arg(long, value_name = "FIELDS", value_parser = field_arg::list, requires = "model")]
    embed: Vec<FieldList>,
    /// Model for --embed: a name from `flotilla models`
    #[arg(long, value_name = "NAME", requires = "embed")]
    model: Option<String>,
    /// Text that precedes each query for the model [default: that of the model]
    #[arg(long, value_name = "TEXT", requires = "embed")]
    query_prefix: Option<String>,
    /// Text that precedes the text of each record for the model [default: that of the model]
    #[arg(long, value_name = "TEXT", requires = "embed")]
    passage_prefix: Option<String>,
}

impl EmbeddingArgs {
    pub fn is_set(&self) -> bool {
        self.model.is_some()
    }

    pub fn models(&self) -> &[String] {
        self.model.as_slice()
    }

    pub fn fields(&self) -> Vec<String> {
        field_arg::all(&self.embed)
    }

    /// Returns the embeddings of a schema. Adds the vector `name` with default settings, unless `vectors`
    /// contains it.
    pub fn declare(
        &self,
        name: &str,
        vectors: &mut BTreeMap<String, VectorSpec>,
    ) -> BTreeMap<String, Embedding> {
        let Some(model) = &self.model else { return BTreeMap::new() };
        let default = VectorSpec::new(0, Distance::Cosine, IndexKind::SERVER_DEFAULT);
        vectors.entry(name.to_owned()).or_insert(default);
        let embedding = Embedding {
            model: model.clone(),
            fields: self.fields(),
            query_prefix: self.query_prefix.clone(),
            passage_prefix: self.passage_prefix.clone(),
            ..Embedding::default()
        };
        BTreeMap::from([(name.to_owned(), embedding)])
    }
}
