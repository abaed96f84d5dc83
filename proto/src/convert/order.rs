//! The order of a scan.

use flotilla_model::Violation;
use flotilla_model::limits::ORDER_FIELDS_MAX;
use flotilla_model::query::ScanOrder;
use flotilla_model::schema::check_max;

use super::record::{value_from_wire, value_to_wire};
use crate::{shard, v1};

/// Converts the order of a scan. [`ScanOrder::check`] checks it against the collection.
pub fn scan_order_from_wire(
    order_by: &str,
    descending: bool,
    order_from: Option<v1::Value>,
    then_by: &[v1::SortField],
) -> Result<ScanOrder, Violation> {
    check_max("then_by", "fields", ORDER_FIELDS_MAX - 1, then_by.len())?;
    Ok(ScanOrder {
        field: order_by.to_owned(),
        is_descending: descending,
        start: order_from.map(|value| value_from_wire("order_from", value)).transpose()?,
        then_by: then_by.iter().map(|sort| (sort.field.clone(), sort.descending)).collect(),
    })
}

/// Returns a request to a node for the keys of all records in this order.
pub fn scan_to_wire(order: &ScanOrder) -> shard::ScanRequest {
    let then_by = order.then_by.iter().cloned();
    shard::ScanRequest {
        order_by: order.field.clone(),
        descending: order.is_descending,
        order_from: order.start.as_ref().map(value_to_wire),
        then_by: then_by.map(|(field, descending)| v1::SortField { field, descending }).collect(),
        ..Default::default()
    }
}
