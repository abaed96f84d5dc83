//! The path of a condition. Qdrant's paths enter a list only with brackets, and each of its tests applies to
//! certain types. Flotilla's dotted paths enter all lists, so a condition `value_at` around each test selects
//! the values that Qdrant tests.
//!
//! Payload indexes do not contain this structure. A test that an index evaluates has no such condition, which
//! would read payloads.

use flotilla_model::filter::{Filter, ValueSelector, ValueType};
use flotilla_model::limits::NAME_BYTES_MAX;
use flotilla_model::schema::check_max;
use flotilla_proto::api_error::invalid;

use super::any;
use crate::failure::Failure;
use crate::json_path::JsonPath;
use crate::metered::reserve;

/// A path from the root of the payload, in both forms.
pub(super) struct ExactPath {
    json: String,
    pub(super) dotted: String,
    /// Whether the key is one name without dots. The dotted path then leads to the same whole value.
    pub(super) is_name: bool,
}

impl ExactPath {
    /// Within `nested`, `list` is the dotted path of the list in whose elements `key` starts.
    pub(super) fn new(list: Option<&str>, key: &JsonPath) -> Result<ExactPath, Failure> {
        let names = key.without_brackets();
        let is_name = key.steps().len() == 1 && !names.contains('.');
        let path = match list {
            Some(list) => {
                ExactPath { json: format!("\"{list}\".{key}"), dotted: format!("{list}.{names}"), is_name }
            }
            None => ExactPath { json: key.to_string(), dotted: names, is_name },
        };
        // The limit of a dotted path applies, not the higher one of a selector.
        check_max("filter", "bytes", NAME_BYTES_MAX, path.dotted.len()).map_err(invalid)?;
        // Each path becomes two conditions.
        reserve(path.json.len() + path.dotted.len() + 2 * size_of::<Filter>());
        Ok(path)
    }

    /// One value at the path satisfies the condition. It can be a whole list, or null.
    pub(super) fn any_value(&self, condition: Filter) -> Filter {
        value_at(self.json.clone(), &[], false, condition)
    }

    /// One value at the path, or one element of a list there, has one of the types and satisfies the
    /// condition.
    pub(super) fn any_item(&self, types: &[ValueType], condition: Filter) -> Filter {
        value_at(self.json.clone(), types, true, condition)
    }

    /// One object in a list at the path satisfies the condition. The path may end with the brackets of that
    /// list.
    pub(super) fn any_object(&self, condition: Filter) -> Filter {
        let list = self.json.trim_suffix("[]");
        value_at(format!("{list}[]"), &[ValueType::Map], false, condition)
    }
}

fn value_at(path: String, types: &[ValueType], enters_list: bool, condition: Filter) -> Filter {
    if condition == any(Vec::new()) {
        return condition;
    }
    Filter::ValueAt(ValueSelector { path, types: types.to_vec(), enters_list }, Box::new(condition))
}
