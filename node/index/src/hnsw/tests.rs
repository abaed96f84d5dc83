use super::super::conformance;
use super::super::test_vectors::{Sample, SeededRandom, clustered, with_copies};
use super::*;
use crate::{Distance, Progress, Rows, VectorQuery};

fn build(rows: Rows<'_>, distance: Distance, params: &HnswBuildParams, threads: usize) -> Graph {
    Graph::build(BuildInput { rows, distance, threads, progress: &Progress::new() }, params).unwrap()
}

#[test]
#[ignore = "slow"]
fn passes_conformance_suite() {
    conformance::check_all::<Graph>(&HnswBuildParams::default(), false);
}

#[test]
fn params_are_clamped() {
    let sample = clustered(1, 300, 8, 5);
    for (m, ef_construction) in [(0, 0), (1, 1), (2, 3), (500, 1)] {
        let params = HnswBuildParams { m, ef_construction, seed: 1 };
        let graph = build(sample.rows(), Distance::Cosine, &params, 2);
        let query = VectorQuery::new(sample.rows(), Distance::Cosine, sample.rows().row(5));
        assert_eq!(graph.search(&query, 300, 0, &mut Stats::default()).len(), 300);
    }
}

#[test]
fn presets_have_high_recall() {
    let sample = clustered(6, 1500, 12, 20);
    for (m, ef_construction, ef) in [(8, 100, 50), (16, 200, 100), (32, 400, 200), (64, 800, 400)] {
        let preset = HnswBuildParams { m, ef_construction, ..HnswBuildParams::default() };
        let graph = build(sample.rows(), Distance::Cosine, &preset, 2);
        let found = (0..100).filter(|row| {
            let query = VectorQuery::new(sample.rows(), Distance::Cosine, sample.rows().row(*row));
            let nearest = graph.search(&query, 1, ef, &mut Stats::default());
            nearest[0].row == *row
        });
        assert!(found.count() >= 98, "{preset:?}");
    }
}

#[test]
fn equal_rows_are_reachable() {
    let data = vec![0.5f32; 2000 * 4];
    let rows = Rows::new(&data, 4).unwrap();
    for threads in [1, 4] {
        let params = HnswBuildParams { m: 4, ef_construction: 20, seed: 3 };
        let graph = build(rows, Distance::Euclidean, &params, threads);
        let query = VectorQuery::new(rows, Distance::Euclidean, &[0.5; 4]);
        let found = graph.search(&query, 2000, 0, &mut Stats::default());
        assert_eq!(found.len(), 2000);
    }
}

#[test]
fn zero_vectors_are_reachable_by_cosine() {
    for (len, zeros) in [(3, 1), (300, 1), (300, 100), (300, 300)] {
        let mut sample = clustered(1, len, 8, 5);
        sample.data[..zeros * 8].fill(0.0);
        let params = HnswBuildParams::default();
        let graph = build(sample.rows(), Distance::Cosine, &params, 1);
        let query = VectorQuery::new(sample.rows(), Distance::Cosine, sample.rows().row(len as u32 - 1));
        let found = graph.search(&query, len, 0, &mut Stats::default());
        assert_eq!(found.len(), len);
        assert_eq!(found.iter().filter(|hit| hit.distance == 1.0).count(), zeros);
    }
}

/// The copies differ only by rounding errors.
#[test]
fn almost_equal_rows_do_not_hide_other_rows() {
    let (mut sample, is_copy) = with_copies(&clustered(17, 1200, 16, 30), 514, 1, 5);
    let mut random = SeededRandom::new(4);
    sample.data.iter_mut().for_each(|value| *value *= 1.0 + f32::EPSILON / 2.0 * random.signed());
    for distance in [Distance::Cosine, Distance::Dot] {
        let params = HnswBuildParams::default();
        let recall = conformance::recall_of_others::<Graph>(&params, distance, &sample, &is_copy);
        assert!(recall >= 0.99, "{distance:?}: {recall}");
    }
}

