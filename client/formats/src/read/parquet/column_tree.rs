//! Assigns the values of a Parquet row to their columns.
//!
//! The row reader returns some values without their type: timestamps in nanoseconds as integers, and JSON as
//! text. The type of the column restores it, also for values within lists, structs and maps.

use parquet::schema::types::Type;

use super::ValueConversion;

/// The columns below a node of the schema. A node with a single child has the same columns as the child, so
/// only nodes with several children are branches. This covers all ways to write a list.
#[derive(Debug)]
pub(super) enum ColumnTree {
    Column(ValueConversion),
    /// The children of a struct, or the key and the value of a map.
    Branch(Vec<ColumnTree>),
}

impl ColumnTree {
    /// Builds the tree of a node. `columns` contains the conversions of the remaining columns, in the order
    /// of the schema.
    pub(super) fn new(node: &Type, columns: &mut impl Iterator<Item = ValueConversion>) -> ColumnTree {
        if node.is_primitive() {
            return ColumnTree::Column(columns.next().unwrap_or(ValueConversion::Plain));
        }
        match node.get_fields() {
            [only] => ColumnTree::new(only, columns),
            fields => Self::Branch(fields.iter().map(|field| Self::new(field, columns)).collect()),
        }
    }

    pub(super) fn is_skipped(&self) -> bool {
        matches!(self, ColumnTree::Column(ValueConversion::Skipped))
    }

    /// Returns the columns of the child `index` of a value with `count` children.
    pub(super) fn child(&self, index: usize, count: usize) -> &ColumnTree {
        match self {
            ColumnTree::Branch(children) if count > 1 => {
                children.get(index).unwrap_or(&ColumnTree::Column(ValueConversion::Plain))
            }
            _ => self,
        }
    }
}
