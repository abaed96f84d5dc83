//! The size of a filter, as the limit for writes counts it.

use super::Filter;
use crate::limits::FILTER_VALUES_MAX;
use crate::schema::datetime_period;

impl Filter {
    /// Returns the number of conditions at all levels. `is_datetime` returns whether a field has this type.
    /// In a list of values for such a field, each date without a time is a condition, and the other values
    /// form one more.
    pub fn condition_count(&self, is_datetime: &dyn Fn(&str) -> bool) -> usize {
        let values = match self {
            Filter::In(field, values) if values.len() > 1 && is_datetime(field) => values,
            Filter::Except(field, values) if values.len() > FILTER_VALUES_MAX && is_datetime(field) => values,
            Filter::ValueAt(_, filter) => return filter.condition_count(is_datetime),
            _ => return 1 + self.parts().iter().map(|part| part.condition_count(is_datetime)).sum::<usize>(),
        };
        let periods = values.iter().filter_map(datetime_period);
        let dates = periods.filter(|period| period.start() != period.end()).count();
        1 + dates + usize::from((1..values.len()).contains(&dates))
    }
}

#[cfg(test)]
mod tests {
    use crate::filter::text::parse;

    #[test]
    fn dates_count_only_in_datetime_fields() {
        for (text, expected) in [
            ("a = 1 and b = 2", 3),
            ("a in ('2026-01-30', '2026-01-31')", 1),
            ("day in ('2026-01-30', '2026-01-31')", 3),
            ("day in ('2026-01-30', '2026-01-31T09:00:00Z', '2026-01-31T10:00:00Z')", 3),
        ] {
            assert_eq!(parse(text).unwrap().condition_count(&|field| field == "day"), expected, "{text}");
        }
    }
}
