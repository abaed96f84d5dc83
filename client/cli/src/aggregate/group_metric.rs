//! Parses the metrics by which `--order` and `--having` order and select groups.

use std::ops::Bound;
use std::str::FromStr;

use anyhow::{Context as _, bail, ensure};
use flotilla_client::Aggregation;
use flotilla_model::record::Value;

use crate::field_arg;

/// The metrics, for error messages.
const METRICS: &str = "count, sum, avg, min, max, distinct, or a percentile such as p95";

/// A metric of a field, such as `sum:price`.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct FieldMetric {
    /// The name of its result and of its column, such as `sum(price)`.
    pub(super) name: String,
    pub(super) aggregation: Aggregation,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum GroupOrder {
    /// By the number of records.
    Count,
    /// By the value of the group.
    Value,
    Metric(FieldMetric),
}

/// A condition on the number of records or on a metric.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Having {
    /// The metric; `None`: the number of records.
    pub(super) metric: Option<FieldMetric>,
    /// Lower and upper bound.
    range: (Bound<Value>, Bound<Value>),
}

impl FromStr for FieldMetric {
    type Err = anyhow::Error;

    fn from_str(word: &str) -> anyhow::Result<FieldMetric> {
        let (kind, field) = word
            .split_once(':')
            .with_context(|| format!("`{word}`: expected `count`, or METRIC:FIELD such as sum:price"))?;
        ensure!(!field.is_empty(), "`{word}` contains no field name");
        let percent = kind.strip_prefix('p').and_then(|percent| percent.parse::<f64>().ok());
        let build: &dyn Fn(&str) -> Aggregation = match kind {
            "count" => &Aggregation::count,
            "sum" => &Aggregation::sum,
            "avg" => &Aggregation::avg,
            "min" => &Aggregation::min,
            "max" => &Aggregation::max,
            "distinct" => &Aggregation::cardinality,
            _ if matches!(percent, Some(0.0..=100.0)) => {
                &|field| Aggregation::percentiles(field, percent.as_slice())
            }
            _ => bail!("unknown metric `{kind}`; use {METRICS}"),
        };
        let field = field_arg::parse(field).map_err(anyhow::Error::msg)?;
        let kind = percent.map_or(kind.to_owned(), |percent| format!("p{percent}"));
        Ok(FieldMetric { name: format!("{kind}({field})"), aggregation: build(&field) })
    }
}

impl FromStr for GroupOrder {
    type Err = anyhow::Error;

    fn from_str(word: &str) -> anyhow::Result<GroupOrder> {
        Ok(match word {
            "count" => GroupOrder::Count,
            "value" => GroupOrder::Value,
            _ if !word.contains(':') => {
                bail!("`{word}`: expected count, value, or METRIC:FIELD such as sum:price")
            }
            _ => GroupOrder::Metric(word.parse()?),
        })
    }
}

impl Having {
    /// Adds the condition to a grouping.
    pub(super) fn apply(&self, group: Aggregation) -> Aggregation {
        group.having(self.metric.as_ref().map_or("", |metric| &metric.name), self.range.clone())
    }
}

impl FromStr for Having {
    type Err = anyhow::Error;

    fn from_str(word: &str) -> anyhow::Result<Having> {
        // A field name can contain an operator, a number cannot. So the last operator is the right one.
        const OPERATORS: [char; 3] = ['<', '>', '='];
        let expected = format!("`{word}`: expected a condition such as 'sum:price > 1000' or 'count >= 10'");
        let Some(end) = word.rfind(OPERATORS) else { bail!(expected) };
        let head = &word[..=end];
        let value = word[end + 1..].trim();
        let metric = head.trim_end_matches(OPERATORS);
        let integer = value.parse().map(Value::Int).or_else(|_| value.parse().map(Value::unsigned));
        let value = match (integer, value.parse::<f64>()) {
            (Ok(integer), _) => integer,
            (_, Ok(float)) if float.is_finite() => Value::Float(float),
            _ => Value::Text(value.trim_matches(['"', '\'']).to_owned()),
        };
        ensure!(value != Value::Text(String::new()), expected);
        let range = match &head[metric.len()..] {
            ">" => (Bound::Excluded(value), Bound::Unbounded),
            ">=" => (Bound::Included(value), Bound::Unbounded),
            "<" => (Bound::Unbounded, Bound::Excluded(value)),
            "<=" => (Bound::Unbounded, Bound::Included(value)),
            "=" => (Bound::Included(value.clone()), Bound::Included(value)),
            other => bail!("`{word}`: unknown operator `{other}`; use <, <=, =, >= or >"),
        };
        let metric = metric.trim();
        ensure!(!metric.ends_with('!'), "`{word}`: unknown operator `!=`; use <, <=, =, >= or >");
        let metric = if metric == "count" { None } else { Some(metric.parse()?) };
        Ok(Having { metric, range })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_are_parsed() {
        let parse = |word: &str| word.parse::<GroupOrder>();
        assert_eq!(parse("count").unwrap(), GroupOrder::Count);
        assert_eq!(parse("value").unwrap(), GroupOrder::Value);
        for (word, name) in
            [("sum:price", "sum(price)"), ("p99.5:a:b", "p99.5(a:b)"), ("count:note", "count(note)")]
        {
            let GroupOrder::Metric(metric) = parse(word).unwrap() else { panic!("{word}") };
            assert_eq!(metric.name, name);
        }
        for invalid in ["", "price", "sum", "sum:", "total:price", "p101:price", "pNaN:price", "p:price"] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn conditions_are_parsed() {
        use Bound::{Excluded, Included, Unbounded};
        let parse = |word: &str| word.parse::<Having>();
        let range = |word: &str| parse(word).unwrap().range;
        assert_eq!(range("sum:price > 1000"), (Excluded(1_000.into()), Unbounded));
        assert_eq!(range("count>=10"), (Included(10.into()), Unbounded));
        let largest = Value::Unsigned(u64::MAX);
        assert_eq!(range("max:id >= 18446744073709551615"), (Included(largest), Unbounded));
        assert_eq!(range("avg:a<b <= -0.5"), (Unbounded, Included((-0.5).into())));
        assert_eq!(range("count = 1"), (Included(1.into()), Included(1.into())));
        assert_eq!(range("max:made < \"2026-01-01\""), (Unbounded, Excluded("2026-01-01".into())));
        assert_eq!(parse("count < 5").unwrap().metric, None);
        assert_eq!(parse("avg:a<b <= 1").unwrap().metric.unwrap().name, "avg(a<b)");
        assert_eq!(parse("sum:`Umsatz (€)` > 1").unwrap().metric.unwrap().name, "sum(Umsatz (€))");
        for invalid in ["", "count", "> 5", "count >", "count != 5", "count == 5", "price > 5", "sum:a => 1"]
        {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }
}
