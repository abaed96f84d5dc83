//! Tests of the computations of the stages.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::examples::{Objective, average};
use super::fuse::{FusionMethod, RankedList, add_scores, unscored};
use super::*;
use crate::schema::{Datatype, Distance, IndexKind, VectorForm};

fn hit(key: u64, score: f64) -> Candidate {
    Candidate { key: key.into(), score, version: key, partition: 0 }
}

fn list(hits: &[(u64, f64)]) -> RankedList {
    RankedList { hits: hits.iter().map(|(key, score)| hit(*key, *score)).collect(), ..RankedList::default() }
}

fn text_list(hits: &[(u64, f64)]) -> RankedList {
    RankedList { is_text: true, ..list(hits) }
}

/// Returns the keys with their scores, rounded to five decimals.
fn rounded(hits: Vec<Candidate>) -> Vec<(u64, f64)> {
    hits.into_iter().map(|hit| (hit.version, (hit.score * 1e5).round() / 1e5)).collect()
}

fn fused(method: FusionMethod, weights: &[f64], lists: Vec<RankedList>) -> Vec<(u64, f64)> {
    rounded(
        Fusion { method, weights: weights.to_vec(), can_grow: false, adapts_to_length: false }.fuse(lists),
    )
}

fn keys(hits: &[(u64, f64)]) -> Vec<u64> {
    hits.iter().map(|(key, _)| *key).collect()
}

fn spec(distance: Distance) -> VectorSpec {
    VectorSpec::new(2, distance, IndexKind::Flat)
}

fn dense<const N: usize>(vectors: [[f32; 2]; N]) -> [Vector; N] {
    vectors.map(|values| Vector::Dense(values.to_vec()))
}

/// The expected scores are those of Qdrant's engine, whose constant `k` is larger by 1.
#[test]
fn fusions_have_the_scores_of_qdrant() {
    let second = [(5, 0.984_807_8), (4, 0.642_787_6), (3, 0.5), (2, 0.342_020_1)];
    let lists = vec![list(&[(1, 1.0), (2, 0.984_807_8), (3, 0.939_692_6)]), list(&second)];
    for (method, weights, expected) in [
        (FusionMethod::Rank(1), [1.0, 1.0], [(2, 0.533_33), (1, 0.5), (3, 0.5), (5, 0.5), (4, 0.333_33)]),
        (FusionMethod::Rank(1), [3.0, 1.0], [(2, 0.8), (1, 0.75), (3, 0.75), (5, 0.5), (4, 0.333_33)]),
        (FusionMethod::Rank(0), [0.0, 0.0], [(1, 0.0), (2, 0.0), (3, 0.0), (4, 0.0), (5, 0.0)]),
        (
            FusionMethod::Distribution,
            [1.0, 1.0],
            [(2, 0.885_5), (3, 0.741_87), (5, 0.723_47), (1, 0.633_72), (4, 0.515_44)],
        ),
    ] {
        assert_eq!(fused(method, &weights, lists.clone()), expected, "{method:?}");
    }
}

#[test]
fn equal_scores_are_scaled_to_the_middle() {
    let lists = vec![list(&[(1, 7.0)]), list(&[(1, 0.1), (2, 0.1), (3, 0.1)]), list(&[])];
    assert_eq!(fused(FusionMethod::Distribution, &[1.0; 3], lists), [(1, 1.0), (2, 0.5), (3, 0.5)]);
}

#[test]
fn weighted_fusion_normalizes_scores() {
    let lists = vec![list(&[(1, 4.0), (2, 3.0), (3, 2.0)]), text_list(&[(3, 100.0), (2, 50.0)])];
    assert_eq!(fused(FusionMethod::Weighted, &[2.0, 1.0], lists), [(1, 2.0), (2, 1.5), (3, 1.0)]);
    assert_eq!(
        fused(FusionMethod::Weighted, &[2.0], vec![list(&[(1, 4.0), (2, 4.0)])]),
        [(1, 2.0), (2, 2.0)]
    );
    let odd =
        fused(FusionMethod::Weighted, &[2.0], vec![list(&[(1, f64::INFINITY), (2, f64::NAN), (3, 1.0)])]);
    assert!(odd.iter().all(|(_, score)| score.is_finite()), "{odd:?}");
}

/// Two records with equal vector scores: the one with the words comes first, even if its text score is the
/// lowest.
#[test]
fn weighted_fusion_prefers_records_with_the_words() {
    for text_weight in [1e-6, 0.1, 1.0, 1e6] {
        for text in [&[(1, 7.0), (3, 0.01)][..], &[(3, 0.01)]] {
            let lists = vec![list(&[(1, 0.9), (2, 0.5), (3, 0.5), (4, 0.1)]), text_list(text)];
            let mut ranked = keys(&fused(FusionMethod::Weighted, &[1.0, text_weight], lists));
            ranked.retain(|key| [2, 3].contains(key));
            assert_eq!(ranked, [3, 2], "{text_weight}");
        }
    }
}

