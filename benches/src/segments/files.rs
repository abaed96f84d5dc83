//! Generates files and their segments from a seed.
//!
//! The content of a file depends only on the seed and the file number. A larger set therefore starts with the
//! smaller one, except that the last file of the smaller set is truncated. The same arguments create the same
//! records on every machine. Rows are numbered by file and segment, which is also the order of their keys.
//! This module also computes the correct answers to queries.

use flotilla::demo::inventory::SplitMix64;
use flotilla_model::record::{Key, Payload, Record, Value};

/// Maximum number of segments per file.
pub(super) const SEGMENTS_MAX: u64 = 200;
/// Number of files in one group of [`Files::neighbors`].
const NEIGHBOR_FILES: u64 = 100;
/// Number of words in a subject, without the numbers of segment and file.
const WORDS: usize = 9;
const VOCABULARY: u64 = 2_000;
const GROUPS: u64 = 50;
const CONSONANTS: [char; 20] =
    ['b', 'c', 'd', 'f', 'g', 'h', 'j', 'k', 'l', 'm', 'n', 'p', 'q', 'r', 's', 't', 'v', 'w', 'x', 'z'];
const VOWELS: [char; 5] = ['a', 'e', 'i', 'o', 'u'];
/// Time of the first upload, in milliseconds since 1970, and the duration of each upload.
const FIRST_UPLOAD_MS: u64 = 1_700_000_000_000;
const UPLOAD_MS: u64 = 25;

/// A generated set of files.
#[derive(Clone, Debug)]
pub(super) struct Files {
    seed: u64,
    /// The first row of each file, followed by the number of rows.
    starts: Vec<u64>,
    /// For each word number: the files with this word in the subject, in ascending order.
    by_word: Vec<Vec<u64>>,
}

impl Files {
    /// Creates enough files for `rows` segments, and at least one file.
    pub(super) fn new(seed: u64, rows: u64) -> Files {
        let mut files = Files {
            seed,
            starts: vec![0],
            by_word: vec![Vec::new(); usize::try_from(VOCABULARY).unwrap_or(0)],
        };
        let mut file = 0;
        let mut end = 0;
        while end < rows {
            end = rows.min(end + random_size(&mut files.rng(file, 0)));
            files.starts.push(end);
            for word in files.words(file) {
                let files_with_word = &mut files.by_word[word];
                if files_with_word.last() != Some(&file) {
                    files_with_word.push(file);
                }
            }
            file += 1;
        }
        files
    }

    pub(super) fn rows(&self) -> u64 {
        self.starts.last().copied().unwrap_or(0)
    }

    pub(super) fn len(&self) -> u64 {
        self.starts.len() as u64 - 1
    }

    /// Returns the rows of a file.
    pub(super) fn rows_of(&self, file: u64) -> std::ops::Range<u64> {
        self.starts[file as usize]..self.starts[file as usize + 1]
    }

    /// Returns the common key prefix and all rows of the files with names that differ from this one only in
    /// the last digits.
    pub(super) fn neighbors(&self, file: u64) -> (String, std::ops::Range<u64>) {
        let first = file / NEIGHBOR_FILES * NEIGHBOR_FILES;
        let last = self.len().min(first + NEIGHBOR_FILES);
        let prefix = format!("f{:05}", first / NEIGHBOR_FILES);
        (prefix, self.starts[first as usize]..self.starts[last as usize])
    }

    /// Returns the file and the segment number of a row.
    pub(super) fn file_and_segment(&self, row: u64) -> (u64, u64) {
        let file = self.starts.partition_point(|start| *start <= row) - 1;
        (file as u64, row - self.starts[file])
    }

