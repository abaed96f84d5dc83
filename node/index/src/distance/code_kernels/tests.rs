use super::*;
use crate::test_vectors::SeededRandom;

#[test]
fn code_kernels_return_identical_results() {
    let mut state = 9u64;
    let mut random = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) as u32
    };
    for len in [0, 1, 31, 32, 33, 64, 95, 384, 1000, 4096] {
        let mut row = || -> Vec<i8> { (0..len).map(|_| ((random() % 255) as i32 - 127) as i8).collect() };
        let query = row();
        let rows = [row(), row(), row(), row()];
        let rows: [&[i8]; 4] = [0, 1, 2, 3].map(|i| &rows[i][..]);
        let extreme = vec![-127i8; len];
        for family in families() {
            let name = family.name;
            let one = rows.map(|row| (family.bytes)(&query, row));
            assert_eq!(one, bytes_four_scalar(&query, &rows), "{name} {len}");
            assert_eq!((family.bytes_four)(&query, &rows), one, "{name} {len}");
            assert_eq!((family.bytes)(&extreme, &extreme), 127 * 127 * len as i32, "{name} {len}");
        }
    }
    for words in [0usize, 1, 6, 12, 1024] {
        let mut word = || u64::from(random()) << 33 ^ u64::from(random());
        let planes: Vec<[u64; PLANES]> = (0..words).map(|_| std::array::from_fn(|_| word())).collect();
        let add = 0.5f32;
        let scale = 0.25f32;
        let error = 2.0f32;
        let mut sketches = Vec::new();
        for _ in 0..2 {
            let bits: Vec<u8> = (0..words).flat_map(|_| word().to_le_bytes()).collect();
            let ones: u32 = bits.iter().map(|byte| byte.count_ones()).sum();
            let factors = [add.to_bits(), scale.to_bits(), error.to_bits(), ones].map(u32::to_le_bytes);
            sketches.extend([&bits[..], factors.as_flattened()].concat());
        }
        let stride = words * 8 + 16;
        let terms =
            EstimateTerms { base: 1.0, weight: -2.0, step: 3.0, lowest: -20.0, all: 7.0, error_factor: 0.5 };
        let value = |i: usize| -> u32 {
            (0..PLANES).map(|plane| ((planes[i / 64][plane] >> (i % 64) & 1) as u32) << plane).sum()
        };
        let naive = |row: usize| -> f32 {
            let is_set = |i: &usize| sketches[row * stride + i / 8] >> (i % 8) & 1 == 1;
            let set = (0..words * 64).filter(is_set);
            let signed: f32 = set.map(|i| 3.0 * value(i) as f32 - 20.0).sum();
            1.0 + add - 2.0 * scale * (signed - 7.0)
        };
        let strided = SketchTable { bytes: &sketches, stride };
        for family in families() {
            let mut estimates = SketchEstimates::NONE;
            (family.planes)(&planes, &strided, &terms, &[1, 0, 2], &mut estimates);
            let expected = [naive(1), naive(0), f32::INFINITY];
            assert_eq!(estimates.distances[..3], expected, "{} {words}", family.name);
            assert_eq!(estimates.errors[..3], [1.0, 1.0, 0.0], "{} {words}", family.name);
        }
    }
    for pairs in [0usize, 1, 3, 48, 128] {
        let mut pair = || -> NibblePair { std::array::from_fn(|_| random() as u8) };
        let counts: Vec<NibblePair> = (0..pairs).map(|_| pair()).collect();
        let sketches: Vec<NibblePair> = (0..pairs).map(|_| pair()).collect();
        let sums = sketches_scalar(&counts, &sketches);
        let naive = |slot: usize| -> usize {
            let value =
                |pair: &NibblePair, half: usize| usize::from(pair[half + slot % 16]) >> (slot / 16 * 4) & 15;
            let both = counts.iter().zip(&sketches);
            both.flat_map(|(c, s)| [0, 16].map(|half| usize::from(c[half + value(s, half)]))).sum()
        };
        for (slot, sum) in sums.iter().enumerate() {
            assert_eq!(usize::from(*sum), naive(slot) % 65_536, "{pairs} {slot}");
        }
        for family in families() {
            let found = (family.sketch_sums)(&counts, &sketches);
            assert_eq!(found, sums, "{} {pairs}", family.name);
        }
        let add = [0.25; SLOTS];
        let scale = [-1.5; SLOTS];
        let error = [2.0; SLOTS];
        let mut links = [7; SLOTS];
        links[3] = u32::MAX;
        let block =
            SketchBlock { sketches: &sketches, add: &add, scale: &scale, error: &error, links: &links };
        let mean = sums.iter().map(|sum| f32::from(*sum)).sum::<f32>() / SLOTS as f32;
        let condition =
            BoundCondition { step: 0.5, lowest: -3.0, doubt: -0.1, bound: -1.5 * (0.5 * mean - 3.0) + 0.04 };
        let mask = rows_within_bound_scalar(&counts, &block, &condition);
        let expected = (0..SLOTS).filter(|slot| *slot != 3 && f32::from(sums[*slot]) > mean);
        assert_eq!(mask, expected.fold(0, |bits, slot| bits | 1 << slot), "{pairs}");
        for family in families() {
            assert_eq!((family.sketches)(&counts, &block, &condition), mask, "{} {pairs}", family.name);
        }
    }
}

