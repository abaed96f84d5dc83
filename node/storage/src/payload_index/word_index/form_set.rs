//! The different forms of a field, numbered by their first occurrence.
//!
//! A form that continues the previous one shares its bytes. Otherwise the tokenizer `prefix` would turn one
//! record of 1 MiB into 128 MiB of forms.

use std::hash::BuildHasher as _;
use std::ops::Range;

use foldhash::fast::RandomState;

const EMPTY: u32 = u32::MAX;
const SLOTS_MIN: usize = 16;

#[derive(Default)]
pub(super) struct FormSet {
    texts: String,
    /// The position of each form in `texts`.
    ranges: Vec<Range<usize>>,
    /// A hash table of numbers with linear probing. Its length is a power of two, and half of it is empty.
    slots: Vec<u32>,
    hasher: RandomState,
}

impl FormSet {
    pub(super) fn len(&self) -> usize {
        self.ranges.len()
    }

    pub(super) fn text(&self, number: u32) -> &str {
        &self.texts[self.ranges[number as usize].clone()]
    }

    /// Like [`FormSet::text`], without reading the boundaries of its characters.
    pub(super) fn bytes(&self, number: u32) -> &[u8] {
        &self.texts.as_bytes()[self.ranges[number as usize].clone()]
    }

    /// Returns the number of the form, and whether it is new.
    pub(super) fn insert(&mut self, form: &str) -> (u32, bool) {
        if 2 * self.len() >= self.slots.len() {
            self.grow();
        }
        let slot = self.slot_of(form.as_bytes());
        let is_new = self.slots[slot] == EMPTY;
        if is_new {
            self.slots[slot] = self.len() as u32;
            let previous = self.ranges.last().map_or("", |range| &self.texts[range.start..]);
            let suffix = form.trim_prefix(previous);
            self.texts.push_str(suffix);
            self.ranges.push(self.texts.len() - form.len()..self.texts.len());
        }
        (self.slots[slot], is_new)
    }

    /// Returns the slot with the number of the form, or the empty one for it.
    fn slot_of(&self, form: &[u8]) -> usize {
        let mask = self.slots.len() - 1;
        let mut slot = self.hasher.hash_one(form) as usize & mask;
        while self.slots[slot] != EMPTY && self.bytes(self.slots[slot]) != form {
            slot = (slot + 1) & mask;
        }
        slot
    }

    fn grow(&mut self) {
        self.slots = vec![EMPTY; SLOTS_MIN.max(2 * self.slots.len())];
        for number in 0..self.len() as u32 {
            let slot = self.slot_of(self.bytes(number));
            self.slots[slot] = number;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_of_a_word_share_its_bytes() {
        let mut forms = FormSet::default();
        for is_new in [true, false] {
            for number in 0..200 {
                let form = ["ö", "a"][number as usize / 100].repeat(1 + number as usize % 100);
                assert_eq!(forms.insert(&form), (number, is_new));
                assert_eq!(forms.text(number), form);
            }
        }
        assert_eq!(forms.texts.len(), 300);
    }
}
