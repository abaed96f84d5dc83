//! Divides the keys into slices of about equal size, for parallel scans and repeatable samples.

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher24;

use crate::Violation;
use crate::record::Key;

/// The keys with `hash % total == index`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct KeySlice {
    /// From 0 to `total - 1`.
    pub index: u32,
    /// The number of slices.
    pub total: u32,
}

impl KeySlice {
    /// Returns SipHash-2-4 with a zero key, as in Qdrant: of a number in little-endian order, of the 16 bytes
    /// of a UUID, or of another text. Logs contain slices, so the result must never change.
    pub fn hash_of(key: &Key) -> u64 {
        let hasher = SipHasher24::new();
        match (key, key.uuid()) {
            (_, Some(id)) => hasher.hash(id.as_bytes()),
            (Key::Number(number), None) => hasher.hash(&number.to_le_bytes()),
            (Key::Text(text), None) => hasher.hash(text.as_bytes()),
        }
    }

    /// Whether the key with this [hash](KeySlice::hash_of) belongs to the slice.
    pub fn contains(self, hash: u64) -> bool {
        hash.checked_rem(self.total.into()) == Some(self.index.into())
    }

    pub(super) fn checked(self) -> Result<KeySlice, Violation> {
        match self.total.checked_sub(1) {
            None => Err(Violation::range("filter.slice.total", 1, u32::MAX, 0)),
            Some(last) if self.index > last => {
                Err(Violation::range("filter.slice.index", 0, last, self.index))
            }
            Some(_) => Ok(self),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{CompiledFilter, text};
    use super::*;
    use crate::record::Payload;
    use crate::schema::CollectionSpec;

    fn slice(index: u32, total: u32) -> Result<CompiledFilter, Violation> {
        let expression = format!("slice({index}, {total})");
        let filter = text::parse(&expression).unwrap();
        assert_eq!(text::print(&filter), expression);
        CompiledFilter::new(&filter, &CollectionSpec::default())
    }

    #[test]
    fn each_key_is_in_one_slice_in_all_notations() {
        for key in [Key::Number(7), "file-17".into(), "3cfb3c22-acc7-468c-a6bc-ef9bcbaaa19b".into()] {
            let containing = (0..50).map(|index| slice(index, 50).unwrap()).filter(|slice| {
                key.notations().iter().any(|notation| slice.matches(notation, &Payload::new()))
            });
            assert_eq!(containing.count(), 1, "{key}");
        }
        assert_eq!(slice(0, 0).unwrap_err().field, "filter.slice.total");
        assert_eq!(slice(2, 2).unwrap_err().field, "filter.slice.index");
    }
}
