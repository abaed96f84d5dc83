//! Searches of several indexes, queries of another kind, and updates.

use super::super::copies::COPY;
use super::*;

const TOPIC_DIMS: usize = 8;

/// Returns vectors of these topics in turn. Each topic fills its own subspace.
fn topics(seed: u64, count: usize, topics: Range<u64>) -> Vec<f32> {
    let mut random = SeededRandom::new(seed);
    let mut data = vec![0.0; count * DIMS];
    for (vector, topic) in data.chunks_mut(DIMS).zip(topics.cycle()) {
        let weights: [f32; TOPIC_DIMS] = std::array::from_fn(|_| random.signed());
        let mut basis = SeededRandom::new(1_000 + topic);
        vector.fill_with(|| weights.iter().map(|weight| weight * basis.signed()).sum());
    }
    data
}

fn rows(data: &[f32]) -> Rows<'_> {
    Rows::new(data, DIMS).unwrap()
}

fn build(data: &[f32]) -> Clusters {
    Clusters::build(BuildInput::new(rows(data), Distance::Euclidean, &Progress::new()), &()).unwrap()
}

/// Returns the index of `data`, which starts with the rows of `index` except for the `removed` first ones.
fn update(index: &Clusters, removed: u32, data: &[f32]) -> Clusters {
    let new_rows: Vec<u32> =
        (0..index.len() as u32).map(|row| row.checked_sub(removed).unwrap_or(u32::MAX)).collect();
    let progress = Progress::new();
    let input = BuildInput::new(rows(data), Distance::Euclidean, &progress);
    let updated = Clusters::update(input, BaseIndex { index, new_rows: &new_rows }).unwrap();
    assert_eq!(progress.done(), updated.len() as u64);
    Clusters::open(updated.to_bytes().into()).unwrap()
}

/// Returns the recall and the mean number of sketches. The indexes cover equal parts of `data`.
fn measure(indexes: &[Clusters], data: &[f32], queries: &[f32], k: usize) -> (f32, u64) {
    let mut hits = 0;
    let mut visited = 0;
    for vector in queries.chunks(DIMS) {
        let query = |data| VectorQuery::new(rows(data), Distance::Euclidean, vector);
        let last = query(data).exact(k)[k - 1].distance;
        let parts = indexes.iter().zip(data.chunks(data.len() / indexes.len()));
        let parts: Vec<_> = parts
            .map(|(index, data)| ClusterPart { index, query: query(data), sketches_max: usize::MAX })
            .collect();
        let results = Clusters::search_together(&parts, k, Clusters::effort_for_recall(TARGET).into());
        assert_eq!(results.iter().map(|result| result.found.len()).sum::<usize>(), k);
        for (result, part) in results.iter().zip(&parts) {
            let distances = result
                .found
                .iter()
                .map(|hit| Distance::Euclidean.between(vector, part.query.rows.row(hit.row)));
            hits += distances.filter(|distance| *distance <= last * 1.000_01).count();
            visited += result.stats.visited;
        }
    }
    let count = queries.len() / DIMS;
    (hits as f32 / (count * k) as f32, visited / count as u64)
}

#[test]
fn one_effort_serves_each_limit_query_and_number_of_indexes() {
    let data = topics(1, 32_000, 0..10);
    let ordinary = topics(2, QUERIES, 0..10);
    let foreign = topics(3, QUERIES, 20..80);
    let [one, eight] = [1, 8].map(|count| {
        let indexes: Vec<Clusters> = data.chunks(data.len() / count).map(build).collect();
        [(&ordinary, 10), (&ordinary, 1), (&ordinary, 300), (&foreign, 10)]
            .map(|(queries, k)| measure(&indexes, &data, queries, k))
    });
    assert!(one.iter().chain(&eight).all(|(recall, _)| *recall >= TARGET), "{one:?} {eight:?}");
    assert!(one[0].1 < one[3].1 / 2 && eight[0].1 < 5 * one[0].1, "{one:?} {eight:?}");
}

/// Checks the invariants of [`copies`].
fn check_copies(index: &Clusters) {
    let body = index.body();
    let mut own = Bitset::new(index.len());
    let mut copied = Bitset::new(index.len());
    for list in (0..index.header.lists).map(|number| body.list(number)) {
        let links: Vec<u32> = body.blocks(&list).flat_map(|block| *block.links).collect();
        assert!(links.is_sorted_by_key(|link| (link & COPY, *link == u32::MAX)), "{links:?}");
        for link in links.into_iter().filter(|link| *link != u32::MAX) {
            let rows = if link & COPY == 0 { &mut own } else { &mut copied };
            assert!(rows.insert(link & !COPY), "{link} occurs twice, or is out of range");
        }
    }
    assert_eq!(copied.count(), index.header.copies as usize);
    assert!(copied.iter().all(|row| own.contains(row)) && copied.count() > index.len() / 3);
}

