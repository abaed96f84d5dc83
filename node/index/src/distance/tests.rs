use half::f16;
use proptest::prelude::*;

use super::*;
use crate::test_vectors::SeededRandom;

/// An expected sum, and the magnitude that its rounding error is relative to.
#[derive(Clone, Copy)]
struct Reference {
    value: f64,
    magnitude: f64,
}

/// Computes the expected sums in double precision, in the order of [`PackedMetric`]: products, cosine,
/// squared and absolute differences. The magnitude is the sum of the absolute terms; for the cosine it is 4.
fn reference(a: &[f32], b: &[f32]) -> [Reference; 4] {
    let pairs = || a.iter().zip(b).map(|(&x, &y)| (f64::from(x), f64::from(y)));
    let sum = |term: &dyn Fn(f64, f64) -> f64| pairs().map(|(x, y)| term(x, y)).sum::<f64>();
    let dot = sum(&|x, y| x * y);
    let magnitude = sum(&|x, y| (x * y).abs());
    // Each difference is rounded too, relative to its own size; the factor 2 covers that.
    let l2 = sum(&|x, y| (x - y) * (x - y));
    let l1 = sum(&|x, y| (x - y).abs());
    let lengths = (sum(&|x, _| x * x) * sum(&|_, y| y * y)).sqrt();
    let cosine = if lengths == 0.0 { 0.0 } else { dot / lengths };
    [(dot, magnitude), (cosine, 4.0), (l2, 2.0 * l2), (l1, 2.0 * l1)]
        .map(|(value, magnitude)| Reference { value, magnitude })
}

fn to_half(value: f32) -> u16 {
    f16::from_f32(value).to_bits()
}

#[test]
fn finite_half_floats_convert_exactly() {
    for half in (0..=u16::MAX).map(f16::from_bits).filter(|half| half.is_finite()) {
        assert_eq!(scalar::from_half(half.to_bits()).to_bits(), half.to_f32().to_bits(), "{half}");
    }
}

/// Checks the bound in the module documentation. The last term is the loss of denormal products per addition.
fn assert_near(name: &str, actual: f32, expected: Reference, dims: usize) {
    let Reference { value: expected, magnitude } = expected;
    let bound = (dims + 4) as f64 * (f64::from(f32::EPSILON) * magnitude + f64::from(f32::from_bits(1)));
    let error = (f64::from(actual) - expected).abs();
    assert!(error <= bound, "{name}, {dims} dims: {actual} is {error} off {expected}, bound {bound}");
}

fn check_all(query: &[f32], rows: [&[f32]; 4]) {
    let dims = query.len();
    for family in families() {
        for (metric, sum) in family.floats.into_iter().enumerate() {
            for (row, four) in rows.into_iter().zip(sum.four(query, &rows)) {
                // The squares of tiny values underflow to zero, and so does the length.
                let has_length = |vector: &[f32]| vector.iter().any(|x| x.abs() > 1e-15);
                if metric == usize::from(COSINE) && !(has_length(query) && has_length(row)) {
                    continue;
                }
                let expected = reference(query, row)[metric];
                assert_near(family.name, (sum.one)(query, row), expected, dims);
                assert_near(family.name, four, expected, dims);
            }
        }
    }
}