#[test]
fn missing_scores_are_requested_only_from_cut_lists() {
    let mut lists = vec![list(&[(1, 3.0), (2, 2.0), (3, 2.0)]), text_list(&[(9, 5.0), (1, 4.0)])];
    for (is_cut, expected) in
        [([false, false], [&[][..], &[]]), ([true, false], [&[9], &[]]), ([true, true], [&[9], &[2, 3]])]
    {
        [lists[0].is_cut, lists[1].is_cut] = is_cut;
        let missing =
            [0, 1].map(|index| unscored(&lists, index).iter().map(|hit| hit.version).collect::<Vec<_>>());
        assert_eq!(missing, expected);
    }
    // Further records may be as near as 2 and 3 and contain the words, so 2 waits if the lists can grow.
    for (can_grow, expected) in [(true, &[1, 9, 3][..]), (false, &[1, 9, 3, 2])] {
        let mut lists = lists.clone();
        add_scores(&mut lists, vec![vec![hit(9, 1.0)], vec![hit(3, 0.5)]], can_grow);
        assert_eq!(keys(&fused(FusionMethod::Weighted, &[1.0, 1.0], lists)), expected);
    }
}

fn shuffled_keys() -> impl Strategy<Value = Vec<u64>> {
    (Just((0..30).collect::<Vec<u64>>()).prop_shuffle(), 0_usize..30)
        .prop_map(|(all, len)| all[..len].to_vec())
}

fn rank_share(keys: &[u64], key: u64) -> f64 {
    keys.iter().position(|other| *other == key).map_or(0.0, |position| 1.0 / (61.0 + position as f64))
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 300,
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(0x6675_7369_6f6e),
        ..ProptestConfig::default()
    })]

    #[test]
    fn rank_fusion_matches_reference(first in shuffled_keys(), second in shuffled_keys()) {
        let lists = [&first, &second].map(|keys| list(&keys.iter().map(|key| (*key, 0.0)).collect::<Vec<_>>()));
        let fusion = Fusion { method: FusionMethod::Rank(60), weights: vec![1.0; 2], can_grow: false, adapts_to_length: false };
        let found = (0..30).filter(|key| first.contains(key) || second.contains(key));
        let mut expected: Vec<_> = found.map(|key| hit(key, rank_share(&first, key) + rank_share(&second, key))).collect();
        expected.sort_by(|a, b| b.score.total_cmp(&a.score));
        prop_assert_eq!(fusion.fuse(lists.into()), expected);
    }
}

#[test]
fn average_moves_away_from_negatives() {
    let [a, b, c] = dense([[4.0, 0.0], [0.0, 2.0], [1.0, 1.0]]);
    let positive = [a, b];
    assert_eq!(average(&spec(Distance::Euclidean), &positive, &[]), Ok(vec![2.0, 1.0].into()));
    assert_eq!(average(&spec(Distance::Euclidean), &positive, &[c]), Ok(vec![3.0, 1.0].into()));
    assert_eq!(
        average(&spec(Distance::Cosine), &positive, &[]),
        Ok(vec![0.5, 0.5].into()),
        "only directions count"
    );
}

#[test]
fn average_is_clamped_to_datatype() {
    let [dot, cosine] = [Distance::Dot, Distance::Cosine]
        .map(|distance| VectorSpec { form: VectorForm::Dense(Datatype::I8), ..spec(distance) });
    let high = dense([[100.0, 50.0]]);
    let low = dense([[-100.0, 50.0]]);
    assert_eq!(average(&dot, &high, &low), Ok(vec![127.0, 50.0].into()));
    assert_eq!(
        average(&cosine, &high, &low).unwrap(),
        average(&spec(Distance::Cosine), &high, &low).unwrap(),
        "it fits"
    );
}

#[test]
fn canceling_examples_are_rejected() {
    let error = average(&spec(Distance::Cosine), &dense([[0.3, 0.9], [-0.1, -0.3]]), &[]).unwrap_err();
    assert!(error.description.starts_with("the examples cancel each other out"), "{error}");
    let error =
        average(&spec(Distance::Dot), &dense([[f32::MAX, 0.0]]), &dense([[-f32::MAX, 0.0]])).unwrap_err();
    assert!(error.description.contains("component 0 is inf"), "{error}");
}

#[test]
fn sparse_examples_are_averaged_and_multivectors_joined() {
    let sparse =
        VectorSpec { form: VectorForm::Sparse, ..VectorSpec::new(0, Distance::Dot, IndexKind::Flat) };
    let positive = [Vector::Sparse(vec![(1, 2.0), (3, 4.0)]), Vector::Sparse(vec![(3, 2.0)])];
    assert_eq!(average(&sparse, &positive, &[]), Ok(Vector::Sparse(vec![(1, 1.0), (3, 3.0)])));
    let negative = [Vector::Sparse(vec![(1, 5.0), (7, 1.0)])];
    assert_eq!(
        average(&sparse, &positive, &negative),
        Ok(Vector::Sparse(vec![(1, -3.0), (3, 6.0), (7, -1.0)]))
    );
    let multi = VectorSpec {
        form: VectorForm::Multi(Datatype::F32),
        ..VectorSpec::new(1, Distance::Dot, IndexKind::Flat)
    };
    let joined =
        average(&multi, &[Vector::Multi(vec![vec![1.0], vec![2.0]])], &[Vector::Multi(vec![vec![3.0]])]);
    assert_eq!(joined, Ok(Vector::Multi(vec![vec![1.0], vec![2.0], vec![-3.0]])));
}

