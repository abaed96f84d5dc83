//! Reads posting lists into sets of rows.

use flotilla_index::Bitset;
use flotilla_meter as meter;
use tantivy::Term;
use tantivy::index::InvertedIndexReader;
use tantivy::postings::{BlockSegmentPostings, TermInfo};
use tantivy::schema::IndexRecordOption;

/// Cost of reading a term, in column values read.
pub(super) const TERM_COST: u64 = 16;

pub(super) fn add_term(terms: &InvertedIndexReader, term: &Term, found: &mut Bitset) -> tantivy::Result<()> {
    match terms.get_term_info(term)? {
        Some(info) => Postings::new(terms).add(&info, found),
        None => Ok(()),
    }
}

/// Reads several posting lists with one reused buffer.
pub(super) struct Postings<'a> {
    terms: &'a InvertedIndexReader,
    open: Option<BlockSegmentPostings>,
}

impl<'a> Postings<'a> {
    pub(super) fn new(terms: &'a InvertedIndexReader) -> Postings<'a> {
        Postings { terms, open: None }
    }

    pub(super) fn add(&mut self, info: &TermInfo, found: &mut Bitset) -> tantivy::Result<()> {
        self.for_each(info, |row| {
            found.insert(row);
        })
    }

    /// Passes each row of the list to `visit`, ascending.
    pub(super) fn for_each(&mut self, info: &TermInfo, mut visit: impl FnMut(u32)) -> tantivy::Result<()> {
        let blocks = match &mut self.open {
            Some(blocks) => {
                self.terms.reset_block_postings_from_terminfo(info, blocks)?;
                blocks
            }
            None => {
                let blocks = self.terms.read_block_postings_from_terminfo(info, IndexRecordOption::Basic)?;
                self.open.insert(blocks)
            }
        };
        while !blocks.docs().is_empty() {
            meter::charge(50 + blocks.docs().len());
            blocks.docs().iter().copied().for_each(&mut visit);
            blocks.advance();
        }
        Ok(())
    }
}
