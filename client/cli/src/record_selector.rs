//! Options that select records by key or by filter, shared by `patch` and `delete`, and the check of filters
//! before a change.

use anyhow::ensure;
use clap::{ArgGroup, Args};
use flotilla_client::{Client, CountResult};
use flotilla_model::filter::Filter;
use flotilla_model::record::Key;
use flotilla_proto::v1::Coverage;

use crate::collection_name::CollectionName;
use crate::target::Target;
use crate::{filter_arg, read_args};

/// Records of a collection, selected by key or by filter.
#[derive(Args, Debug)]
// The default group of the struct would also contain the other options, each of which would satisfy it.
#[group(skip)]
#[command(group(ArgGroup::new("records").required(true).args(["key", "filter"])))]
pub struct RecordSelector {
    /// The collection to change.
    #[command(flatten)]
    pub collection: CollectionName,
    /// Record key; repeatable
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    key: Vec<String>,
    /// Select records by filter, such as 'cpu >= 8'
    #[arg(long, value_name = "FILTER", allow_hyphen_values = true, value_parser = filter_arg::parse)]
    pub filter: Option<Filter>,
    /// Accept a filter on fields that neither the schema nor any record has
    #[arg(long)]
    allow_unknown_fields: bool,
}

impl RecordSelector {
    /// Connects to the server. With a filter, resolves an alias, so that all calls use the same collection.
    pub async fn connect(&mut self, target: &Target) -> anyhow::Result<Client> {
        let client = target.client().await?;
        if self.filter.is_some() {
            self.collection.bind_alias(&client).await;
        }
        Ok(client)
    }

    /// Returns the selected keys.
    pub fn keys(&self) -> impl Iterator<Item = Key> {
        self.key.iter().map(|word| Key::from(word.as_str()))
    }

    /// Returns the number of records that match `filter`.
    ///
    /// # Errors
    /// Fails if neither the schema nor any record has a field of the filter, unless the user accepts this.
    pub async fn count(&self, client: &Client, filter: &Filter) -> anyhow::Result<CountResult> {
        let result = client.count(self.collection.get(), Some(filter)).await?;
        check_warnings(&result.coverage, self.allow_unknown_fields)?;
        Ok(result)
    }
}

/// Checks the response to a count before the matching records are changed. Returns its warnings about unknown
/// fields as an error, or prints them if `allow_unknown_fields` is set.
pub fn check_warnings(coverage: &Coverage, allow_unknown_fields: bool) -> anyhow::Result<()> {
    ensure!(
        coverage.warnings.is_empty() || allow_unknown_fields,
        "{}\nnothing was changed; use --allow-unknown-fields to continue",
        coverage.warnings.join("\n")
    );
    read_args::print_warnings(coverage);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_selected_by_key_or_filter() {
        let parse = |options: &str| {
            let arguments: Vec<String> = options.split(' ').map(str::to_owned).collect();
            crate::tests::parsed::<RecordSelector>(&arguments).map_err(|error| error.to_string())
        };
        assert_eq!(parse("--collection c --key 1 --key 2").unwrap().keys().count(), 2);
        assert!(parse("--collection c --filter a=1 --allow-unknown-fields").unwrap().filter.is_some());
        for options in ["--collection c", "--collection c --allow-unknown-fields"] {
            let error = parse(options).unwrap_err();
            assert!(error.contains("not provided:\n  <--key <KEY>|--filter <FILTER>>\n"), "{error}");
        }
        let error = parse("--collection c --key 1 --filter a=1").unwrap_err();
        assert!(error.contains("cannot be used with"), "{error}");
    }
}
