//! Sets of keys, as slot moves use them: slots of hashed keys, or ranges of keys.
//!
//! With strategy range, a new split point renumbers the slots. Data that outlives one placement map must
//! therefore not identify slots by number: a set contains the keys themselves. All nodes must compute the
//! same sets.
//!
//! All sets of a collection have the same kind, because its strategy never changes. If sets of different
//! kinds meet nevertheless (a damaged command), they count as overlapping. That stops a move and loses no
//! data.

use serde::{Deserialize, Serialize};

use crate::limits::SLOTS;
use crate::ring::{slot_of_bytes, slot_of_shard_key};
use crate::schema::Strategy;
use crate::stored::closed;

const WORDS: usize = SLOTS / 64;

/// A set of keys of one collection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeySet {
    /// No keys.
    #[default]
    Empty,
    /// The keys in these slots, by the hash of the key. One bit per slot.
    Slots([u64; WORDS]),
    /// The keys in these ranges: ascending, disjoint and not empty.
    Ranges(Vec<KeyRange>),
    /// The keys in these slots, by the hash of the part before the delimiter ([`slot_of_shard_key`]): the
    /// delimiter, and one bit per slot.
    ShardKeys(u8, [u64; WORDS]),
}
closed!(KeySet);

/// A half-open range of encoded keys ([`Key::to_bytes`](crate::record::Key::to_bytes)).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRange {
    /// First key; empty: from the smallest key.
    pub from: Vec<u8>,
    /// First key after the range; `None`: up to the largest key.
    pub to: Option<Vec<u8>>,
}

impl KeyRange {
    fn contains(&self, key: &[u8]) -> bool {
        self.from.as_slice() <= key && self.to.as_ref().is_none_or(|to| key < to.as_slice())
    }

    fn intersect(&self, other: &KeyRange) -> Option<KeyRange> {
        let from = self.from.clone().max(other.from.clone());
        let to = match (&self.to, &other.to) {
            (Some(a), Some(b)) => Some(a.clone().min(b.clone())),
            (to, None) | (None, to) => to.clone(),
        };
        to.as_ref().is_none_or(|to| from < *to).then_some(KeyRange { from, to })
    }
}

impl KeySet {
    /// Returns the keys in these slots of a strategy. Ignores slots that do not exist.
    pub fn of(strategy: &Strategy, slots: impl IntoIterator<Item = usize>) -> KeySet {
        match strategy {
            Strategy::ConsistentHash => KeySet::slots(None, slot_bits(slots)),
            Strategy::ShardKey { delimiter } => KeySet::slots(Some(*delimiter), slot_bits(slots)),
            Strategy::Range { splits } => {
                let mut slots: Vec<usize> = slots.into_iter().filter(|s| *s <= splits.len()).collect();
                slots.sort_unstable();
                slots.dedup();
                let ranges = slots.into_iter().map(|slot| KeyRange {
                    from: slot.checked_sub(1).map_or(Vec::new(), |previous| splits[previous].to_bytes()),
                    to: splits.get(slot).map(|key| key.to_bytes()),
                });
                KeySet::ranges(ranges.collect())
            }
        }
    }

    fn slots(delimiter: Option<u8>, bits: [u64; WORDS]) -> KeySet {
        match delimiter {
            _ if bits == [0; WORDS] => KeySet::Empty,
            None => KeySet::Slots(bits),
            Some(delimiter) => KeySet::ShardKeys(delimiter, bits),
        }
    }

