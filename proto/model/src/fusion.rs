//! The contributions of a ranked list of hits to a fused list.

/// Returns the contributions of `count` hits in reciprocal rank fusion (Cormack et al., SIGIR 2009): `1 / (k + rank / weight)`, with
/// ranks from 1. A list with the weight 0 contributes nothing.
pub fn rank_scores(count: usize, k: f32, weight: f32) -> Vec<f32> {
    (1..=count).map(|rank| if weight > 0.0 { 1.0 / (k + rank as f32 / weight) } else { 0.0 }).collect()
}

/// Returns the contributions in distribution-based score fusion: the scores, scaled so that 0 and 1 are three sample standard
/// deviations below and above their mean. Equal scores contribute 0.5 each.
pub fn scaled_scores(scores: impl Iterator<Item = f32>) -> Vec<f32> {
    let scores: Vec<f64> = scores.map(f64::from).collect();
    let count = scores.len() as f64;
    let mean = scores.iter().sum::<f64>() / count;
    let variance = scores.iter().map(|score| (score - mean).powi(2)).sum::<f64>() / (count - 1.0);
    // The variance of a single score is not a number.
    if variance > 0.0 {
        let deviation = variance.sqrt();
        scores.iter().map(|score| ((score - mean) / (6.0 * deviation) + 0.5) as f32).collect()
    } else {
        vec![0.5; scores.len()]
    }
}