/// Compares every kernel for narrow values with the reference for the widened values. Sums of bytes must be
/// equal to the bit.
fn check_narrow(dims: usize, random: &mut SeededRandom) {
    let mut random_values = |scale: f32| (0..dims).map(|_| random.signed() * scale).collect::<Vec<f32>>();
    for scale in [1.0, 60_000.0, 1e-6] {
        let halves = [random_values(scale), random_values(scale)]
            .map(|values| values.into_iter().map(to_half).collect());
        let packed = halves.each_ref().map(|halves: &Vec<u16>| {
            let mut words = vec![0.0; dims.div_ceil(2) + 1];
            bytemuck::cast_slice_mut(&mut words[1..])[..dims].copy_from_slice(halves);
            words
        });
        let wide = halves
            .map(|halves| halves.into_iter().map(|half| f16::from_bits(half).to_f32()).collect::<Vec<f32>>());
        for family in families() {
            let [query, row] = packed.each_ref().map(|words| &words[1..]);
            let both = reference(&wide[0], &wide[1]);
            let itself = reference(&wide[0], &wide[0]);
            for (metric, sum) in family.halves.into_iter().enumerate() {
                assert_near(family.name, (sum.one)(query, row), both[metric], dims);
                let fours = sum.four(query, &[row, query, row, query]);
                for (four, expected) in fours.into_iter().zip([both, itself, both, itself]) {
                    assert_near(family.name, four, expected[metric], dims);
                }
            }
        }
    }
    let mut extremes = [vec![-128_i8; dims], vec![127; dims]];
    for _ in 0..2 {
        let packed = extremes.each_ref().map(|bytes| {
            let mut words = vec![0.0; dims.div_ceil(4) + 1];
            bytemuck::cast_slice_mut(&mut words[1..])[..dims].copy_from_slice(bytes);
            words
        });
        let wide = extremes.each_ref().map(|bytes| bytes.iter().map(|x| f32::from(*x)).collect::<Vec<f32>>());
        for family in families() {
            for (metric, expected) in reference(&wide[0], &wide[1]).into_iter().enumerate() {
                let [query, row] = packed.each_ref().map(|words| &words[1..]);
                let sum = family.bytes[metric];
                let actual = (sum.one)(query, row);
                let itself = (sum.one)(query, query);
                assert_eq!(actual, expected.value as f32, "{} {metric} of {dims}", family.name);
                let fours = sum.four(query, &[row, query, row, query]);
                assert_eq!(fours, [actual, itself, actual, itself], "{}, four", family.name);
            }
            let differ = bytemuck::cast_slice::<f32, u8>(&packed[0][1..]).iter();
            let differ = differ.zip(bytemuck::cast_slice::<f32, u8>(&packed[1][1..]));
            let differ: u32 = differ.map(|(x, y)| (x ^ y).count_ones()).sum();
            let [query, row] = packed.each_ref().map(|words| &words[1..]);
            let differ = differ as f32;
            assert_eq!((family.bits.one)(query, row), differ, "{}", family.name);
            let fours = family.bits.four(query, &[row, query, row, query]);
            assert_eq!(fours, [differ, 0.0, differ, 0.0], "{}, four", family.name);
        }
        extremes = [0, 1].map(|_| (0..dims).map(|_| random.next() as i8).collect());
    }
}

/// Checks five vectors that start `shift` floats into a buffer, so that loads are unaligned.
fn check_seeded(seed: u64, dims: usize, shift: usize, scale: f32) {
    let mut random = SeededRandom::new(seed);
    let buffers: [Vec<f32>; 5] =
        std::array::from_fn(|_| (0..dims + shift).map(|_| random.signed() * scale).collect());
    let [q, a, b, c, d] = buffers.each_ref().map(|buffer| &buffer[shift..]);
    check_all(q, [a, b, c, d]);
}

#[test]
fn kernels_match_reference_for_all_lengths() {
    for dims in (0..=200).chain([255, 256, 257, 384, 768, 1024, 1536, 4095, 4096]) {
        check_seeded(dims as u64, dims, dims % 9, 1.0);
        check_narrow(dims, &mut SeededRandom::new(dims as u64));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]
    #[test]
    fn kernels_match_reference_for_random_input(seed: u64, dims in 1usize..=4096, shift in 0usize..17, power in -22i32..=16) {
        check_seeded(seed, dims, shift, 10f32.powi(power));
        check_narrow(dims, &mut SeededRandom::new(seed));
    }
}

#[test]
fn denormals_are_not_flushed() {
    let tiny = [f32::from_bits(3); 40];
    let huge = [1e15f32; 40];
    check_all(&tiny, [&huge, &huge, &tiny, &[0.0; 40]]);
    let product = Distance::Dot.between(&tiny, &huge);
    assert!(product < 0.0, "denormals were flushed to zero");
}

#[test]
fn infinities_and_nan_are_preserved() {
    for family in families() {
        let [dot, _, l2, l1] = family.floats;
        for i in [0, 7, 33] {
            let mut row = [0.5f32; 37];
            row[i] = f32::INFINITY;
            assert_eq!((dot.one)(&row, &[1.0; 37]), f32::INFINITY);
            row[i] = f32::NAN;
            assert!((l2.one)(&row, &[1.0; 37]).is_nan() && (l1.one)(&row, &[1.0; 37]).is_nan());
            assert!(dot.four(&[1.0; 37], &[&row; 4]).iter().all(|x| x.is_nan()));
        }
    }
}