    /// Returns the slots of both sets and their common delimiter, if both contain slots of the same kind.
    fn slot_sets<'a>(
        &'a self,
        other: &'a KeySet,
    ) -> Option<(Option<u8>, &'a [u64; WORDS], &'a [u64; WORDS])> {
        match (self, other) {
            (KeySet::Slots(a), KeySet::Slots(b)) => Some((None, a, b)),
            (KeySet::ShardKeys(one, a), KeySet::ShardKeys(two, b)) if one == two => Some((Some(*one), a, b)),
            _ => None,
        }
    }

    /// Creates a set from ranges. Merges adjacent ones.
    fn ranges(mut ranges: Vec<KeyRange>) -> KeySet {
        ranges.sort_by(|a, b| a.from.cmp(&b.from));
        let mut merged: Vec<KeyRange> = Vec::with_capacity(ranges.len());
        for range in ranges {
            match merged.last_mut() {
                Some(last) if last.to.as_ref().is_none_or(|to| *to >= range.from) => {
                    let is_longer =
                        last.to.as_ref().is_some_and(|to| range.to.as_ref().is_none_or(|r| r > to));
                    if is_longer {
                        last.to = range.to;
                    }
                }
                _ => merged.push(range),
            }
        }
        if merged.is_empty() { KeySet::Empty } else { KeySet::Ranges(merged) }
    }

    /// Returns true only for [`KeySet::Empty`].
    pub fn is_empty(&self) -> bool {
        *self == KeySet::Empty
    }

    /// Returns whether the set contains this encoded key.
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            KeySet::Empty => false,
            KeySet::Slots(bits) => has_slot(bits, slot_of_bytes(key)),
            KeySet::ShardKeys(delimiter, bits) => has_slot(bits, slot_of_shard_key(key, *delimiter)),
            KeySet::Ranges(ranges) => {
                let next = ranges.partition_point(|range| range.from.as_slice() <= key);
                next.checked_sub(1).is_some_and(|index| ranges[index].contains(key))
            }
        }
    }

    /// Returns the keys that belong to at least one of the sets.
    #[must_use]
    pub fn union(&self, other: &KeySet) -> KeySet {
        if let Some((kind, a, b)) = self.slot_sets(other) {
            return KeySet::slots(kind, std::array::from_fn(|n| a[n] | b[n]));
        }
        match (self, other) {
            (KeySet::Empty, some) | (some, KeySet::Empty) => some.clone(),
            (KeySet::Ranges(a), KeySet::Ranges(b)) => KeySet::ranges(a.iter().chain(b).cloned().collect()),
            (either, _) => either.clone(),
        }
    }

    /// Returns the keys that belong to both sets.
    #[must_use]
    pub fn intersection(&self, other: &KeySet) -> KeySet {
        if let Some((kind, a, b)) = self.slot_sets(other) {
            return KeySet::slots(kind, std::array::from_fn(|n| a[n] & b[n]));
        }
        match (self, other) {
            (KeySet::Empty, _) | (_, KeySet::Empty) => KeySet::Empty,
            (KeySet::Ranges(a), KeySet::Ranges(b)) => {
                KeySet::ranges(a.iter().flat_map(|a| b.iter().filter_map(|b| a.intersect(b))).collect())
            }
            (either, _) => either.clone(),
        }
    }

    /// Returns the difference: the keys that are not in `other`.
    #[must_use]
    pub fn difference(&self, other: &KeySet) -> KeySet {
        if let Some((kind, a, b)) = self.slot_sets(other) {
            return KeySet::slots(kind, std::array::from_fn(|n| a[n] & !b[n]));
        }
        match (self, other) {
            (KeySet::Ranges(_), KeySet::Ranges(ranges)) => {
                self.intersection(&KeySet::ranges(complement(ranges)))
            }
            (some, _) => some.clone(),
        }
    }

    /// Returns whether the intersection is not empty. Does not allocate.
    pub fn overlaps(&self, other: &KeySet) -> bool {
        if let Some((_, a, b)) = self.slot_sets(other) {
            return a.iter().zip(b).any(|(a, b)| a & b != 0);
        }
        match (self, other) {
            (KeySet::Empty, _) | (_, KeySet::Empty) => false,
            (KeySet::Ranges(a), KeySet::Ranges(b)) => {
                a.iter().any(|a| b.iter().any(|b| a.intersect(b).is_some()))
            }
            _ => true,
        }
    }

    /// Returns whether `other` contains all keys of this set.
    pub fn is_subset(&self, other: &KeySet) -> bool {
        if let Some((_, a, b)) = self.slot_sets(other) {
            return a.iter().zip(b).all(|(a, b)| a & !b == 0);
        }
        self.difference(other).is_empty()
    }
}

fn slot_bits(slots: impl IntoIterator<Item = usize>) -> [u64; WORDS] {
    let mut bits = [0; WORDS];
    slots.into_iter().filter(|s| *s < SLOTS).for_each(|s| bits[s / 64] |= 1 << (s % 64));
    bits
}

fn has_slot(bits: &[u64; WORDS], slot: usize) -> bool {
    bits[slot / 64] >> (slot % 64) & 1 == 1
}

