//! Selects the values that a [`Filter::ValueAt`](super::Filter::ValueAt) tests: by an exact path, and by
//! their types.

use serde::{Deserialize, Serialize};

use crate::Violation;
use crate::json_path::{JsonPath, PathStep};
use crate::limits::NAME_BYTES_MAX;
use crate::record::{PathRoot, Payload, Value, any_item, visit_values};
use crate::schema::check_max;

/// Leaves room for the brackets and quotes of the longest dotted path.
const PATH_BYTES_MAX: usize = 4 * NAME_BYTES_MAX;

/// The type of a value other than null.
///
/// Stored as the index of the variant: add new ones at the end.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display,
)]
#[display(rename_all = "lowercase")]
pub enum ValueType {
    /// A boolean.
    Bool,
    /// An integer. A float such as 5.0 is none.
    Integer,
    /// A float.
    Float,
    /// A text.
    Text,
    /// A list.
    List,
    /// A map.
    Map,
}

impl ValueType {
    pub(super) const ALL: [ValueType; 6] =
        [Self::Bool, Self::Integer, Self::Float, Self::Text, Self::List, Self::Map];

    fn of(value: &Value) -> Option<ValueType> {
        match value {
            Value::Null => None,
            Value::Bool(_) => Some(ValueType::Bool),
            Value::Int(_) | Value::Unsigned(_) => Some(ValueType::Integer),
            Value::Float(_) => Some(ValueType::Float),
            Value::Text(_) => Some(ValueType::Text),
            Value::List(_) => Some(ValueType::List),
            Value::Map(_) => Some(ValueType::Map),
        }
    }
}

/// The values at a path that have certain types.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ValueSelector {
    /// A [`JsonPath`]. Within a condition on another value, its first name is the whole dotted path of that
    /// value.
    pub path: String,
    /// Empty: any value, including null.
    pub types: Vec<ValueType>,
    /// Whether to select the elements of a list at the end of the path instead of the list.
    pub enters_list: bool,
}

/// A checked [`ValueSelector`].
#[derive(Clone, Debug, PartialEq)]
pub struct CompiledSelector {
    pub(super) path: JsonPath,
    types: Vec<ValueType>,
    enters_list: bool,
}

impl ValueSelector {
    pub(super) fn compile(&self) -> Result<CompiledSelector, Violation> {
        let location = "filter.value_at.path";
        check_max("filter", "bytes of a path with its brackets", PATH_BYTES_MAX, self.path.len())?;
        Ok(CompiledSelector {
            path: JsonPath::parse(&self.path).map_err(|reason| Violation::new(location, reason))?,
            types: ValueType::ALL.into_iter().filter(|kind| self.types.contains(kind)).collect(),
            enters_list: self.enters_list,
        })
    }
}

impl CompiledSelector {
    /// Calls `visit` with each selected value. Stops and returns true as soon as `visit` returns true.
    pub(super) fn visit(&self, root: PathRoot<'_>, visit: &mut impl FnMut(&Value) -> bool) -> bool {
        let value = root.get(self.path.first_field());
        value.is_some_and(|value| self.descend(value, &self.path.steps()[1..], visit))
    }

    fn descend(&self, value: &Value, steps: &[PathStep], visit: &mut impl FnMut(&Value) -> bool) -> bool {
        match (value, steps) {
            (Value::List(items), []) if self.enters_list => {
                any_item(items, |item| self.accepts(item) && visit(item))
            }
            (value, []) => self.accepts(value) && visit(value),
            (Value::Map(fields), [PathStep::Field(name), rest @ ..]) => {
                fields.get(name).is_some_and(|value| self.descend(value, rest, visit))
            }
            (Value::List(items), [PathStep::Index(index), rest @ ..]) => {
                items.get(*index).is_some_and(|item| self.descend(item, rest, visit))
            }
            (Value::List(items), [PathStep::Elements, rest @ ..]) => {
                any_item(items, |item| self.descend(item, rest, visit))
            }
            _ => false,
        }
    }

    fn accepts(&self, value: &Value) -> bool {
        self.types.is_empty() || ValueType::of(value).is_some_and(|kind| self.types.contains(&kind))
    }

    /// Whether all values of the field with the steps `dotted_path` are selected. An index of the field then
    /// decides the record.
    pub fn selects_all(&self, payload: &Payload, dotted_path: &[String]) -> bool {
        let mut unselected = 0_usize;
        visit_values(payload, dotted_path, &mut |_| {
            unselected += 1;
            false
        });
        // The dotted path leads to each selected value too, except nulls and lists.
        self.visit(PathRoot::Payload(payload), &mut |value| {
            unselected -= usize::from(!matches!(value, Value::Null | Value::List(_)));
            false
        });
        unselected == 0
    }
}