    /// Returns the row of a key, or `None` if the key does not exist.
    pub(super) fn row(&self, key: &Key) -> Option<u64> {
        let Key::Text(text) = key else { return None };
        let (file, index) = text.strip_prefix('f')?.split_once('/')?;
        let file = file.parse::<u64>().ok()?;
        let index = index.parse::<u64>().ok()?;
        let rows = (file < self.len()).then(|| self.rows_of(file))?;
        let row = rows.start.checked_add(index).filter(|row| rows.contains(row))?;
        (self.key(row) == *key).then_some(row)
    }

    pub(super) fn key(&self, row: u64) -> Key {
        let (file, index) = self.file_and_segment(row);
        Key::Text(segment_key(&file_id(file), index))
    }

    pub(super) fn record(&self, row: u64) -> Record {
        Record { payload: self.payload(row), ..Record::new(self.key(row)) }
    }

    pub(super) fn payload(&self, row: u64) -> Payload {
        let (file, index) = self.file_and_segment(row);
        let mut rng = self.rng(file, 1 + index);
        let words: Vec<String> = self.words(file).map(|word| self.word(word)).into();
        // The full size of the file, even if the file was truncated.
        let segments = random_size(&mut self.rng(file, 0));
        let state = match rng.next_below(100) {
            0..97 => "stored",
            97..99 => "missing",
            _ => "damaged",
        };
        let int = |value: u64| Value::Int(i64::try_from(value).unwrap_or(i64::MAX));
        Payload::from([
            ("file_id".to_owned(), file_id(file).into()),
            ("segment_index".to_owned(), int(index)),
            ("message_id".to_owned(), self.message_id(row).into()),
            ("subject".to_owned(), format!("{} ({}/{segments})", words.join(" "), index + 1).into()),
            ("group".to_owned(), format!("group-{:02}", self.rng(file, u64::MAX).next_below(GROUPS)).into()),
            ("bytes".to_owned(), int(700_000 + rng.next_below(50_000))),
            ("crc".to_owned(), int(rng.next_below(1 << 32))),
            ("uploaded_at".to_owned(), int(FIRST_UPLOAD_MS + row * UPLOAD_MS)),
            ("state".to_owned(), state.into()),
        ])
    }

    /// Returns a message id that no other record has.
    pub(super) fn message_id(&self, row: u64) -> String {
        let (file, index) = self.file_and_segment(row);
        format!("{:016x}.{row}@segments.example", self.rng(file, index ^ (1 << 32)).next_u64())
    }

    /// Returns the word numbers of a file's subject. Smaller numbers are more frequent.
    pub(super) fn words(&self, file: u64) -> [usize; WORDS] {
        let mut rng = self.rng(file, u64::MAX - 1);
        std::array::from_fn(|_| {
            (rng.next_below(VOCABULARY) * rng.next_below(VOCABULARY) / VOCABULARY) as usize
        })
    }

    /// Returns the word with this number. Words consist of three syllables and are unique.
    pub(super) fn word(&self, number: usize) -> String {
        // The factor and the number of possible words are coprime, so all words are different.
        let mut rest = (number as u64 * 7_919 + self.seed % 1_000_000) % 1_000_000;
        let mut word = String::with_capacity(6);
        for _ in 0..3 {
            let syllable = (rest % 100) as usize;
            word.extend([CONSONANTS[syllable / VOWELS.len()], VOWELS[syllable % VOWELS.len()]]);
            rest /= 100;
        }
        word
    }

    /// Returns the number of segments of all files with both words in the subject.
    pub(super) fn segments_with_words(&self, one: usize, other: usize) -> u64 {
        let other = &self.by_word[other];
        let common = self.by_word[one].iter().filter(|file| other.binary_search(file).is_ok());
        common.map(|file| self.rows_of(*file)).map(|rows| rows.end - rows.start).sum()
    }

    fn rng(&self, file: u64, stream: u64) -> SplitMix64 {
        let mut mixer = SplitMix64(self.seed ^ file.wrapping_mul(0xd134_2543_de82_ef95));
        SplitMix64(mixer.next_u64() ^ stream.wrapping_mul(0x9fb2_1c65_1e98_df25))
    }
}