/// 30 % of the rows differ by about 1e-5, so rounding errors hide the differences between their dot products.
#[test]
fn dot_product_has_high_recall_near_almost_equal_rows() {
    let (mut sample, is_copy) = with_copies(&clustered(17, 2800, 16, 30), 1200, 1, 5);
    let mut random = SeededRandom::new(4);
    for row in sample.data.chunks_mut(16) {
        row.iter_mut().for_each(|value| *value += 1e-5 * random.signed());
        let norm = row.iter().map(|value| value * value).sum::<f32>().sqrt();
        row.iter_mut().for_each(|value| *value /= norm);
    }
    let rows = sample.rows();
    let params = HnswBuildParams::default();
    let graph = build(rows, Distance::Dot, &params, 1);
    let copy = rows.row(is_copy.iter().position(|is_copy| *is_copy).unwrap() as u32);
    let mut hits = 0;
    for _ in 0..100 {
        let vector: Vec<f32> = copy.iter().map(|value| value + 0.25 * random.signed()).collect();
        let query = VectorQuery::new(rows, Distance::Dot, &vector);
        let farthest = query.exact(10)[9].distance + 4.0 * f32::EPSILON;
        let found = graph.search(&query, 10, 100, &mut Stats::default());
        hits += found.iter().filter(|neighbor| neighbor.distance <= farthest).count();
    }
    // 942, and 765 with links by dot product.
    assert!(hits >= 900, "{hits} of 1000");
}

/// The beam is too narrow for the check for tight clusters, so only links lead out of the rejected cluster.
#[test]
fn far_links_connect_separate_clusters() {
    const CLUSTERS: u32 = 40;
    let mut random = SeededRandom::new(8);
    let centres: Vec<f32> = (0..CLUSTERS * 64).map(|_| random.signed()).collect();
    let data: Vec<f32> =
        centres.iter().cycle().take(6_000 * 64).map(|value| value + 0.5 * random.signed()).collect();
    let rows = Rows::new(&data, 64).unwrap();
    let accepted = crate::Bitset::with_rows(6_000, (0..6_000).filter(|row| row % CLUSTERS >= 8));
    let graph = build(rows, Distance::Euclidean, &HnswBuildParams::default(), 1);
    let mut hits = 0;
    for row in (0..400).filter(|row| !accepted.contains(*row)) {
        let query = VectorQuery::new(rows, Distance::Euclidean, rows.row(row))
            .with_filter(crate::RowFilter::Bits(&accepted));
        let tenth = query.exact(10)[9].distance * 1.000_01;
        let found = graph.search(&query, 10, 60, &mut Stats::default());
        hits += found.iter().filter(|hit| hit.distance <= tenth).count();
    }
    assert!(hits >= 780, "{hits} of 800");
}

#[test]
fn dot_product_of_normalized_rows_creates_same_graph_as_cosine() {
    let mut sample = clustered(3, 500, 8, 10);
    sample.data[..8].fill(0.0);
    let build_bytes =
        |sample: &Sample, distance| build(sample.rows(), distance, &HnswBuildParams::default(), 1).to_bytes();
    assert!(build_bytes(&sample, Distance::Dot) == build_bytes(&sample, Distance::Cosine));
    sample.data[8..16].iter_mut().for_each(|value| *value *= 1.01);
    assert!(build_bytes(&sample, Distance::Dot) != build_bytes(&sample, Distance::Cosine));
}

#[test]
fn wider_beam_improves_results() {
    let sample = clustered(12, 3000, 16, 30);
    let params = HnswBuildParams { m: 6, ef_construction: 40, seed: 3 };
    let graph = build(sample.rows(), Distance::Cosine, &params, 1);
    let distance_sum = |ef| {
        let mut stats = Stats::default();
        let sum: f64 = (0..40)
            .flat_map(|row| {
                let query = VectorQuery::new(sample.rows(), Distance::Cosine, sample.rows().row(row * 7));
                graph.search(&query, 10, ef, &mut stats)
            })
            .map(|neighbor| f64::from(neighbor.distance))
            .sum();
        (sum, stats.visited)
    };
    let narrow = distance_sum(10);
    let wide = distance_sum(300);
    assert!(narrow.0 >= wide.0 && narrow.1 < wide.1);
}

