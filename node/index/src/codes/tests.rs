//! Tests of product codes.

use std::hint::black_box;

use super::super::test_vectors::{Sample, clustered};
use super::*;
use crate::Progress;

const DISTANCES: [Distance; 3] = [Distance::Dot, Distance::Cosine, Distance::Euclidean];

fn build_codes(sample: &Sample, distance: Distance, threads: usize) -> Codes {
    build_with_seed(sample, distance, 7, threads)
}

fn build_with_seed(sample: &Sample, distance: Distance, seed: u64, threads: usize) -> Codes {
    let params = CodeBuildParams { kind: CodeKind::Product, links: 32, seed };
    Codes::build(
        BuildInput { rows: sample.rows(), distance, threads, progress: &Progress::new() },
        Duplicates::default(),
        params,
    )
    .unwrap()
}

#[test]
fn product_code_has_one_byte_per_subvector() {
    for (dims, groups) in [(1, 1), (8, 1), (67, 9), (100, 13), (384, 48)] {
        let codes = build_codes(&clustered(1, 300, dims, 5), Distance::Cosine, 1);
        assert_eq!((codes.header.width(), codes.layout.row), (groups, groups + FACTORS));
        assert_eq!((codes.layout.fans, codes.layout.end), (codes.bytes().len(), codes.bytes().len()));
    }
}

#[test]
#[ignore = "slow"]
fn product_code_distances_have_small_error() {
    for dims in [24, 67, 100, 384] {
        let sample = clustered(3, 2_000, dims, 30);
        let queries = clustered(3, 20, dims, 30);
        for distance in DISTANCES {
            let codes = build_codes(&sample, distance, 2);
            let mut mean_error = 0.0;
            let mut mean_bias = 0.0;
            for query in 0..20 {
                let query = queries.rows().row(query);
                let tables = codes.product_query(query);
                for row in 0..2_000 {
                    let error = tables.one(row) - distance.between(query, sample.rows().row(row));
                    mean_error += f64::from(error.abs()) / 40_000.0;
                    mean_bias += f64::from(error) / 40_000.0;
                }
            }
            // For unit vectors. The errors of the values cancel out, so the error falls with the number of
            // dims. The Euclidean distance contains the dot product twice.
            let times = if distance == Distance::Euclidean { 2.0 } else { 1.0 };
            let bound = times * 0.3 / (dims as f64).sqrt();
            assert!(
                mean_error < bound && mean_bias.abs() < bound / 10.0,
                "{distance:?} {dims}: {mean_error} {mean_bias} {bound}"
            );
        }
    }
}

#[test]
#[ignore = "slow"]
fn codes_do_not_depend_on_thread_count() {
    let sample = clustered(4, 3_000, 100, 20);
    let one = build_codes(&sample, Distance::Cosine, 1);
    for threads in [0, 2, 3, 8] {
        assert!(build_codes(&sample, Distance::Cosine, threads).bytes() == one.bytes(), "{threads}");
    }
    assert!(build_with_seed(&sample, Distance::Cosine, 8, 1).bytes() != one.bytes());
}

#[test]
fn few_rows_are_encoded_exactly() {
    for len in [1, 2, 7, 100, 255] {
        for dims in [5, 67, 100] {
            let sample = clustered(len as u64, len, dims, 3);
            let codes = build_codes(&sample, Distance::Euclidean, 2);
            for row in 0..len as u32 {
                let tables = codes.product_query(sample.rows().row(row));
                let own = tables.one(row);
                assert!(own.abs() < 0.05, "{len} x {dims}: {own}");
                let four = tables.four([row, 0, u32::MAX, len as u32]);
                assert_eq!(four, [own, tables.one(0), f32::INFINITY, f32::INFINITY]);
            }
        }
    }
    let none = build_codes(&clustered(1, 0, 16, 1), Distance::Dot, 2);
    assert!(none.is_empty() && none.product_query(&[0.5; 16]).one(0) == f32::INFINITY);
}

#[test]
fn equal_and_non_finite_rows_do_not_panic() {
    let mut sample = Sample { data: vec![0.5; 40 * 20], dims: 20 };
    let codes = build_codes(&sample, Distance::Euclidean, 1);
    assert_eq!(codes.product_query(&[0.5; 20]).one(3), 0.0);
    for (row, value) in [(3, f32::NAN), (4, f32::INFINITY), (5, f32::MAX), (6, -f32::MAX), (7, 1e-40)] {
        sample.data[row * 20..][..20].fill(value);
    }
    for distance in DISTANCES {
        let codes = build_codes(&sample, distance, 1);
        for query in [[f32::NAN; 20], [f32::INFINITY; 20], [f32::MAX; 20], [0.0; 20]] {
            let tables = codes.product_query(&query);
            (0..40).for_each(|row| _ = black_box(tables.one(row)));
        }
        let others =
            [&codes.product_query(&[0.5; 3]), &codes.product_query(&[]), &codes.product_query(&[0.5; 100])];
        assert!(others.iter().all(|tables| !tables.one(0).is_infinite()));
    }
}

#[test]
fn open_accepts_only_valid_codes() {
    let sample = clustered(6, 300, 67, 9);
    let codes = build_codes(&sample, Distance::Dot, 2);
    let open = |bytes: &[u8], rows: usize| Codes::open(bytes.to_vec().into(), rows);
    let opened = open(codes.bytes(), 300).unwrap();
    assert_eq!(
        (opened.kind(), opened.header, opened.bytes()),
        (CodeKind::Product, codes.header, codes.bytes())
    );
    let query = sample.rows().row(5);
    let before = codes.product_query(query);
    let after = opened.product_query(query);
    assert!((0..300).all(|row| before.one(row) == after.one(row)));
    let shifted = Shifted([&[0], codes.bytes()].concat());
    let shifted = Codes::open(bytes::Bytes::from_owner(shifted), 300).unwrap();
    assert!((0..300).all(|row| before.one(row) == shifted.product_query(query).one(row)));
    assert!(open(codes.bytes(), 299).is_err());
    for i in 0..HEADER {
        let mut damaged = codes.bytes().to_vec();
        damaged[i] ^= 1 << (i % 8);
        assert!(open(&damaged, 300).is_err(), "byte {i}");
    }
    for len in (0..codes.bytes().len()).step_by(97) {
        assert!(open(&codes.bytes()[..len], 300).is_err(), "cut to {len}");
    }
    assert!(open(&[codes.bytes(), &[0; 64]].concat(), 300).is_err());
}

#[test]
fn damaged_body_does_not_panic() {
    let sample = clustered(6, 40, 20, 4);
    let codes = build_codes(&sample, Distance::Cosine, 1);
    for i in HEADER..codes.bytes().len() {
        let mut damaged = codes.bytes().to_vec();
        damaged[i] ^= 0xff;
        let opened = Codes::open(damaged.into(), 40).unwrap();
        let tables = opened.product_query(sample.rows().row(1));
        assert!((40..50).all(|row| tables.one(row) == f32::INFINITY), "byte {i}");
        (0..40).for_each(|row| _ = black_box(tables.one(row)));
    }
}

struct Shifted(Vec<u8>);

impl AsRef<[u8]> for Shifted {
    fn as_ref(&self) -> &[u8] {
        &self.0[1..]
    }
}