/// Returns a random number of segments. Small files are more frequent.
fn random_size(rng: &mut SplitMix64) -> u64 {
    1 + rng.next_below(SEGMENTS_MAX) * rng.next_below(SEGMENTS_MAX) / SEGMENTS_MAX
}

/// Returns the name of a file. Up to ten million files, names sort like their numbers.
pub(super) fn file_id(file: u64) -> String {
    format!("f{file:07}")
}

pub(super) fn segment_key(file_id: &str, index: u64) -> String {
    format!("{file_id}/{index:06}")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn rows_follow_key_order_and_are_found_by_key() {
        let files = Files::new(7, 5_000);
        assert_eq!(files.rows(), 5_000);
        let keys: Vec<Key> = (0..files.rows()).map(|row| files.key(row)).collect();
        assert!(keys.is_sorted_by(|a, b| a < b));
        for (row, key) in (0..).zip(&keys) {
            assert_eq!(files.row(key), Some(row));
            assert_eq!(files.record(row).key, *key);
        }
        let sizes: Vec<u64> =
            (0..files.len()).map(|file| files.rows_of(file)).map(|rows| rows.end - rows.start).collect();
        assert_eq!(sizes.iter().sum::<u64>(), 5_000);
        assert!(sizes.iter().all(|size| (1..=SEGMENTS_MAX).contains(size)), "{sizes:?}");
        assert!(sizes.iter().any(|size| *size < 10) && sizes.iter().any(|size| *size > 90), "{sizes:?}");
        for invalid in ["f0000000/0", "f9999999/000000", "f0000000/000200", "g0000000/000000", "f0000000"] {
            assert_eq!(files.row(&invalid.into()), None, "{invalid}");
        }
        assert_eq!(files.row(&Key::Number(0)), None);
    }

    #[test]
    fn larger_set_starts_with_smaller_one() {
        let small = Files::new(7, 700);
        let large = Files::new(7, 5_000);
        for row in 0..700 {
            assert_eq!(small.record(row), large.record(row));
        }
        assert_ne!(small.payload(0), Files::new(8, 700).payload(0));
    }

    #[test]
    fn words_and_message_ids_are_unique() {
        let files = Files::new(7, 5_000);
        let ids: BTreeSet<String> = (0..5_000).map(|row| files.message_id(row)).collect();
        assert_eq!(ids.len(), 5_000);
        let words: BTreeSet<String> = (0..VOCABULARY as usize).map(|number| files.word(number)).collect();
        assert_eq!(words.len(), VOCABULARY as usize);
        assert!(words.iter().all(|word| word.len() == 6));
    }

    #[test]
    fn segments_with_two_words_are_counted() {
        let files = Files::new(7, 5_000);
        for file in 0..files.len() {
            let [one, other, ..] = files.words(file);
            let has = |row: &u64| {
                let Some(Value::Text(subject)) = files.payload(*row).get("subject").cloned() else {
                    return false;
                };
                let words: Vec<&str> = subject.split(' ').collect();
                [one, other].iter().all(|word| words.contains(&files.word(*word).as_str()))
            };
            assert_eq!(files.segments_with_words(one, other), (0..5_000).filter(has).count() as u64);
        }
    }

    #[test]
    fn neighbors_are_files_with_common_prefix() {
        let files = Files::new(7, 20_000);
        assert!(files.len() > 2 * NEIGHBOR_FILES);
        let last = files.len() - 1;
        for file in [0, NEIGHBOR_FILES - 1, NEIGHBOR_FILES, last] {
            let (prefix, rows) = files.neighbors(file);
            let has_prefix = |row: &u64| files.key(*row).to_string().starts_with(&prefix);
            let expected: Vec<u64> = (0..files.rows()).filter(has_prefix).collect();
            assert_eq!(rows.collect::<Vec<u64>>(), expected, "{prefix}");
        }
    }
}
