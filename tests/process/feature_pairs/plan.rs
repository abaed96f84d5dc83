//! Chooses rounds that contain every pair of features in both orders.
//!
//! The features of a planned round end in the order in which they began. So if A precedes B, B begins during
//! A, and A ends during B. With both orders, each step of a feature occurs during each other feature.

use rand::RngExt as _;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};

use super::features::Feature;

/// More features in a round need fewer rounds, but their writes hide each other's effects.
const ROUND_FEATURES_MAX: usize = 16;
/// Number of random positions in a round that the search tries for each feature.
const POSITIONS_TRIED: usize = 3;

/// Two different features, without an order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pair(Feature, Feature);

impl Pair {
    pub fn new(a: Feature, b: Feature) -> Pair {
        Pair(a.min(b), a.max(b))
    }

    pub fn all(features: &[Feature]) -> Vec<Pair> {
        ordered_pairs(features).filter(|(a, b)| a < b).map(|(a, b)| Pair(a, b)).collect()
    }

    pub fn features(self) -> [Feature; 2] {
        [self.0, self.1]
    }
}

fn ordered_pairs(features: &[Feature]) -> impl Iterator<Item = (Feature, Feature)> {
    features.iter().flat_map(|a| features.iter().map(|b| (*a, *b))).filter(|(a, b)| a != b)
}

/// Searches greedily: each round starts with a missing pair, and receives the features that add the most
/// missing pairs.
pub fn rounds(features: &[Feature], rng: &mut SmallRng) -> Vec<Vec<Feature>> {
    let mut is_covered = [[false; Feature::ALL.len()]; Feature::ALL.len()];
    let mut rounds = Vec::new();
    loop {
        let is_missing = |(a, b): &(Feature, Feature)| !is_covered[*a as usize][*b as usize];
        let missing: Vec<_> = ordered_pairs(features).filter(is_missing).collect();
        let Some((first, second)) = missing.choose(rng) else { return rounds };
        let gain = |round: &[Feature]| undisturbed_pairs(round).into_iter().filter(is_missing).count();
        let mut round = vec![*first, *second];
        while round.len() < ROUND_FEATURES_MAX {
            let best = extensions(&round, features, rng).into_iter().max_by_key(|longer| gain(longer));
            let Some(longer) = best.filter(|longer| gain(longer) > gain(&round)) else { break };
            round = longer;
        }
        for (a, b) in undisturbed_pairs(&round) {
            is_covered[a as usize][b as usize] = true;
        }
        rounds.push(round);
    }
}

/// Returns random rounds with one more feature.
fn extensions(round: &[Feature], features: &[Feature], rng: &mut SmallRng) -> Vec<Vec<Feature>> {
    let mut extensions = Vec::new();
    for feature in features.iter().filter(|feature| !round.contains(feature)) {
        for _ in 0..POSITIONS_TRIED {
            let mut longer = round.to_vec();
            longer.insert(rng.random_range(0..=round.len()), *feature);
            extensions.push(longer);
        }
    }
    extensions.retain(|round| (0..round.len()).all(|i| round[i].can_begin_during(&round[..i])));
    extensions.shuffle(rng);
    extensions
}

/// Returns the ordered pairs of a round that no third feature interrupts.
fn undisturbed_pairs(round: &[Feature]) -> Vec<(Feature, Feature)> {
    let interruptions: Vec<Option<usize>> =
        (0..round.len()).map(|i| (i + 1..round.len()).find(|k| round[*k].interrupts(round[i]))).collect();
    let mut pairs = Vec::new();
    for second in (0..round.len()).filter(|second| interruptions[*second].is_none()) {
        for first in (0..second).filter(|first| interruptions[*first].is_none_or(|at| at == second)) {
            pairs.push((round[first], round[second]));
        }
    }
    pairs
}

pub fn random_round(features: &[Feature], rng: &mut SmallRng) -> Vec<Feature> {
    let mut shuffled = features.to_vec();
    shuffled.shuffle(rng);
    let mut round = Vec::new();
    for feature in shuffled {
        if round.len() < ROUND_FEATURES_MAX && feature.can_begin_during(&round) {
            round.push(feature);
        }
    }
    round
}
