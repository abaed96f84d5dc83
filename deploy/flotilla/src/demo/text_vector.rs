//! Text vectors without a model, by feature hashing.
//!
//! The features are all words and all three-character pieces of words (with marked ends). The hash of a
//! feature selects one of 384 components and a sign. Its weight is `1 + ln(count)`, and words count four
//! times as much as pieces. Stop words (a, the, with...) are ignored. The sum is scaled to length 1, so
//! cosine similarity is the weighted share of common words, with some credit for common stems. The vectors do
//! not represent meaning: "car" and "automobile" are unrelated. With them the demo can search real text
//! without a download.
//!
//! The same text produces the same vector on every computer: the hash is fixed, and a golden test verifies
//! it.

/// Dimensions of a text vector.
pub const DIMS: usize = 384;

const STOP_WORDS: [&str; 16] =
    ["a", "an", "and", "at", "by", "for", "from", "in", "is", "of", "on", "or", "the", "to", "with", "its"];
const WORD_WEIGHT: f32 = 1.0;
const PIECE_WEIGHT: f32 = 0.25;

/// Returns the vector of `text`, with length 1. Text without words produces the first unit vector.
pub fn text_vector(text: &str) -> Vec<f32> {
    let mut vector = vec![0.0_f32; DIMS];
    for (mut hashes, weight) in features(text).into_iter().zip([WORD_WEIGHT, PIECE_WEIGHT]) {
        hashes.sort_unstable();
        for equal in hashes.chunk_by(|a, b| a == b) {
            let sign = if equal[0] >> 63 == 0 { 1.0 } else { -1.0 };
            vector[(equal[0] % DIMS as u64) as usize] += sign * weight * (1.0 + (equal.len() as f32).ln());
        }
    }
    normalise(&mut vector);
    vector
}

/// Returns the hashes of the words, and those of their pieces with a leading `#`.
fn features(text: &str) -> [Vec<u64>; 2] {
    let mut words = Vec::new();
    let mut pieces = Vec::new();
    for word in text.to_lowercase().split(|c: char| !c.is_alphanumeric()) {
        if word.is_empty() || STOP_WORDS.contains(&word) {
            continue;
        }
        words.push(hash(&[word.as_bytes()]));
        let marked = format!("<{word}>");
        let bounds: Vec<usize> = marked.char_indices().map(|(at, _)| at).chain([marked.len()]).collect();
        pieces.extend(bounds.windows(4).map(|at| hash(&[b"#", &marked.as_bytes()[at[0]..at[3]]])));
    }
    [words, pieces]
}

fn normalise(vector: &mut [f32]) {
    let length = vector.iter().map(|v| f64::from(*v) * f64::from(*v)).sum::<f64>().sqrt();
    match vector.first_mut() {
        Some(first) if length == 0.0 => *first = 1.0,
        _ => vector.iter_mut().for_each(|v| *v = (f64::from(*v) / length) as f32),
    }
}

/// FNV-1a with a finalizer that distributes short inputs over all 64 bits. Must never change, because stored
/// vectors depend on it.
fn hash(parts: &[&[u8]]) -> u64 {
    let mut h = 0xcbf2_9ce4_8422_2325_u64;
    for part in parts {
        for byte in *part {
            h = (h ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
    h = (h ^ (h >> 33)).wrapping_mul(0xff51_afd7_ed55_8ccd);
    h ^ (h >> 29)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn similarity(a: &str, b: &str) -> f32 {
        text_vector(a).iter().zip(text_vector(b)).map(|(a, b)| a * b).sum()
    }

    #[test]
    fn text_vector_matches_golden() {
        let vector = text_vector("Web server in production, web tier");
        let largest = (0..DIMS).max_by(|a, b| vector[*a].abs().total_cmp(&vector[*b].abs())).unwrap();
        let digest = hash(&[&vector
            .iter()
            .flat_map(|v| ((v * 1e4).round() as i32).to_le_bytes())
            .collect::<Vec<_>>()]);
        assert_eq!((hash(&[b"web"]), largest, digest), GOLDEN);
    }

    const GOLDEN: (u64, usize, u64) = (11_806_048_386_355_021_207, 151, 13_434_266_357_342_742_287);

    #[test]
    fn text_vector_has_unit_length() {
        for text in ["", "the", "x", "web server", "naïve 日本語"] {
            let squared: f32 = text_vector(text).iter().map(|v| v * v).sum();
            assert!((squared - 1.0).abs() < 1e-5, "{text}: {squared}");
        }
    }

    #[test]
    fn common_words_increase_similarity() {
        assert!(similarity("Web server, production", "production web server") > 0.999);
        assert!(similarity("web server production", "web servers in production") > 0.6);
        assert!(similarity("web server production", "nightly tape backup").abs() < 0.2);
    }
}
