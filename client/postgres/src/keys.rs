//! Converts between the key of a row and that of its record. The texts of several columns are joined by `:`,
//! and `\` precedes each `:` and `\` within them.

use flotilla_client::Key;
use itertools::Itertools as _;
use xxhash_rust::xxh3::xxh3_64;

/// 8 MiB, in which 1,000,000 keys share 1.5 % of their bits.
const FILTER_BITS: usize = 1 << 26;

pub(crate) fn join_key(values: &[&str]) -> Key {
    match values {
        [value] => Key::from(*value),
        _ => values.iter().map(|value| value.replace('\\', r"\\").replace(':', r"\:")).join(":").into(),
    }
}

/// A NULL becomes an empty text.
pub(crate) fn key_of(cells: &[Option<&str>]) -> Key {
    join_key(&cells.iter().map(|cell| cell.unwrap_or_default()).collect_vec())
}

/// The inverse of [`join_key`]. A key of another origin can have another number of values.
pub(crate) fn split_key(key: &Key, columns: usize) -> Vec<String> {
    if columns == 1 { vec![key.to_string()] } else { split_escaped(&key.to_string()) }
}

/// The lines of a password file have the same form.
pub(crate) fn split_escaped(text: &str) -> Vec<String> {
    let mut values = Vec::new();
    let mut value = String::new();
    let mut chars = text.chars();
    while let Some(next) = chars.next() {
        match next {
            ':' => values.push(std::mem::take(&mut value)),
            '\\' => value.extend(chars.next()),
            _ => value.push(next),
        }
    }
    values.push(value);
    values
}

/// Is equal for all notations of a UUID.
pub(crate) fn key_hash(key: &Key) -> u64 {
    xxh3_64(&key.canonical().to_bytes())
}

/// A Bloom filter with one hash.
pub(crate) struct KeyFilter(Vec<u8>);

impl Default for KeyFilter {
    fn default() -> KeyFilter {
        KeyFilter(vec![0; FILTER_BITS / 8])
    }
}

impl KeyFilter {
    /// Returns true only for a new key, and for most of them.
    pub fn insert(&mut self, key: &Key) -> bool {
        let bit = key_hash(key) as usize % FILTER_BITS;
        let is_new = self.0[bit / 8] & 1 << (bit % 8) == 0;
        self.0[bit / 8] |= 1 << (bit % 8);
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_contains_its_values() {
        let texts = ["", "7", "007", ":", "\\", "a\\:b"];
        for values in (1..=3).flat_map(|columns| texts.into_iter().permutations(columns)) {
            assert_eq!(split_key(&join_key(&values), values.len()), values);
        }
    }
}