#[test]
fn open_reports_kind_of_damage() {
    let sample = clustered(2, 400, 4, 5);
    let good = build(sample.rows(), Distance::Dot, &HnswBuildParams::default(), 1).to_bytes();
    let open_damaged = |i: usize, flip: u8| {
        let mut bytes = good.clone();
        bytes[i] ^= flip;
        Graph::open(Bytes::from(bytes)).unwrap_err()
    };
    assert_eq!(open_damaged(0, 1), IndexError::WrongMagic);
    assert_eq!(open_damaged(8, 2), IndexError::UnsupportedVersion(3));
    assert_eq!(open_damaged(12, 1), IndexError::InvalidHeader);
    assert_eq!(open_damaged(200, 1), IndexError::ChecksumMismatch(0));
    assert_eq!(open_damaged(good.len() - 1, 1), IndexError::ChecksumMismatch(usize::from(good[16]) - 1));
    let truncated_len = good.len() as u64 - 4;
    let len = good.len() as u64;
    let short = Graph::open(Bytes::from(good[..truncated_len as usize].to_vec())).unwrap_err();
    assert_eq!(short, IndexError::WrongLength { expected: len, actual: truncated_len });
}

/// The checksums match but the ids are invalid, as if written by a faulty or malicious program.
#[test]
fn open_rejects_invalid_ids_with_valid_checksums() {
    let sample = clustered(2, 400, 4, 5);
    let good = build(sample.rows(), Distance::Dot, &HnswBuildParams::default(), 1).to_bytes();
    let open_forged = |i: usize, word: u32, layer: usize| {
        let mut words: Vec<u32> =
            good.as_chunks::<4>().0.iter().map(|word| u32::from_le_bytes(*word)).collect();
        words[i] = word;
        let section = if layer == 0 {
            48..48 + 400 * 32
        } else {
            48 + 400 * 32..48 + 400 * 32 + words[7] as usize * 18
        };
        let bytes = |words: &[u32]| words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<u8>>();
        words[22 + layer] = crc32fast::hash(&bytes(&words[section]));
        words[47] = crc32fast::hash(&bytes(&words[..47]));
        Graph::open(Bytes::from(bytes(&words))).map(drop)
    };
    let upper = 48 + 400 * 32;
    assert_eq!(open_forged(48, 0, 0), Ok(()), "a valid change with corrected checksums");
    assert_eq!(open_forged(48, 400, 0), Err(IndexError::InvalidVertex(0)));
    assert_eq!(open_forged(upper, 400, 1), Err(IndexError::InvalidVertex(1)));
    assert_eq!(open_forged(5, 4000, 0), Err(IndexError::InvalidHeader), "entry");
    assert_eq!(open_forged(6, u32::MAX, 0), Err(IndexError::InvalidHeader), "more than MAX_ROWS rows");
    assert!(
        matches!(open_forged(6, 1 << 30, 0), Err(IndexError::WrongLength { .. })),
        "rejected before any allocation"
    );
    assert_eq!(open_forged(3, 0, 0), Err(IndexError::InvalidHeader), "m");
    assert_eq!(open_forged(4, 17, 0), Err(IndexError::InvalidHeader), "layers");
}

#[test]
fn parallel_searches_return_same_results() {
    let sample = clustered(15, 1000, 8, 10);
    let graph = build(sample.rows(), Distance::Cosine, &HnswBuildParams::default(), 2);
    let search = |row: u32| {
        let query = VectorQuery::new(sample.rows(), Distance::Cosine, sample.rows().row(row));
        graph.search(&query, 5, 40, &mut Stats::default())
    };
    let expected: Vec<_> = (0..200).map(search).collect();
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| (0..200u32).for_each(|row| assert_eq!(search(row), expected[row as usize])));
        }
    });
}

#[test]
fn graph_does_not_depend_on_thread_count() {
    let (sample, _) = with_copies(&clustered(9, 2_900, 16, 30), 100, 7, 5);
    let params = HnswBuildParams { m: 4, ef_construction: 20, seed: 1 };
    let [one, three] =
        [1, 3].map(|threads| build(sample.rows(), Distance::Cosine, &params, threads).to_bytes());
    assert!(one == three);
}
