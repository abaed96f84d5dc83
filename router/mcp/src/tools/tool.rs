//! Derives the definition of a tool, and the parser of its arguments, from one type.

use futures::future::BoxFuture;
use rmcp::model::{JsonObject, ToolAnnotations};
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{JsonSchema, Schema};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tonic::Status;

use super::coercion::coerce_fields;
use crate::api::Api;
use crate::output::Output;

/// The arguments of a tool.
pub trait Tool: DeserializeOwned + JsonSchema + Send + 'static {
    /// Whether the tool changes records.
    const WRITES: bool = false;

    fn run(self, api: &Api) -> impl Future<Output = Result<Output, Status>> + Send;
}

/// A [`Tool`] without its type.
pub struct ToolEntry {
    pub definition: rmcp::model::Tool,
    pub writes: bool,
    run: fn(&Api, JsonObject) -> BoxFuture<'_, Result<Output, Status>>,
}

impl ToolEntry {
    pub fn new<T: Tool>(name: &'static str, title: &str) -> ToolEntry {
        // Several APIs of models accept neither references nor unknown formats.
        let mut settings = SchemaSettings::draft2020_12().with_transform(RecursiveTransform(simplify));
        settings.inline_subschemas = true;
        settings.meta_schema = None;
        let mut schema = settings.into_generator().into_root_schema_for::<T>();
        let description = schema.remove("description").unwrap_or_default();
        let description = description.as_str().unwrap_or_default().to_owned();
        let annotations = ToolAnnotations::new()
            .read_only(!T::WRITES)
            .destructive(T::WRITES)
            .idempotent(true)
            .open_world(false);
        let definition = rmcp::model::Tool::new(name, description, std::mem::take(schema.ensure_object()));
        ToolEntry {
            definition: definition.with_title(title).with_annotations(annotations),
            writes: T::WRITES,
            run: |api, arguments| Box::pin(async move { parse::<T>(&arguments)?.run(api).await }),
        }
    }

    pub async fn call(&self, api: &Api, mut arguments: JsonObject) -> Result<Output, Status> {
        coerce_fields(&mut arguments, &self.definition.input_schema);
        (self.run)(api, arguments).await
    }
}

fn simplify(schema: &mut Schema) {
    schema.remove("format");
    schema.remove("title");
    if let Some(Value::String(description)) = schema.get_mut("description") {
        *description = description.replace('\n', " ");
    }
}

fn parse<T: Tool>(arguments: &JsonObject) -> Result<T, Status> {
    T::deserialize(arguments).map_err(|error| {
        let reason = error.to_string();
        // The error of serde lacks the name. The invalid argument alone causes the same error.
        let invalid =
            arguments.iter().filter(|_| !reason.starts_with("missing field")).find(|(name, value)| {
                T::deserialize(&json!({*name: value})).is_err_and(|error| error.to_string() == reason)
            });
        Status::invalid_argument(format!("{}: {reason}", invalid.map_or("arguments", |(name, _)| name)))
    })
}
