//! Invalid aggregations, and invalid sort orders of a scan.

use flotilla_proto::v1;
use flotilla_proto::v1::aggregation::{
    DateHistogram, Having, Histogram, Kind, Metric, OrderBy, Percentiles, Range, Ranges, Terms,
};

use super::{InvalidCase, OPEN, Request, STRICT, invalid};

fn aggregation_of(field: &str, kind: Kind) -> v1::Aggregation {
    v1::Aggregation { field: field.to_owned(), kind: Some(kind), ..Default::default() }
}

fn aggregate(collection: &str, aggregation: v1::Aggregation) -> Request {
    let aggregations = [("a".to_owned(), aggregation)].into();
    let collection = collection.to_owned();
    Request::Aggregate(v1::AggregateRequest { collection, aggregations, ..Default::default() })
}

fn many_aggregations(count: usize) -> Request {
    let metric = |n: usize| (n.to_string(), aggregation_of("x", Kind::Metric(Metric::Avg.into())));
    let aggregations = (0..count).map(metric).collect();
    Request::Aggregate(v1::AggregateRequest {
        collection: OPEN.to_owned(),
        aggregations,
        ..Default::default()
    })
}

fn nested(levels: usize) -> v1::Aggregation {
    (1..levels).fold(aggregation_of("x", Kind::Terms(Terms::default())), |inner, _| v1::Aggregation {
        aggregations: [("b".to_owned(), inner)].into(),
        ..aggregation_of("x", Kind::Terms(Terms::default()))
    })
}

fn ordered_by(metric: &str, kind: Kind) -> v1::Aggregation {
    let order_by = Some(OrderBy { metric: metric.to_owned(), ..Default::default() });
    v1::Aggregation { order_by, ..aggregation_of("x", kind) }
}

fn scan_ordered_by(collection: &str, order_by: &str, descending: bool) -> Request {
    let collection = collection.to_owned();
    let order_by = order_by.to_owned();
    Request::Scan(v1::ScanRequest { collection, order_by, descending, ..Default::default() })
}

pub(super) fn cases() -> Vec<InvalidCase> {
    let invalid_aggregations: Vec<(&str, v1::Aggregation, &[&str])> = vec![
        (
            "without a kind",
            v1::Aggregation { field: "x".into(), ..Default::default() },
            &["the kind of aggregation"],
        ),
        (
            "without a field",
            aggregation_of("", Kind::Metric(Metric::Sum.into())),
            &["aggregations.a.field", "missing"],
        ),
        (
            "with an empty path step",
            aggregation_of("a..b", Kind::Metric(Metric::Sum.into())),
            &["aggregations.a.field"],
        ),
        ("with an unknown metric", aggregation_of("x", Kind::Metric(99)), &["metric", "1 to 6", "99"]),
        (
            "with percentile -1",
            aggregation_of("x", Kind::Percentiles(Percentiles { percents: vec![-1.0] })),
            &["0 to 100"],
        ),
        (
            "with 65 percentiles",
            aggregation_of("x", Kind::Percentiles(Percentiles { percents: vec![1.0; 65] })),
            &["65", "64"],
        ),
        (
            "with 10,001 terms",
            aggregation_of("x", Kind::Terms(Terms { size: 10_001, ..Terms::default() })),
            &["size", "1 to 10000", "10001"],
        ),
        (
            "with an unknown order",
            aggregation_of("x", Kind::Terms(Terms { order: 9, ..Terms::default() })),
            &["order", "0 to 2", "9"],
        ),
        (
            "with a long prefix",
            aggregation_of("x", Kind::Terms(Terms { prefix_chars: u32::MAX, ..Terms::default() })),
            &["prefix_chars"],
        ),
        ("without ranges", aggregation_of("x", Kind::Ranges(Ranges::default())), &["ranges", "at least one"]),
        (
            "with 257 ranges",
            aggregation_of("x", Kind::Ranges(Ranges { ranges: vec![Range::default(); 257] })),
            &["257", "256"],
        ),
        (
            "with interval 0",
            aggregation_of("x", Kind::Histogram(Histogram { interval: 0.0, offset: 0.0, with_empty: false })),
            &["interval", "above 0"],
        ),
        (
            "with interval NaN",
            aggregation_of(
                "x",
                Kind::Histogram(Histogram { interval: f64::NAN, offset: 0.0, with_empty: false }),
            ),
            &["interval", "NaN"],
        ),
        (
            "with an infinite offset",
            aggregation_of(
                "x",
                Kind::Histogram(Histogram { interval: 1.0, offset: f64::INFINITY, with_empty: false }),
            ),
            &["offset", "finite"],
        ),
        (
            "with a date histogram of a non-date field",
            aggregation_of("x", Kind::DateHistogram(DateHistogram { unit: 1, ..Default::default() })),
            &["needs a field that is declared as datetime"],
        ),
        (
            "ordered by an unknown metric",
            ordered_by("sum", Kind::Terms(Terms::default())),
            &["order_by.metric", "no aggregation `sum`"],
        ),
        ("ordered without buckets", ordered_by("", Kind::Metric(Metric::Avg.into())), &["forms no groups"]),
        (
            "with a condition without bounds",
            v1::Aggregation {
                having: vec![Having::default()],
                ..aggregation_of("x", Kind::Terms(Terms::default()))
            },
            &["having[0]", "at least one of gt"],
        ),
        ("with 4 levels", nested(4), &["levels"]),
        ("with 40 levels", nested(40), &["levels"]),
    ];
    let mut cases: Vec<InvalidCase> = invalid_aggregations
        .into_iter()
        .map(|(name, aggregation, words)| {
            invalid(&format!("aggregate {name}"), aggregate(OPEN, aggregation), words)
        })
        .collect();
    let undeclared = aggregation_of("undeclared", Kind::Metric(Metric::Count.into()));
    cases.extend([
        invalid("no aggregation", many_aggregations(0), &["at least one"]),
        invalid("65 aggregations", many_aggregations(65), &["65", "64"]),
        invalid("aggregate an undeclared field", aggregate(STRICT, undeclared), &["undeclared", "strict"]),
        invalid("order by an invalid path", scan_ordered_by(OPEN, ".", false), &["order_by"]),
        invalid(
            "order by an undeclared field in a strict collection",
            scan_ordered_by(STRICT, "undeclared", false),
            &["undeclared", "strict"],
        ),
    ]);
    cases
}
