//! Checks the filters of writes. Each replica evaluates them while it applies its log, and cannot cancel
//! that. So they have a lower limit than the filters of reads.

use flotilla_model::Violation;
use flotilla_model::filter::{CompiledFilter, Filter};
use flotilla_model::limits::SMALL_FILTER_NODES_MAX;
use flotilla_model::schema::{CollectionSpec, FieldType, check_max};
use flotilla_proto::convert::filter_from_wire;
use flotilla_proto::v1;

pub(super) fn compile(filter: &v1::Filter, spec: &CollectionSpec) -> Result<CompiledFilter, Violation> {
    let filter = filter_from_wire(filter.clone())?;
    let compiled = CompiledFilter::new(&filter, spec)?;
    check_size(&filter, spec)?;
    Ok(compiled)
}

pub(super) fn check_size(filter: &Filter, spec: &CollectionSpec) -> Result<(), Violation> {
    let count = filter.condition_count(&|field| spec.fields.get(field) == Some(&FieldType::Datetime));
    check_max("filter", "conditions in a write", SMALL_FILTER_NODES_MAX, count)
}