#[test]
fn distances_have_expected_values() {
    let a = [0.6, 0.8];
    let b = [1.0, 0.0];
    assert_eq!(Distance::Dot.between(&a, &b), -0.6);
    assert_eq!(Distance::Cosine.between(&a, &b), 1.0 - 0.6);
    assert!((Distance::Euclidean.between(&a, &b) - 0.8).abs() < 1e-6);
    assert_eq!(Distance::Manhattan.between(&a, &b), 0.4 + 0.8);
    assert!((Distance::UnnormalizedCosine.between(&[1.2, 1.6], &[5.0, 0.0]) - 0.4).abs() < 1e-6);
    assert_eq!(Distance::UnnormalizedCosine.between(&[0.0; 3], &[1.0; 3]), 1.0);
    assert_eq!(Distance::Hamming.between(&[f32::from_bits(0b1011)], &[f32::from_bits(0b0110)]), 3.0);
    let bytes = |bytes: [i8; 4]| [f32::from_bits(u32::from_le_bytes(bytes.map(|x| x as u8)))];
    let a = bytes([3, 4, 0, 0]);
    let b = bytes([-128, 127, 127, 0]);
    assert_eq!(Distance::Byte(PackedMetric::Dot).between(&a, &b), -124.0);
    assert_eq!(
        Distance::Byte(PackedMetric::Euclidean).between(&a, &b),
        (131 * 131 + 123 * 123 + 127 * 127) as f32
    );
    assert_eq!(Distance::Byte(PackedMetric::Manhattan).between(&a, &b), 381.0);
    assert_eq!(Distance::Byte(PackedMetric::Angle).between(&a, &a), 0.0);
    let halves = [f32::from_bits(u32::from(to_half(1.5)) | u32::from(to_half(-2.0)) << 16)];
    assert_eq!(Distance::Half(PackedMetric::Dot).between(&halves, &halves), -6.25);
    assert_eq!(Distance::Dot.between(&[0.0], &[1.0]).to_bits(), 0, "no negative zero");
}

#[test]
fn kernels_use_the_shorter_length() {
    for family in families() {
        let dot = family.floats[0];
        assert_eq!((dot.one)(&[1.0; 20], &[1.0; 33]), 20.0);
        if let Some(four) = dot.four {
            assert_eq!(four(&[1.0; 50], &[&[1.0; 9], &[1.0; 40], &[1.0; 50], &[1.0; 60]]), [9.0; 4]);
        }
    }
}

#[test]
fn best_kernel_set_is_supported() {
    assert!(families().iter().any(|family| family.name == instruction_set()));
}

/// Compares the kernels for bytes and bits with the portable ones.
fn check_integers(query: &[f32], rows: [&[f32]; 4]) {
    let kernels = |family: &KernelSet| family.bytes.into_iter().chain([family.bits]);
    for family in families() {
        for (metric, (sum, portable)) in kernels(family).zip(kernels(&scalar::FAMILY)).enumerate() {
            let actual = [rows.map(|row| (sum.one)(query, row)), sum.four(query, &rows)];
            assert_eq!(actual, [portable.four(query, &rows); 2], "{} {metric} {}", family.name, query.len());
        }
    }
}

#[test]
fn narrow_kernels_equal_portable_ones_for_all_alignments() {
    let mut random = SeededRandom::new(3);
    let words: Vec<f32> = (0..200).map(|_| f32::from_bits(random.next() as u32)).collect();
    // Sums of small integers are exact in any order.
    let mut half = || to_half((random.signed() * 50.0).round());
    let halves: Vec<f32> = (0..200).map(|_| bytemuck::cast([half(), half()])).collect();
    for len in 0..=80 {
        for shift in 0..16 {
            let starts = [17, 34, 51, 68].map(|start| start + shift);
            check_integers(&words[shift..][..len], starts.map(|start| &words[start..][..len]));
            let query = &halves[shift..][..len];
            let rows = starts.map(|start| &halves[start..][..len]);
            for family in families() {
                for (sum, portable) in family.halves.into_iter().zip(scalar::FAMILY.halves) {
                    let actual = [rows.map(|row| (sum.one)(query, row)), sum.four(query, &rows)];
                    assert_eq!(actual, [portable.four(query, &rows); 2], "{} {len}", family.name);
                }
            }
        }
    }
}

#[test]
fn extreme_bytes_do_not_overflow_at_maximum_dims() {
    let rows = [-128_i8, 127, -1, 0].map(|byte| vec![bytemuck::cast::<_, f32>([byte; 4]); 65_536 / 4]);
    for query in &rows {
        check_integers(query, rows.each_ref().map(Vec::as_slice));
    }
}

#[test]
fn kernels_widen_all_finite_half_floats_exactly() {
    let ones: [f32; 4] = bytemuck::cast([to_half(1.0); 8]);
    for family in families() {
        for half in (0..=u16::MAX).map(f16::from_bits).filter(|half| half.is_finite()) {
            let mut row = [0; 8];
            row[usize::from(half.to_bits() % 8)] = half.to_bits();
            let row: [f32; 4] = bytemuck::cast(row);
            assert_eq!((family.halves[0].one)(&ones, &row), half.to_f32(), "{}", family.name);
        }
    }
}
