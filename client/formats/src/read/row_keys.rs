//! Keys for rows without a key field.
//!
//! A key consists of a hash of the input and the row number, such as `5f2c9a1be03d7714-0000000017`. A second
//! file therefore adds records, and a repeated import of the same file replaces each record with itself. The
//! keys of a file sort by row.

use std::collections::BTreeSet;
use std::io::Read;

use flotilla_model::record::{Key, Record};
use flotilla_proto::convert::record_to_encoded;
use xxhash_rust::xxh3::Xxh3;

use super::row::RowPosition;

const BUFFER_BYTES: usize = 1 << 18;

/// Creates the keys of rows without a key field.
#[derive(Default)]
pub enum RowKeys {
    /// The row number, from 0.
    #[default]
    Numbers,
    /// The hash of the file that contains the row, and the row number in this file.
    Files(Vec<HashedFile>),
    /// For standard input, which can be read only once: the hash of all records up to the end of the batch,
    /// and the row number.
    Stream(Box<Xxh3>),
}

/// A file among those of an import.
pub struct HashedFile {
    /// Number of rows in the files before it.
    first_row: u64,
    hash: u64,
}

impl HashedFile {
    /// Computes the hash of a file. `seed` distinguishes inputs with the same content, such as the datasets
    /// of a file.
    pub fn read(mut content: impl Read, seed: u64, first_row: u64) -> anyhow::Result<HashedFile> {
        let mut hasher = Xxh3::new();
        hasher.update(&seed.to_le_bytes());
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            match content.read(&mut buffer)? {
                0 => return Ok(HashedFile { first_row, hash: hasher.digest() }),
                bytes => hasher.update(&buffer[..bytes]),
            }
        }
    }

    /// Changes the hash until it is not among `earlier`, and adds it. Equal files of one import then keep all
    /// their rows.
    pub fn distinct_from(mut self, earlier: &mut BTreeSet<u64>) -> HashedFile {
        while !earlier.insert(self.hash) {
            self.hash = self.hash.wrapping_add(1);
        }
        self
    }
}

impl RowKeys {
    /// Computes the hash of a single file. `start` is the position of its first row in bytes.
    pub fn of_file(content: impl Read, start: u64) -> anyhow::Result<RowKeys> {
        Ok(RowKeys::Files(vec![HashedFile::read(content, start, 0)?]))
    }

    /// Creates the keys for standard input.
    pub fn of_stream() -> RowKeys {
        RowKeys::Stream(Box::default())
    }

    /// Returns the key of a row. For standard input, [`RowKeys::finish_batch`] replaces it.
    pub fn key(&self, row: u64) -> Key {
        match self {
            RowKeys::Files(files) => {
                let started = &files[..files.partition_point(|file| file.first_row <= row)];
                started.last().map_or(Key::Number(row), |file| hashed(file.hash, row - file.first_row))
            }
            RowKeys::Numbers | RowKeys::Stream(_) => Key::Number(row),
        }
    }

    /// Sets the keys of a complete batch from standard input.
    pub fn finish_batch(&mut self, places: &[RowPosition], records: &mut [Record]) {
        let RowKeys::Stream(hasher) = self else { return };
        records.iter().for_each(|record| hasher.update(&record_to_encoded(record)));
        let hash = hasher.digest();
        places.iter().zip(records).for_each(|(place, record)| record.key = hashed(hash, place.row));
    }
}

fn hashed(hash: u64, row: u64) -> Key {
    Key::Text(format!("{hash:016x}-{row:010}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stream_keys(batches: &[&[i64]]) -> Vec<Key> {
        let mut keys = RowKeys::of_stream();
        let mut row = 0;
        let mut found = Vec::new();
        for batch in batches {
            let places: Vec<RowPosition> =
                (row..).take(batch.len()).map(|row| RowPosition { row, ..RowPosition::default() }).collect();
            row += batch.len() as u64;
            let mut records: Vec<Record> = places
                .iter()
                .zip(*batch)
                .map(|(place, n)| Record::new(keys.key(place.row)).field("n", *n))
                .collect();
            keys.finish_batch(&places, &mut records);
            found.extend(records.into_iter().map(|record| record.key));
        }
        found
    }

    #[test]
    fn keys_depend_on_content_and_row() {
        let dir = tempfile::tempdir().unwrap();
        let keys = |name: &str, content: &str| {
            let path = dir.path().join(name);
            std::fs::write(&path, content).unwrap();
            RowKeys::of_file(crate::files::open(&path).unwrap(), 0).unwrap()
        };
        let first = keys("a", "n\n1\n");
        assert_eq!(first.key(7), keys("b", "n\n1\n").key(7), "the name of the file has no effect");
        assert_ne!(first.key(7), keys("a", "n\n2\n").key(7));
        assert!(first.key(9) < first.key(10) && first.key(99) < first.key(100));
        assert!(first.key(17).to_string().ends_with("-0000000017"), "{}", first.key(17));
    }

    #[test]
    fn keys_of_a_stream_depend_on_all_rows_up_to_the_batch() {
        let first = stream_keys(&[&[1, 2], &[3]]);
        assert_eq!(first, stream_keys(&[&[1, 2], &[3]]));
        let other = stream_keys(&[&[1, 5], &[3]]);
        assert!(first.iter().all(|key| !other.contains(key)), "{first:?} {other:?}");
        assert_eq!(first[..2], stream_keys(&[&[1, 2], &[4]])[..2]);
    }
}