/// Compares the records 1 to 6 with examples, all of them on a line. The expected scores are those of
/// Qdrant's engine.
#[test]
fn examples_have_the_scores_of_qdrant() {
    for (objective, examples, expected) in [
        (Objective::BestScore(1), &[1.0, 5.0][..], [0.5, 0.25, -0.1, -0.25, -0.5, -0.25]),
        (Objective::BestScore(0), &[5.0], [-0.029_41, -0.05, -0.1, -0.25, -0.5, -0.25]),
        (Objective::SumScores(1), &[1.0, 5.0], [16.0, 8.0, 0.0, -8.0, -16.0, -24.0]),
        (Objective::Discovery, &[1.0, 2.0, 5.0], [1.5, 1.25, 1.1, -0.95, -0.970_59, -0.980_77]),
        (Objective::Discovery, &[1.0, 2.0, 4.0], [1.5, 1.25, 0.1, -0.95, -0.970_59, -0.980_77]),
        (Objective::Context, &[2.0, 5.0], [0.0, 0.0, 0.0, -0.75, -0.9, -0.9375]),
    ] {
        let lists = examples
            .iter()
            .map(|example| (1..=6).map(|key| hit(key, -(key as f64 - example).abs())).collect());
        let scored = rounded(objective.score_lists(&spec(Distance::Euclidean), lists.collect()));
        assert!(
            scored.iter().map(|(_, score)| *score).eq(expected),
            "{objective:?} {examples:?}: {scored:?}"
        );
    }
    // The losses of several pairs are added.
    assert!((Objective::Context.score(&[0.342_02, 1.0, 0.5, 1.0]) + 0.730_19).abs() < 1e-4);
}

#[test]
fn records_without_a_common_index_have_the_similarity_0() {
    let sparse =
        VectorSpec { form: VectorForm::Sparse, ..VectorSpec::new(0, Distance::Dot, IndexKind::Flat) };
    let lists = vec![vec![hit(1, 1.0)], vec![hit(3, 3.0)]];
    assert_eq!(Objective::BestScore(1).score_lists(&sparse, lists.clone()), [hit(1, 0.75), hit(3, -0.875)]);
    assert_eq!(Objective::BestScore(1).score_lists(&spec(Distance::Dot), lists), []);
}

#[test]
fn candidates_are_near_the_wanted_examples() {
    let vectors = dense([[1.0, 0.0], [0.0, 1.0], [1.0, 1.0]]);
    for (objective, distance, indexes) in [
        (Objective::SumScores(3), Distance::Dot, &[0, 1, 2][..]),
        (Objective::SumScores(1), Distance::Euclidean, &[0]),
        (Objective::SumScores(0), Distance::Euclidean, &[]),
        // The examples cancel each other out.
        (Objective::SumScores(2), Distance::Dot, &[0, 1]),
        (Objective::Discovery, Distance::Cosine, &[0, 1]),
        (Objective::Context, Distance::Cosine, &[0, 2]),
    ] {
        let expected: Vec<Vector> = indexes.iter().map(|index| vectors[*index].clone()).collect();
        assert_eq!(objective.candidate_vectors(&spec(distance), &vectors), expected, "{objective:?}");
    }
    assert_eq!(
        Objective::SumScores(0).candidate_vectors(&spec(Distance::Dot), &vectors),
        dense([[-2.0, -2.0]])
    );
}

/// The expected selections are those of Qdrant's engine.
#[test]
fn selected_hits_differ_from_each_other() {
    let points = [[0.0, 0.0], [1.0, 0.0], [1.0, 1.0], [4.0, 0.0], [4.0, 3.0], [0.0, 6.0_f32]];
    let hits = (1..)
        .zip(points)
        .map(|(key, [x, y])| (hit(key, -f64::from((x - 0.9).hypot(y - 0.2))), vec![x, y].into()));
    let mut hits: Vec<(Candidate, Vector)> = hits.collect();
    hits.sort_by(|a, b| a.0.order(&b.0));
    for (diversity, expected) in [
        (0.1, [2, 3, 1, 4, 5, 6]),
        (0.3, [2, 3, 1, 4, 5, 6]),
        (0.5, [2, 6, 5, 3, 1, 4]),
        (0.8, [2, 6, 5, 4, 3, 1]),
    ] {
        let parameters = Diversity {
            vector_name: String::new(),
            distance: Distance::Euclidean,
            diversity,
            has_vector_scores: true,
        };
        assert_eq!(keys(&rounded(parameters.select(hits.clone(), 9))), expected, "{diversity}");
        assert_eq!(keys(&rounded(parameters.select(hits.clone(), 2))), expected[..2], "{diversity}");
    }
}