/// Returns the ranges between, before and after `ranges`.
fn complement(ranges: &[KeyRange]) -> Vec<KeyRange> {
    let mut gaps = Vec::with_capacity(ranges.len() + 1);
    let mut from = Some(Vec::new());
    for range in ranges {
        if let Some(from) = from
            && from < range.from
        {
            gaps.push(KeyRange { from, to: Some(range.from.clone()) });
        }
        from = range.to.clone();
    }
    gaps.extend(from.map(|from| KeyRange { from, to: None }));
    gaps
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::record::Key;
    use crate::schema::Strategy;

    fn hash(slots: &[usize]) -> KeySet {
        KeySet::of(&Strategy::ConsistentHash, slots.iter().copied())
    }

    fn parts(delimiter: u8, slots: &[usize]) -> KeySet {
        KeySet::of(&Strategy::ShardKey { delimiter }, slots.iter().copied())
    }

    fn range(splits: &[u64], slots: &[usize]) -> KeySet {
        let splits = splits.iter().map(|key| Key::Number(*key)).collect();
        KeySet::of(&Strategy::Range { splits }, slots.iter().copied())
    }

    #[test]
    fn ranges_survive_slot_renumbering() {
        let before = range(&[10, 20], &[1]);
        assert_eq!(before, range(&[10, 15, 20], &[1, 2]), "neighbours join");
        assert!(
            before.contains(&Key::Number(10).to_bytes()) && !before.contains(&Key::Number(20).to_bytes())
        );
        let half = range(&[10, 15, 20], &[2]);
        assert!(half.is_subset(&before) && !before.is_subset(&half));
        assert_eq!(before.difference(&half), range(&[10, 15], &[1]));
        assert!(range(&[10], &[1]).contains(&Key::from("text").to_bytes()));
        assert_eq!(range(&[10], &[0, 1]), KeySet::Ranges(vec![KeyRange { from: vec![], to: None }]));
    }

    #[test]
    fn equal_shard_keys_are_in_one_set() {
        let slot = Strategy::ShardKey { delimiter: b'/' }.slot(&"file-17".into());
        let set = parts(b'/', &[slot]);
        for key in ["file-17", "file-17/", "file-17/000003", "file-17/a/b"] {
            assert!(set.contains(&Key::from(key).to_bytes()), "{key}");
        }
        let all = parts(b'/', &(0..SLOTS).collect::<Vec<_>>());
        assert!(!all.difference(&set).contains(&Key::from("file-17/000003").to_bytes()));
        assert!(all.difference(&set).contains(&Key::from("file-18/000003").to_bytes()));
        // Sets of different kinds count as overlapping.
        for other in [parts(b':', &[slot]), hash(&[slot]), range(&[5], &[0])] {
            assert!(set.overlaps(&other) && other.overlaps(&set));
            assert_eq!((set.intersection(&other), set.difference(&other)), (set.clone(), set.clone()));
            assert!(!set.is_subset(&other) && !other.is_subset(&set));
        }
    }

    #[test]
    fn stored_format_is_unchanged() {
        let encoded = |set: &KeySet| postcard::to_vec(set).unwrap();
        assert_eq!(encoded(&KeySet::Empty), [0]);
        assert_eq!(encoded(&hash(&[0]))[..2], [1, 1]);
        assert_eq!(encoded(&range(&[1], &[0]))[..2], [2, 1]);
        assert_eq!(encoded(&parts(b'/', &[0]))[..3], [3, b'/', 1]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn set_operations_match_their_definition(
            a in prop::collection::vec(0_usize..8, 0..8),
            b in prop::collection::vec(0_usize..8, 0..8),
            kind in 0..3,
        ) {
            let splits = [5, 10, 15, 20, 25, 30, 35];
            // Spread the slots over several words of the bitmap.
            let spread = |slots: &[usize]| slots.iter().map(|s| s * 128).collect::<Vec<_>>();
            let key_set = |slots: &[usize]| match kind {
                0 => hash(&spread(slots)),
                1 => parts(b'/', &spread(slots)),
                _ => range(&splits, slots),
            };
            let left = key_set(&a);
            let right = key_set(&b);
            prop_assert_eq!(left.overlaps(&right), !left.intersection(&right).is_empty());
            prop_assert_eq!(left.is_subset(&right), left.union(&right) == right);
            let texts = (0..2_000_u64).map(|n| Key::Text(format!("{n}/{}", n % 3)));
            for key in (0..2_000).map(Key::Number).chain(texts) {
                let key = key.to_bytes();
                let l = left.contains(&key);
                let r = right.contains(&key);
                prop_assert_eq!(left.union(&right).contains(&key), l || r);
                prop_assert_eq!(left.intersection(&right).contains(&key), l && r);
                prop_assert_eq!(left.difference(&right).contains(&key), l && !r);
            }
        }
    }
}
