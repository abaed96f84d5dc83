//! Symbol tables, which compress short texts one by one.
//!
//! LZ4 and zstd only find repetitions within a payload, and a short text has few. FSST (Boncz, Neumann and
//! Leis, VLDB 2020) replaces the 255 most useful substrings of many payloads by one byte each. Measured with
//! passages of 320 bytes:
//!
//! | method | size | compression | decompression |
//! |---|---|---|---|
//! | LZ4 | 95 % | 1.7 µs | 0.4 µs |
//! | LZ4 with a dictionary of 32 KiB | 63 % | 17 µs | 0.8 µs |
//! | zstd with that dictionary | 56 % | 13 µs | 5.6 µs |
//! | FSST | 48 % | 3.5 µs | 0.7 µs |
//!
//! A table applies from its first row up to the first row of the next table. Its stored form has 256 words of
//! 8 bytes: the first row, and the symbols, padded with zeros. Only the symbol for the byte 0 ends with a
//! zero.

use fsst::{Compressor, Decompressor, ESCAPE_CODE, Symbol};

use super::UNCOMPRESSED_BYTES_MAX;

const SYMBOLS: usize = 255;
const SYMBOL_BYTES: usize = 8;
const TABLE_BYTES: usize = 8 + SYMBOLS * SYMBOL_BYTES;

#[derive(Clone, Debug)]
struct SymbolTable {
    symbols: [Symbol; SYMBOLS],
    /// Each is 1 to 8, which the decompressor does not check. So they are never read from a file.
    lengths: [u8; SYMBOLS],
}

/// The symbol tables of a file, in the order of their rows.
#[derive(Debug, Default)]
pub(super) struct SymbolTables {
    first_rows: Vec<usize>,
    tables: Vec<SymbolTable>,
}

impl SymbolTables {
    /// Parses the tables of a file with `rows` rows; `None` if they are invalid.
    pub fn of(bytes: &[u8], rows: usize) -> Option<SymbolTables> {
        let (stored, []) = bytes.as_chunks::<TABLE_BYTES>() else { return None };
        let mut tables = SymbolTables::default();
        for table in stored {
            let (first_row, symbols) = table.as_chunks::<8>().0.split_first()?;
            let first_row = usize::try_from(u64::from_le_bytes(*first_row)).ok().filter(|row| *row < rows)?;
            tables.push_symbols(first_row, symbols.iter().map(Symbol::from_slice));
        }
        tables.first_rows.is_sorted().then_some(tables)
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.count() * TABLE_BYTES);
        for (first_row, table) in self.first_rows.iter().zip(&self.tables) {
            bytes.extend((*first_row as u64).to_le_bytes());
            bytes.extend(table.symbols.iter().flat_map(|symbol| symbol.to_u64().to_le_bytes()));
        }
        bytes
    }

    pub fn count(&self) -> usize {
        self.tables.len()
    }

    /// Adds the table of `compressor` for the rows from `first_row`.
    pub fn push(&mut self, first_row: usize, compressor: &Compressor) {
        self.push_symbols(first_row, compressor.symbol_table().iter().copied());
    }

    fn push_symbols(&mut self, first_row: usize, mut symbols: impl Iterator<Item = Symbol>) {
        let symbols: [Symbol; SYMBOLS] = std::array::from_fn(|_| symbols.next().unwrap_or(Symbol::ZERO));
        self.first_rows.push(first_row);
        self.tables.push(SymbolTable { symbols, lengths: symbols.map(|symbol| symbol.len() as u8) });
    }

    /// Adds the tables of another file. Its row 0 becomes `first_row`.
    pub fn append(&mut self, first_row: usize, other: &SymbolTables) {
        self.first_rows.extend(other.first_rows.iter().map(|row| first_row + row));
        self.tables.extend_from_slice(&other.tables);
    }

    /// Returns `None` if the row has no table, or if `codes` is invalid.
    pub fn decompress(&self, row: usize, codes: &[u8]) -> Option<Vec<u8>> {
        let number = self.first_rows.partition_point(|first_row| *first_row <= row).checked_sub(1)?;
        let table = self.tables.get(number)?;
        // The decompressor panics if no byte follows an escape code.
        let final_escapes = codes.iter().rev().take_while(|code| **code == ESCAPE_CODE).count();
        let is_valid =
            final_escapes.is_multiple_of(2) && codes.len() <= UNCOMPRESSED_BYTES_MAX / SYMBOL_BYTES;
        is_valid.then(|| Decompressor::new(&table.symbols, &table.lengths).decompress(codes))
    }
}
