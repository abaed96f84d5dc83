//! Compares exact searches by codes with a scan of the full vectors of each segment.

use flotilla_index::{Processor, Stats};
use flotilla_storage::{Method, NearestQuery};

use super::*;

/// Every ninth record lacks the vector, and every 200th has the same one.
fn write_with_gaps(fixture: &mut RecallFixture, keys: impl Iterator<Item = u64>) {
    let records = keys.map(|n| match n {
        _ if n % 9 == 4 => Record::new(n).field("anywhere", 0.0),
        _ if n % 200 == 0 => record(n).vector("v", vector(0)),
        _ => record(n),
    });
    let rows = records.map(|record| StoredRow::from_domain(&record, &fixture.spec).unwrap()).collect();
    fixture.index += 1;
    fixture.store.upsert(fixture.index, rows).unwrap();
    fixture.store.publish(fixture.index);
}

fn scanned_hits(segments: &[&dyn SegmentView], request: &PartitionSearch) -> Vec<(f32, Key)> {
    let query = crate::normalized(&request.query);
    let mut hits = Vec::new();
    for segment in segments {
        let rows = request.filter.as_ref().map(|filter| segment.matching(filter).unwrap());
        let all =
            NearestQuery { rows: rows.as_ref(), ..NearestQuery::new("v", &query, 100_000, Method::Exact) };
        let found = segment.nearest(&all, &mut Stats::default()).unwrap();
        hits.extend(found.into_iter().map(|hit| (hit.distance, segment.key(hit.row).unwrap())));
    }
    hits.retain(|(distance, _)| request.max_distance.is_none_or(|farthest| *distance <= farthest));
    hits.sort_by(|a, b| a.partial_cmp(b).unwrap());
    hits.truncate(request.limit);
    hits
}

#[test]
fn codes_give_the_hits_of_full_vectors_in_sealed_and_growing_segments() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = RecallFixture::new(dir.path(), IndexKind::Flat);
    write_with_gaps(&mut fixture, (0..3_000).rev());
    fixture.settle();
    // These replace sealed rows, and form chunks with and without codes.
    for keys in [2_900..5_000, 4_990..5_600, 5_600..5_630] {
        write_with_gaps(&mut fixture, keys);
    }
    let filters = [0.9, 0.1, 0.001].map(|share| fixture.below("anywhere", share));
    let vectors = [vector(0), vec![0.0; DIMS]].into_iter().chain((9_000..9_012).map(vector));
    let searches = vectors.enumerate().map(|(n, query)| PartitionSearch {
        limit: [10, 1, 300][n % 3],
        exact: true,
        max_distance: (n == 5).then_some(0.2),
        ..new_search(&query, n.checked_sub(1).and_then(|n| filters.get(n % 5)))
    });
    let searches: Vec<PartitionSearch> = searches.collect();
    for deleted in [0..0, 1_000..3_300] {
        fixture.delete(deleted.step_by(2));
        let view = fixture.store.view();
        let segments: Vec<&dyn SegmentView> = view.segments().collect();
        let batch =
            crate::search_batch(&segments, &fixture.spec, &Vec::from_iter(&searches), &Processor).unwrap();
        for (request, together) in searches.iter().zip(batch) {
            assert_eq!(together, fixture.search(request));
            let hits: Vec<_> = together.hits.into_iter().map(|hit| (hit.distance, hit.key)).collect();
            assert_eq!(hits, scanned_hits(&segments, request));
        }
        let start = flotilla_meter::usage().bytes_read;
        fixture.search(&searches[4]);
        let bytes = flotilla_meter::usage().bytes_read - start;
        assert!(bytes < view.live() * DIMS as u64 * 2, "a search reads {bytes} bytes");
    }
}
