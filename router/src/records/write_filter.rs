//! Checks the filters of writes. Each replica evaluates them while it applies its log, and cannot cancel that. So they have a lower limit
//! than the filters of reads.

use flotilla_model::Violation;
use flotilla_model::filter::{CompiledFilter, Filter};
use flotilla_model::limits::{FILTER_VALUES_MAX, SMALL_FILTER_NODES_MAX};
use flotilla_model::record::Value;
use flotilla_model::schema::{CollectionSpec, FieldType, check_max, datetime_period};
use flotilla_proto::convert::filter_from_wire;
use flotilla_proto::v1;

pub(super) fn compile(filter: &v1::Filter, spec: &CollectionSpec) -> Result<CompiledFilter, Violation> {
    let filter = filter_from_wire(filter.clone())?;
    let compiled = CompiledFilter::new(&filter, spec)?;
    check_size(&filter, spec)?;
    Ok(compiled)
}

pub(super) fn check_size(filter: &Filter, spec: &CollectionSpec) -> Result<(), Violation> {
    check_max("filter", "conditions in a write", SMALL_FILTER_NODES_MAX, condition_count(filter, spec))
}

fn condition_count(filter: &Filter, spec: &CollectionSpec) -> usize {
    1 + match filter {
        Filter::In(field, values) if values.len() > 1 => date_count(field, values, spec),
        Filter::Except(field, values) if values.len() > FILTER_VALUES_MAX => date_count(field, values, spec),
        _ => filter.parts().iter().map(|part| condition_count(part, spec)).sum(),
    }
}

/// Returns the number of dates without a time. Each of them is a separate range.
fn date_count(field: &str, values: &[Value], spec: &CollectionSpec) -> usize {
    if spec.fields.get(field) != Some(&FieldType::Datetime) {
        return 0;
    }
    values.iter().filter_map(datetime_period).filter(|period| period.start() != period.end()).count()
}
