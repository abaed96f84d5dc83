//! Assigns keys to slots, and proposes which partition owns each slot.
//!
//! The hash of a key determines one of the [`SLOTS`] slots of its collection: xxh3-64 of the key's bytes with
//! a fixed seed, modulo the number of slots. The hash has a version and golden vectors, because processes
//! with different hashes would lose records. Requests look up the owner of a slot in the placement map; they
//! never compute it.
//!
//! [`assign_slots`] computes the owners for a new map with a consistent-hash ring ([`hashring`]) with virtual
//! nodes and bounded loads. Each slot goes to the first partition clockwise with free capacity. Partitions
//! thus get slots in proportion to their weights, within one slot, and adding or removing a partition moves
//! few other slots.
//!
//! Bounded loads: Mirrokni, Thorup, Zadimoghaddam, "Consistent Hashing with Bounded Loads" (2018).

use std::hash::{BuildHasherDefault, Hash, Hasher};
use std::iter::successors;

use hashring::HashRing;
use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed};

use crate::limits::SLOTS;
use crate::record::Key;

/// Version of the hash. A data folder stores it, and a node checks it when it opens the folder.
pub const HASH_VERSION: u8 = 1;
const SEED: u64 = 0x666c_6f74_696c_6c61; // "flotilla"
const VIRTUAL_NODES: u32 = 64;

/// Returns the slot of `key`, 0 to [`SLOTS`] - 1.
pub fn slot(key: &Key) -> usize {
    slot_of_bytes(&key.to_bytes())
}

/// Returns the slot of an encoded key ([`Key::to_bytes`]).
pub fn slot_of_bytes(key: &[u8]) -> usize {
    (xxh3_64_with_seed(key, SEED) % SLOTS as u64) as usize
}

/// Returns the slot of an encoded key in a collection with a shard delimiter: by the hash of the key up to
/// the first delimiter, exclusive, or of the whole key without a delimiter. A number counts as its decimal
/// text, so `17` and `17/3` share a slot.
pub fn slot_of_shard_key(key: &[u8], delimiter: u8) -> usize {
    let number = Key::number_from_bytes(key).map(|number| Key::Text(number.to_string()).to_bytes());
    let text = number.as_deref().unwrap_or(key);
    // The first byte is the tag, which is not a printable character.
    let end = text.iter().position(|byte| *byte == delimiter).unwrap_or(text.len());
    slot_of_bytes(&text[..end])
}

/// A virtual node: one of the positions of a member on the ring.
struct RingToken {
    position: u64,
    member: usize,
}

impl Hash for RingToken {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.position);
    }
}

/// Returns a position on the ring unchanged. Tokens and slots are hashed before the ring gets them, so their
/// positions depend neither on the platform nor on how the standard library hashes numbers, and the token
/// after another one can be looked up.
#[derive(Default)]
struct TokenHasher(u64);

impl Hasher for TokenHasher {
    fn write_u64(&mut self, position: u64) {
        self.0 = position;
    }

