//! Pages of an approximate search, which finds more of the nearest records if it searches for more.

use flotilla_model::schema::Hnsw;

use super::*;

/// Returns a router with a collection that has a graph index, and 200 records.
async fn new_harness(partitions: u32) -> TestRouter {
    let mut harness = TestRouter::new().await;
    let mut graph_spec = spec("vms");
    graph_spec.partitions = partitions;
    let graph = VectorSpec::new(2, Distance::Euclidean, IndexKind::Hnsw(Hnsw::default()));
    graph_spec.vectors.insert("default".into(), graph);
    let request = v1::CreateCollectionRequest { spec: Some(spec_to_wire(&graph_spec)), exist_ok: false };
    harness.collections.create(request).await.unwrap();
    harness.records.upsert(upsert((0..200).map(record))).await.unwrap();
    harness
}

#[tokio::test]
async fn pages_neither_repeat_nor_omit_hits() {
    for partitions in [1, 3] {
        let mut harness = new_harness(partitions).await;
        let mut found = Vec::new();
        for offset in (0..60).step_by(10) {
            let page = v1::SearchRequest { offset, with_payload: true, ..nearest(0.0, 10) };
            let hits = harness.search.search(page).await.unwrap().into_inner().hits;
            assert!(hits.is_sorted_by(|a, b| a.score >= b.score), "{hits:?}");
            let records = hits.iter().map(|hit| hit.record.as_ref().unwrap());
            found.extend(records.map(|record| {
                assert_eq!(record.payload.len(), 1, "{record:?}");
                number(record)
            }));
        }
        assert_eq!(found[..4], [0, 1, 2, 4], "the first page is the result of a short search");
        found.sort_unstable();
        assert_eq!(found, (0..60).collect::<Vec<u64>>(), "{partitions} partitions");
    }
}

#[tokio::test]
async fn first_page_and_exact_search_need_one_search() {
    let mut harness = new_harness(1).await;
    let requests = [nearest(0.0, 30), v1::SearchRequest { offset: 20, exact: true, ..nearest(0.0, 10) }];
    for (calls, request) in (1..).zip(requests) {
        harness.search.search(request).await.unwrap();
        assert_eq!(harness.fake.seen("search").len(), calls);
    }
}

#[tokio::test]
async fn later_page_has_no_hits_of_missing_partitions() {
    let mut harness = new_harness(3).await;
    let map = harness.fake.map();
    let owner = |key: u64| map.collections.first().unwrap().partition_of(&Key::Number(key)).unwrap().id;
    // The first search finds this record for the second page. The second search lacks its partition.
    let missing = owner(7);
    harness.fake.refuse_views(missing);
    let read = Some(v1::ReadOptions { partial: v1::PartialResults::Allow.into(), ..Default::default() });
    let request = v1::SearchRequest { offset: 5, read, ..nearest(0.0, 10) };
    let response = harness.search.search(request).await.unwrap().into_inner();
    let coverage = response.coverage.unwrap();
    assert_eq!(coverage.missing.iter().map(|missing| missing.partition).collect::<Vec<u64>>(), [missing.0]);
    let keys: Vec<u64> = response.hits.iter().map(|hit| number(hit.record.as_ref().unwrap())).collect();
    assert!(keys.len() == 10 && keys.iter().all(|key| owner(*key) != missing), "{keys:?}");
}