#[test]
fn byte_products_equal_portable_ones_for_all_lengths_and_alignments() {
    let mut random = SeededRandom::new(1);
    let values: Vec<i8> = (0..400).map(|_| (random.next() as i8).max(-127)).collect();
    let extremes = [-127, 127, -1, 0].map(|value| vec![value; 65_536]);
    let check = |query: &[i8], rows: [&[i8]; 4]| {
        for family in families() {
            let actual = [rows.map(|row| (family.bytes)(query, row)), (family.bytes_four)(query, &rows)];
            assert_eq!(actual, [bytes_four_scalar(query, &rows); 2], "{} {}", family.name, query.len());
        }
    };
    for len in 0..=260 {
        for shift in 0..16 {
            check(&values[shift..][..len], [17, 34, 51, 68].map(|start| &values[start + shift..][..len]));
        }
    }
    extremes.iter().for_each(|query| check(query, extremes.each_ref().map(Vec::as_slice)));
}

#[test]
fn sketch_kernels_equal_portable_ones_for_all_lengths_and_alignments() {
    let mut random = SeededRandom::new(2);
    let terms = EstimateTerms { base: 0.0, weight: 1.0, step: 1.0, lowest: 0.0, all: 0.0, error_factor: 1.0 };
    // With all bits set, each count reaches its maximum.
    for words in [(0..4_096).map(|_| random.next()).collect(), vec![u64::MAX; 4_096]] {
        let bytes: &[u8] = bytemuck::cast_slice(&words);
        for (len, shift) in (0..=70).chain([1_024]).flat_map(|len| (0..16).map(move |shift| (len, shift))) {
            let planes = &words.as_chunks().0[..len];
            let record = [&bytes[..shift + len * 8], bytemuck::cast_slice(&[0f32, 1.0, 1.0, 0.0])].concat();
            let table = SketchTable { bytes: &record[shift..], stride: len * 8 + 16 };
            let [counts, pairs] =
                [shift, 99 + shift].map(|start| &bytes[start..].as_chunks().0[..len.min(128)]);
            let results = |family: &CodeKernels| {
                let mut estimates = SketchEstimates::NONE;
                (family.planes)(planes, &table, &terms, &[0], &mut estimates);
                (estimates.distances[0], (family.sketch_sums)(counts, pairs))
            };
            for family in families() {
                assert_eq!(results(family), results(&SCALAR), "{} {len} {shift}", family.name);
            }
        }
    }
}

#[test]
fn bound_conditions_equal_portable_ones_for_ties_and_special_values() {
    let mut random = SeededRandom::new(3);
    let values = [0.0, 1.0, -1.0, 2.0, -2.0, 0.5, f32::INFINITY, f32::NEG_INFINITY, f32::NAN];
    for bound in values[..8].repeat(20) {
        let [add, scale, error] = &[(); 3].map(|()| [(); SLOTS].map(|()| values[random.below(values.len())]));
        let links = &[(); SLOTS].map(|()| u32::MAX - random.below(5) as u32);
        // The sums exceed the signed integers of 16 bits.
        let counts = [[255; SLOTS]; 128];
        let block = SketchBlock { sketches: &counts, add, scale, error, links };
        let condition = BoundCondition { step: 0.5, lowest: -32_639.0, doubt: -2.0, bound };
        let expected = rows_within_bound_scalar(&counts, &block, &condition);
        for family in families() {
            assert_eq!((family.sketches)(&counts, &block, &condition), expected, "{}", family.name);
        }
    }
}
