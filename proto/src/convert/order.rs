//! The order of a scan.

use flotilla_model::Violation;
use flotilla_model::limits::ORDER_FIELDS_MAX;
use flotilla_model::order::OrderBy;
use flotilla_model::schema::{CollectionSpec, check_max};

use super::record::value_from_wire;
use crate::v1;

/// Converts the order of a scan request and checks it against the collection. Returns `None` for the
/// ascending order of keys.
pub fn scan_order_from_wire(
    order_by: &str,
    descending: bool,
    order_from: Option<v1::Value>,
    then_by: &[v1::SortField],
    spec: &CollectionSpec,
) -> Result<Option<OrderBy>, Violation> {
    check_max("then_by", "fields", ORDER_FIELDS_MAX - 1, then_by.len())?;
    if order_by.is_empty() && !then_by.is_empty() {
        return Err(Violation::new("then_by", "requires order_by"));
    }
    let start = order_from.map(|value| value_from_wire("order_from", value)).transpose()?;
    let Some(mut order) = OrderBy::of_scan(order_by, descending, start.as_ref(), spec)? else {
        return Ok(None);
    };
    for (n, v1::SortField { field, descending }) in then_by.iter().enumerate() {
        order.then_by.push(if field.is_empty() {
            OrderBy::by_key(*descending)
        } else {
            OrderBy::new(field, *descending, spec)
                .map_err(|violation| Violation::new(format!("then_by[{n}].field"), violation.description))?
        });
    }
    Ok(Some(order))
}
