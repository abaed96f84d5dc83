//! `flotilla analyze`: shows how a text field splits a text into tokens.

use clap::Args;
use flotilla_client::{AnalyzeResponse, Client, FieldType};
use serde_json::json;

use crate::collection_name::{GROUP_ID, SourceCollection};
use crate::field_arg;
use crate::output::{self, OutputFormat};
use crate::table::ItemTable;
use crate::target::Target;

/// Arguments of `flotilla analyze`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla analyze --collection docs --field title 'The uploads are failing'
  flotilla analyze --type text:english/code 'ERR_DISK_FULL in parseHeader'
  flotilla analyze --type text:french/ignore_accents 'Les résumés' --output json

Two words match if they have the same term. Prefixes and typing errors also use the form, which is the word before stemming.")]
#[command(mut_group(GROUP_ID, |group| group.requires("field")))]
pub struct AnalyzeArgs {
    #[command(flatten)]
    target: Target,
    /// Text to split into tokens
    #[arg(value_name = "TEXT")]
    text: String,
    #[command(flatten)]
    collection: SourceCollection,
    /// Use the rules and the stop words of this text field
    #[arg(long, value_name = "FIELD",  value_parser = field_arg::parse)]
    field: Option<String>,
    /// Instead of a field, use the rules of this type, as in `flotilla collections create`
    #[arg(long = "type", value_name = "TYPE", default_value = "text", conflicts_with_all = [GROUP_ID, "field"], value_parser = field_arg::parse_type)]
    field_type: FieldType,
    /// Output format
    #[arg(long, value_enum, default_value = "table")]
    output: OutputFormat,
}

impl AnalyzeArgs {
    /// Prints the tokens.
    pub async fn run(mut self) -> anyhow::Result<()> {
        let client = self.target.client().await?;
        if self.field.is_some() {
            self.collection.resolve(&client).await?;
        }
        let analysis = self.analyze(&client).await?;
        output::print(self.output, &table(&analysis), &document(&analysis))
    }

    pub(crate) async fn analyze(&self, client: &Client) -> flotilla_client::Result<AnalyzeResponse> {
        match &self.field {
            Some(field) => client.analyze(self.collection.get(), field, &self.text).await,
            None => client.analyze_as(&self.field_type, &self.text).await,
        }
    }
}

pub(crate) fn table(analysis: &AnalyzeResponse) -> String {
    let table = ItemTable::new(&analysis.tokens)
        .right("position", 8, |token| token.position)
        .left("text", 40, |token| &token.text)
        .left("form", 40, |token| &token.form)
        .left("term", 40, |token| &token.term)
        .left("stop word", 9, |token| if token.stop_word { "yes" } else { "no" });
    let tokens = output::counted(analysis.tokens.len() as u64, "token");
    format!("{}{tokens} with the type {}", table.render(), analysis.field_type)
}

fn document(analysis: &AnalyzeResponse) -> serde_json::Value {
    let tokens = analysis.tokens.iter().map(|token| {
        json!({
            "position": token.position, "start": token.start, "end": token.end,
            "text": token.text, "form": token.form, "term": token.term, "stop_word": token.stop_word,
        })
    });
    json!({"field_type": analysis.field_type, "tokens": tokens.collect::<Vec<_>>()})
}
