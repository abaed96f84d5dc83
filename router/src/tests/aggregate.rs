//! Aggregations over several partitions.

use flotilla_proto::api_error::ApiError;
use flotilla_proto::v1::aggregation::{
    Cardinality, Having, Histogram, Kind, Metric, OrderBy, Percentiles, Range, Ranges, Terms, terms,
};
use tonic::Code;

use super::*;
use crate::tests::fake_node::Fault;

fn wire(field: &str, kind: Kind) -> v1::Aggregation {
    v1::Aggregation { field: field.to_owned(), kind: Some(kind), ..Default::default() }
}

fn request(name: &str, aggregation: v1::Aggregation) -> v1::AggregateRequest {
    let aggregations = [(name.to_owned(), aggregation)].into();
    v1::AggregateRequest { collection: "vms".into(), aggregations, ..Default::default() }
}

#[tokio::test]
async fn aggregations_merge_all_partitions() {
    let mut harness = TestRouter::with_records(200).await;
    let order = terms::Order::Value.into();
    let mut by_n = wire("cpu", Kind::Terms(Terms { size: 3, order, prefix_chars: 0 }));
    by_n.aggregations.insert("sum".into(), wire("cpu", Kind::Metric(Metric::Sum.into())));
    let mut aggregate_request = request("by_n", by_n);
    aggregate_request.aggregations.insert("all".into(), wire("cpu", Kind::Metric(Metric::Stats.into())));
    let response = harness.records.aggregate(aggregate_request).await.unwrap().into_inner();
    assert_eq!(response.count, 200);
    let coverage = response.coverage.unwrap();
    assert_eq!(coverage.partitions_total, coverage.partitions_answered);
    let kind = |name: &str| response.results[name].kind.clone().unwrap();
    let v1::aggregation_result::Kind::Stats(stats) = kind("all") else { panic!() };
    let value = |value: &v1::Value| flotilla_proto::convert::value_from_wire("v", value.clone()).unwrap();
    assert_eq!((stats.count, value(&stats.sum.unwrap())), (200, 300.into()));
    let v1::aggregation_result::Kind::Buckets(buckets) = kind("by_n") else { panic!() };
    let values: Vec<_> =
        buckets.buckets.iter().map(|b| (value(b.value.as_ref().unwrap()), b.count)).collect();
    assert_eq!(values, [(0.into(), 50), (1.into(), 50), (2.into(), 50)]);
    assert_eq!((buckets.other_count, buckets.count_error_max, buckets.missing_count), (50, 0, 0));
}

#[tokio::test]
async fn buckets_of_every_kind_are_ordered_and_selected_by_a_metric() {
    let mut harness = TestRouter::with_records(200).await;
    let number = |number: i64| Some(flotilla_proto::convert::value_to_wire(&number.into()));
    let range = |from: i64, to: i64| Range { name: format!("{from}"), from: number(from), to: number(to) };
    let kinds = [
        Kind::Terms(Terms { size: 2, ..Default::default() }),
        Kind::Ranges(Ranges { ranges: (0..4).map(|cpu| range(cpu, cpu + 1)).collect() }),
        Kind::Histogram(Histogram { interval: 1.0, ..Default::default() }),
    ];
    for kind in kinds {
        let size = if matches!(kind, Kind::Terms(_)) { 0 } else { 2 };
        let mut by_cpu = wire("cpu", kind);
        by_cpu.aggregations.insert("sum".into(), wire("cpu", Kind::Metric(Metric::Sum.into())));
        by_cpu.order_by = Some(OrderBy { metric: "sum".into(), size, ..Default::default() });
        by_cpu.having = vec![Having { metric: "sum".into(), lt: number(150), ..Default::default() }];
        let response = harness.records.aggregate(request("a", by_cpu)).await.unwrap().into_inner();
        let Some(v1::aggregation_result::Kind::Buckets(buckets)) = &response.results["a"].kind else {
            panic!()
        };
        let sum = |bucket: &v1::aggregation_result::Bucket| bucket.results["sum"].kind.clone().unwrap();
        let value = |value: i64| v1::aggregation_result::Kind::Value(number(value).unwrap());
        // The group with the sum 150 is excluded, and that with the sum 0 is beyond the size.
        assert_eq!(buckets.buckets.iter().map(sum).collect::<Vec<_>>(), [value(100), value(50)]);
        assert_eq!(buckets.other_count, 50);
    }
}

