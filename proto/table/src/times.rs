//! Converts the values of `datetime` fields to the cells of timestamp columns.

use std::collections::BTreeMap;
use std::ops::Range;

use arrow_schema::{DataType, TimeUnit};
use flotilla_model::payload_reader::ValueHead;
use flotilla_model::schema::{CollectionSpec, FieldType, datetime_micros, datetime_text_micros};

/// The years 1 to 9999, which writes and the `datetime` of Python accept.
const MICROS: Range<i64> = -62_135_596_800_000_000..253_402_300_800_000_000;

pub(crate) fn data_type() -> DataType {
    DataType::Timestamp(TimeUnit::Microsecond, Some("UTC".into()))
}

/// Returns the cell of a value, and whether a write of that cell stores the same value.
pub(crate) fn cell(value: ValueHead<'_>) -> Option<(i64, bool)> {
    let cell = match value {
        ValueHead::Int(int) => (datetime_micros(&int.into())?, false),
        ValueHead::Text(text) => {
            (datetime_text_micros(text).or_else(|| datetime_micros(&text.into()))?, is_written_form(text))
        }
        _ => return None,
    };
    MICROS.contains(&cell.0).then_some(cell)
}

/// Whether a valid datetime has the notation of [`timestamp`](crate::scalars::timestamp), in microseconds.
fn is_written_form(text: &str) -> bool {
    let [_, _, _, _, b'-', _, _, _, _, _, b'T', _, _, _, _, _, b':', b'0'..=b'5', _, fraction @ .., b'Z'] =
        text.as_bytes()
    else {
        return false;
    };
    matches!(fraction.len(), 0 | 4 | 7) && !fraction.ends_with(b"000") && !fraction.ends_with(b" ")
}

/// The paths of the `datetime` fields, as a tree of their steps.
#[derive(Default)]
pub(crate) struct TimePaths {
    pub is_time: bool,
    steps: BTreeMap<String, TimePaths>,
}

impl TimePaths {
    pub fn of(spec: &CollectionSpec) -> TimePaths {
        let mut root = TimePaths::default();
        for (path, _) in spec.fields.iter().filter(|(_, kind)| **kind == FieldType::Datetime) {
            let end =
                path.split('.').fold(&mut root, |node, step| node.steps.entry(step.into()).or_default());
            end.is_time = true;
        }
        root
    }

    /// Returns the paths within the member with this name, which can contain dots.
    #[inline]
    pub fn member(&self, name: &str) -> Option<&TimePaths> {
        if self.steps.is_empty() {
            return None;
        }
        name.split('.').try_fold(self, |node, step| node.steps.get(step))
    }
}