#[test]
fn copies_save_sketches_and_a_reader_can_ignore_them() {
    let data = topics(1, 32_000, 0..10);
    let queries = topics(2, 200, 0..10);
    let progress = Progress::new();
    let input = BuildInput::new(rows(&data), Distance::Euclidean, &progress);
    let plain = build::build(input, build::list_count(32_000), Copies::Omit).unwrap();
    let mut indexes = [build(&data)];
    check_copies(&indexes[0]);
    let with_copies = measure(&indexes, &data, &queries, 10);
    // An older version does not read this part of the header.
    indexes[0].header.copies = 0;
    let ignored = measure(&indexes, &data, &queries, 10);
    let without = measure(&[plain], &data, &queries, 10);
    assert!(with_copies.0 >= without.0 - 0.005 && with_copies.1 < without.1, "{with_copies:?} {without:?}");
    assert!(ignored.0 >= without.0 - 0.005, "{ignored:?} {without:?}");
}

#[test]
fn updates_follow_a_replacement_of_all_topics() {
    const STEP: usize = 2_000;
    let all = [topics(1, 6 * STEP, 0..6), topics(2, 6 * STEP, 6..12)].concat();
    let window = |step: usize| &all[step * STEP * DIMS..][..6 * STEP * DIMS];
    let updated = (1..=6).fold(build(window(0)), |index, step| update(&index, STEP as u32, window(step)));
    let queries = topics(3, 200, 6..12);
    let [updated, fresh] =
        [updated, build(window(6))].map(|index| measure(&[index], window(6), &queries, 10));
    assert!(updated.0 >= fresh.0 - 0.01 && updated.1 * 10 <= fresh.1 * 13, "{updated:?} {fresh:?}");
}

#[test]
fn update_keeps_most_lists_and_contains_each_row_once() {
    let mut all = topics(1, 6_600, 0..4);
    // Copies of a removed row and of a kept one, among the old and the new rows.
    for (from, to) in [(7, 900), (7, 901), (2_000, 2_001), (2_000, 6_500), (3_000, 6_501)] {
        all.copy_within(from * DIMS..(from + 1) * DIMS, to * DIMS);
    }
    let base = build(&all[..6_000 * DIMS]);
    let data = &all[300 * DIMS..];
    let updated = update(&base, 300, data);
    let is_old = |list: &u32| {
        (0..base.header.lists).any(|old| base.body().centroid(old) == updated.body().centroid(*list))
    };
    assert!((0..updated.header.lists).filter(is_old).count() * 10 >= base.header.lists as usize * 8);
    check_copies(&updated);

    let index = AnyIndex::Clusters(updated);
    let stats = &mut Stats::default();
    let query = |row| VectorQuery::new(rows(data), Distance::Euclidean, rows(data).row(row));
    let mut found: Vec<u32> = index.search(&query(0), 10_000, 16, stats).iter().map(|hit| hit.row).collect();
    found.sort_unstable();
    assert!(found.into_iter().eq(0..6_300));
    for row in (0..6_300).step_by(20) {
        assert_eq!(index.search(&query(row), 1, 80, stats)[0].distance, 0.0, "{row}");
        assert_eq!(index.scan_codes(&query(row), 1, None, stats).unwrap()[0].distance, 0.0, "{row}");
    }
}

#[test]
fn damaged_or_outdated_base_is_not_copied() {
    let data = topics(1, 3_300, 0..4);
    let mut base = build(&data[..3_000 * DIMS]);
    let fresh = build(&data).to_bytes();
    assert!(update(&base, 0, &data).to_bytes() != fresh);
    let mut damaged = base.to_bytes();
    damaged[HEADER + base.layout.blocks.end - 100] ^= 1;
    let copies = std::mem::take(&mut base.header.copies);
    let without_copies = base.to_bytes();
    base.header = ClustersHeader { revision: 0, copies, ..base.header };
    for bytes in [damaged, without_copies, base.to_bytes()] {
        assert!(update(&Clusters::open(bytes.into()).unwrap(), 0, &data).to_bytes() == fresh);
    }
}

#[test]
fn small_updates_together_discard_the_calibration() {
    let data = topics(1, 8_000, 0..4);
    let mut index = build(&data[..6_000 * DIMS]);
    index.set_calibration(Calibration::from_bytes(&[1; _]));
    let is_calibrated = [6_200, 6_800, 7_400, 8_000].map(|rows| {
        index = update(&index, 0, &data[..rows * DIMS]);
        index.calibration() != Calibration::default()
    });
    assert!(is_calibrated[0] && !is_calibrated[3], "{is_calibrated:?}");
}
