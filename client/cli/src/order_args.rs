//! Options for the order of records, shared by `scan` and `query`.

use clap::Args;
use flotilla_client::{Scan, Search};

use crate::field_arg;

/// The order of records.
#[derive(Args, Debug)]
#[group(skip)]
pub struct OrderArgs {
    /// Sort by this field, or by FIELD:desc or FIELD:asc; records without it come last. Repeat it to sort
    /// equal records by further fields. `key` is the key; write a field with this name in backquotes
    #[arg(long, value_name = "FIELD", value_parser = sort_target)]
    order_by: Vec<SortTarget>,
    /// Sort in descending order, except by fields with :asc
    #[arg(long, requires = "order_by")]
    descending: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct SortTarget {
    /// Empty for the key.
    field: String,
    /// `None`: --descending selects the direction.
    is_descending: Option<bool>,
}

/// Parses the name of a field, or `key` as in a filter, and an optional direction.
fn sort_target(argument: &str) -> Result<SortTarget, String> {
    let (name, is_descending) = match argument.rsplit_once(':') {
        Some((name, "asc")) => (name, Some(false)),
        Some((name, "desc")) => (name, Some(true)),
        _ => (argument, None),
    };
    let field = match name {
        "" => return Err("the name of the field is missing".to_owned()),
        "key" => String::new(),
        name => field_arg::parse(name)?,
    };
    Ok(SortTarget { field, is_descending })
}

impl OrderArgs {
    /// Adds the order to a scan.
    pub fn apply(&self, mut scan: Scan) -> Scan {
        for (index, SortTarget { field, is_descending }) in self.order_by.iter().enumerate() {
            scan = match (index, is_descending.unwrap_or(self.descending)) {
                (0, false) => scan.order_by(field),
                (0, true) => scan.order_by_descending(field),
                (_, false) => scan.then_by(field),
                (_, true) => scan.then_by_descending(field),
            };
            // Keys are unique, so further fields have no effect.
            if field.is_empty() {
                break;
            }
        }
        scan
    }

    /// Adds the order to a search.
    pub fn apply_to_search(&self, search: Search) -> anyhow::Result<Search> {
        let mut targets = self.order_by.iter().enumerate();
        targets.try_fold(search, |search, (index, SortTarget { field, is_descending })| {
            Ok(match (index, is_descending.unwrap_or(self.descending)) {
                (0, _) if field.is_empty() => {
                    anyhow::bail!("--order-by: a search sorts by a field first, not by key")
                }
                (0, false) => search.order_by(field),
                (0, true) => search.order_by_descending(field),
                (_, false) => search.then_by(field),
                (_, true) => search.then_by_descending(field),
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_field_has_its_direction() {
        for (line, expected) in [
            ("--order-by a --order-by b:desc", Scan::new().order_by("a").then_by_descending("b")),
            ("--order-by a --order-by b:asc --descending", Scan::new().order_by_descending("a").then_by("b")),
            (
                "--order-by `a:desc` --order-by key:desc",
                Scan::new().order_by("a:desc").then_by_descending(""),
            ),
            ("--order-by key --order-by a", Scan::new()),
        ] {
            let arguments: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let order: OrderArgs = crate::tests::parsed(&arguments).unwrap();
            assert_eq!(format!("{:?}", order.apply(Scan::new())), format!("{expected:?}"), "{line}");
        }
        assert!(sort_target(":desc").is_err());
    }
}