#[tokio::test]
async fn invalid_aggregation_is_rejected_before_any_call() {
    let mut harness = TestRouter::with_records(5).await;
    let mut error_for = async |aggregate_request: v1::AggregateRequest| {
        let status = harness.records.aggregate(aggregate_request).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument, "{status}");
        status.message().to_owned()
    };
    let empty = v1::AggregateRequest { collection: "vms".into(), ..Default::default() };
    assert!(error_for(empty).await.contains("at least one is needed"));
    let fieldless = error_for(request("a", wire("", Kind::Metric(Metric::Sum.into())))).await;
    assert!(fieldless.starts_with("aggregations.a.field: is missing"), "{fieldless}");
    let percents = Kind::Percentiles(Percentiles { percents: vec![50.0, f64::NAN] });
    let error = error_for(request("p", wire("cpu", percents))).await;
    assert_eq!(error, "aggregations.p.percents: must be 0 to 100, got NaN");
    let size =
        error_for(request("t", wire("cpu", Kind::Terms(Terms { size: 10_001, ..Terms::default() })))).await;
    assert_eq!(size, "aggregations.t.size: must be 1 to 10000, got 10001");
    let mut within = wire("cpu", Kind::Metric(Metric::Avg.into()));
    within.aggregations.insert("x".into(), wire("cpu", Kind::Metric(Metric::Avg.into())));
    assert!(error_for(request("m", within)).await.contains("it forms no groups"));
    let mut deep = wire("cpu", Kind::Terms(Terms::default()));
    for _ in 0..3 {
        let inner = deep;
        deep = wire("cpu", Kind::Terms(Terms::default()));
        deep.aggregations.insert("d".into(), inner);
    }
    assert!(error_for(request("d", deep)).await.contains("levels"));
    let ordered = |metric: &str, order| {
        let mut terms = wire("cpu", Kind::Terms(Terms { order, ..Terms::default() }));
        terms.aggregations.insert("stats".into(), wire("cpu", Kind::Metric(Metric::Stats.into())));
        terms.order_by = Some(OrderBy { metric: metric.into(), ..Default::default() });
        request("o", terms)
    };
    let error = error_for(ordered("other", 0)).await;
    assert_eq!(error, "aggregations.o.order_by.metric: the buckets contain no aggregation `other`");
    assert!(error_for(ordered("stats", 0)).await.contains("`stats` has several results"));
    let by_value = terms::Order::Value.into();
    assert!(error_for(ordered("", by_value)).await.contains("cannot be combined with `terms.order`"));
    let having =
        |having| request("h", v1::Aggregation { having, ..wire("cpu", Kind::Terms(Terms::default())) });
    assert!(error_for(having(vec![Having::default()])).await.contains("needs at least one of gt, gte"));
    let text = Some(flotilla_proto::convert::value_to_wire(&"a".into()));
    let error = error_for(having(vec![Having { gte: text, ..Default::default() }])).await;
    assert_eq!(error, "aggregations.h.having[0].gte: must be a finite number, got text");
    assert!(error_for(having(vec![Having::default(); 17])).await.contains("17"));
    let kindless = v1::Aggregation { field: "cpu".into(), ..Default::default() };
    assert!(error_for(request("k", kindless)).await.contains("the kind of aggregation is missing"));
    assert!(harness.fake.seen("aggregate").is_empty());
}

#[tokio::test]
async fn missing_partition_is_reported() {
    let mut harness = TestRouter::with_records(50).await;
    harness.fake.fault("aggregate", Fault::Refuse(ApiError::DataLoss("gone".into())));
    let aggregate_request = request("all", wire("", Kind::Metric(Metric::Count.into())));
    let error = harness.records.aggregate(aggregate_request.clone()).await.unwrap_err();
    assert_eq!(error.code(), Code::DataLoss, "{error}");
}

#[tokio::test]
async fn search_returns_only_hits_that_are_aggregated() {
    let mut harness = TestRouter::with_records(50).await;
    harness.fake.fault("aggregate", Fault::Refuse(ApiError::DataLoss("gone".into())));
    let aggregations = request("all", wire("", Kind::Metric(Metric::Count.into()))).aggregations;
    let read = Some(v1::ReadOptions { partial: v1::PartialResults::Allow.into(), ..Default::default() });
    let aggregation_scope = v1::AggregationScope::Hits.into();
    let search = v1::SearchRequest { aggregations, aggregation_scope, read, ..nearest(0.0, 50) };
    let response = harness.search.search(search).await.unwrap().into_inner();
    assert_eq!(response.coverage.unwrap().missing.len(), 1);
    let hits = flotilla_proto::convert::value_to_wire(&(response.hits.len() as i64).into());
    assert_eq!(response.results["all"].kind, Some(v1::aggregation_result::Kind::Value(hits)));
}

#[tokio::test]
async fn distinct_values_are_counted_exactly_on_request() {
    let mut harness = TestRouter::with_collection().await;
    for first in (0..15_000).step_by(1_000) {
        let records = (first..first + 1_000).map(|n| record(n).field("user", n as i64 % 9_000));
        harness.records.upsert(upsert(records)).await.unwrap();
    }
    for exact in [true, false] {
        let users = request("users", wire("user", Kind::Cardinality(Cardinality { exact })));
        let mut results = harness.records.aggregate(users).await.unwrap().into_inner().results;
        let kind = results.remove("users").unwrap().kind;
        let Some(v1::aggregation_result::Kind::Cardinality(count)) = kind else { panic!("{kind:?}") };
        assert_eq!(count.relative_error == 0.0, exact);
        assert!(!exact || count.value == 9_000, "{count:?}");
    }
}
