//! Options for the order of records, shared by `scan` and `query`.

use clap::Args;
use flotilla_client::Scan;

use crate::field_arg;

/// The order of records.
#[derive(Args, Debug)]
#[group(skip)]
pub struct OrderArgs {
    /// Sort by this field; records without it come last. `key` is the key; write a field with this name in backquotes
    #[arg(long, value_name = "FIELD", value_parser = sort_target)]
    order_by: Option<SortTarget>,
    /// Sort in descending order
    #[arg(long, requires = "order_by")]
    descending: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum SortTarget {
    Key,
    Field(String),
}

/// Parses the name of a field, or `key` as in a filter.
fn sort_target(argument: &str) -> Result<SortTarget, String> {
    if argument == "key" { Ok(SortTarget::Key) } else { field_arg::parse(argument).map(SortTarget::Field) }
}

impl OrderArgs {
    /// Adds the order to a scan.
    pub fn apply(&self, scan: Scan) -> Scan {
        match &self.order_by {
            Some(SortTarget::Key) if self.descending => scan.order_by_descending_key(),
            Some(SortTarget::Field(field)) if self.descending => scan.order_by_descending(field),
            Some(SortTarget::Field(field)) => scan.order_by(field),
            Some(SortTarget::Key) | None => scan,
        }
    }
}