    fn write(&mut self, bytes: &[u8]) {
        self.0 = xxh3_64_with_seed(bytes, SEED);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

type Ring = HashRing<RingToken, BuildHasherDefault<TokenHasher>>;

/// Returns the ring position of a virtual node of member `id`.
fn token_position(id: u64, number: u32) -> u64 {
    let mut hasher = Xxh3::with_seed(SEED);
    hasher.update(&id.to_le_bytes());
    hasher.update(&number.to_le_bytes());
    hasher.digest()
}

/// Returns the owner of each slot, as an index into `members`. Each member has an id and a weight; weights
/// that are not finite and positive count as 1. Returns an empty list without members.
pub fn assign_slots(members: &[(u64, f64)]) -> Vec<u16> {
    let weights: Vec<f64> =
        members.iter().map(|(_, w)| if w.is_finite() && *w > 0.0 { *w } else { 1.0 }).collect();
    let mean = weights.iter().sum::<f64>() / weights.len() as f64;
    let mut free_slots = slot_quotas(&weights);
    let mut tokens = Vec::new();
    for (member, (id, _)) in members.iter().enumerate() {
        let count = (f64::from(VIRTUAL_NODES) * weights[member] / mean).ceil().clamp(1.0, 1024.0) as u32;
        tokens.extend((0..count).map(|number| RingToken { position: token_position(*id, number), member }));
    }
    let mut ring = Ring::with_hasher(BuildHasherDefault::default());
    ring.batch_add(tokens);
    let hashes = (0..SLOTS as u64).map(|slot| xxh3_64_with_seed(&slot.to_le_bytes(), SEED));
    hashes.filter_map(|hash| first_with_free_slots(&ring, hash, &mut free_slots)).collect()
}

/// Returns the first member clockwise of `position` with free capacity, and reduces the capacity by 1.
fn first_with_free_slots(ring: &Ring, position: u64, free_slots: &mut [usize]) -> Option<u16> {
    let clockwise = successors(ring.get(&position), |token| ring.get(&token.position.wrapping_add(1)));
    let member = clockwise.take(ring.len()).find(|token| free_slots[token.member] > 0)?.member;
    free_slots[member] -= 1;
    u16::try_from(member).ok()
}

/// Returns the number of slots for each weight. The numbers are proportional and add up to [`SLOTS`]; the
/// largest remainders are rounded up.
fn slot_quotas(weights: &[f64]) -> Vec<usize> {
    let total: f64 = weights.iter().sum();
    let exact: Vec<f64> = weights.iter().map(|w| SLOTS as f64 * w / total).collect();
    let mut shares: Vec<usize> = exact.iter().map(|e| e.floor() as usize).collect();
    let mut order: Vec<usize> = (0..weights.len()).collect();
    order.sort_by(|&a, &b| (exact[b].fract()).total_cmp(&exact[a].fract()).then(a.cmp(&b)));
    let missing = SLOTS - shares.iter().sum::<usize>().min(SLOTS);
    for &member in order.iter().cycle().take(if weights.is_empty() { 0 } else { missing }) {
        shares[member] += 1;
    }
    shares
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn slots_of_known_keys_are_stable() {
        let golden = [
            (Key::Number(0), 670),
            (Key::Number(1), 325),
            (Key::Number(u64::MAX), 74),
            ("a".into(), 674),
            ("vm-000001".into(), 348),
            ("Zürich".into(), 818),
        ];
        let got: Vec<usize> = golden.iter().map(|(key, _)| slot(key)).collect();
        assert_eq!(got, golden.iter().map(|(_, s)| *s).collect::<Vec<usize>>());
    }

    #[test]
    fn shard_key_slots_are_stable() {
        let golden: [(Key, u8, usize); 12] = [
            ("a".into(), b'/', 674),
            ("a/1".into(), b'/', 674),
            ("vm-000001/disk/0".into(), b'/', 348),
            ("Zürich/7".into(), b'/', 818),
            ("file-17".into(), b'/', 865),
            ("file-17/000003".into(), b'/', 865),
            ("file-17/000004".into(), b'/', 865),
            ("file-17/000003".into(), b':', 141),
            ("a:1/x".into(), b'/', 310),
            // The part before the delimiter is empty, so the empty text is hashed.
            ("/a".into(), b'/', 922),
            // A number counts as its decimal text.
            (Key::Number(17), b'/', slot(&Key::Text("17".into()))),
            ("17/000003".into(), b'/', slot(&Key::Text("17".into()))),
        ];
        for (key, delimiter, expected) in golden {
            assert_eq!(slot_of_shard_key(&key.to_bytes(), delimiter), expected, "{key}");
        }
    }

    #[test]
    fn slot_assignment_is_stable() {
        let owners = assign_slots(&[(1, 1.0), (2, 1.0), (3, 1.0), (4, 1.0)]);
        let bytes: Vec<u8> = owners.iter().flat_map(|o| o.to_le_bytes()).collect();
        assert_eq!(xxh3_64_with_seed(&bytes, 0), 7_091_002_128_543_155_441);
    }

    #[test]
    fn no_members_get_no_slots() {
        assert!(assign_slots(&[]).is_empty());
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn slot_counts_follow_weights(weights in prop::collection::vec(1u32..8, 1..24)) {
            let members: Vec<(u64, f64)> =
                weights.iter().enumerate().map(|(i, w)| (i as u64 + 1, f64::from(*w))).collect();
            let owners = assign_slots(&members);
            prop_assert_eq!(owners.len(), SLOTS);
            let total: u32 = weights.iter().sum();
            for (member, weight) in weights.iter().enumerate() {
                let share = SLOTS as f64 * f64::from(*weight) / f64::from(total);
                let got = owners.iter().filter(|o| usize::from(**o) == member).count() as f64;
                prop_assert!((got - share).abs() <= 1.0, "member {} has {} slots, its share is {}", member, got, share);
            }
        }

        #[test]
        fn new_partition_moves_few_other_slots(count in 2u64..16) {
            let members: Vec<(u64, f64)> = (1..=count).map(|id| (id, 1.0)).collect();
            let before = assign_slots(&members);
            let mut joined = members.clone();
            joined.push((count + 1, 1.0));
            let after = assign_slots(&joined);
            let moved = before.iter().zip(&after).filter(|(b, a)| b != a).count();
            let needed = SLOTS / (count as usize + 1);
            prop_assert!(moved >= needed);
            prop_assert!(moved <= needed * 3 + 8, "moved {}, needed {}", moved, needed);
        }
    }
}
