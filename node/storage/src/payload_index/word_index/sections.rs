//! Writes the sections of a word index in their order, as a stream. For a file, only the lengths and one
//! list stay in memory.

use std::path::Path;

use flotilla_index::postings::{PostingsWriter, push_varint};

use super::spill_buffer::SpillBuffer;
use crate::Fault;

pub(super) const LENGTHS: usize = 0;
pub(super) const SEVERAL: usize = 1;
pub(super) const HIDDEN: usize = 2;
/// The first of the three sections of the dictionary of forms.
pub(super) const FORMS: usize = 3;
/// The same for terms.
pub(super) const TERMS: usize = 6;
pub(super) const SECTIONS: usize = 9;

/// The sink receives about this number of bytes at a time.
const BUFFER_BYTES: usize = 256 << 10;

/// Receives the bytes of an index.
pub(super) type ByteSink<'a> = dyn FnMut(&[u8]) -> Result<(), Fault> + 'a;

pub(super) struct SectionWriter<'a, 'b> {
    /// The next list.
    pub(super) list: PostingsWriter,
    lengths: &'a [u16],
    sink: &'a mut ByteSink<'b>,
    buffer: Vec<u8>,
    flushed_bytes: u64,
    ends: Vec<u64>,
    /// The last two sections of the current dictionary.
    offsets: SpillBuffer<'a>,
    texts: SpillBuffer<'a>,
}

impl<'a, 'b> SectionWriter<'a, 'b> {
    /// `path` is the file of the sink, if it has one.
    pub(super) fn new(lengths: &'a [u16], sink: &'a mut ByteSink<'b>, path: Option<&'a Path>) -> Self {
        let buffer: Vec<u8> = bytemuck::cast_slice(lengths).to_vec();
        let ends = vec![buffer.len() as u64];
        let list = PostingsWriter::default();
        let [offsets, texts] = [path; 2].map(SpillBuffer::new);
        SectionWriter { list, lengths, sink, buffer, flushed_bytes: 0, ends, offsets, texts }
    }

    fn position(&self) -> u64 {
        self.flushed_bytes + self.buffer.len() as u64
    }

    /// Writes the list as a section of its own.
    pub(super) fn end_marks(&mut self) {
        assert!(matches!(self.ends.len(), SEVERAL | HIDDEN), "the marks precede the dictionaries");
        self.list.finish(self.lengths, &mut self.buffer);
        self.ends.push(self.position());
    }

    /// Writes the list as that of the next form.
    pub(super) fn end_form(&mut self, form: &[u8]) -> Result<(), Fault> {
        debug_assert_eq!(self.ends.len(), FORMS, "the forms follow the marks");
        self.begin_value(form)?;
        self.list.finish(self.lengths, &mut self.buffer);
        Ok(())
    }

    /// Writes the next term with the ordinals of its forms. With one form, the list must be empty.
    pub(super) fn end_term(&mut self, term: &[u8], forms: &[u32]) -> Result<(), Fault> {
        debug_assert_eq!(self.ends.len(), TERMS, "the terms follow the forms");
        self.begin_value(term)?;
        push_varint(&mut self.buffer, forms.len() as u32);
        forms.iter().for_each(|form| push_varint(&mut self.buffer, *form));
        if forms.len() != 1 {
            self.list.finish(self.lengths, &mut self.buffer);
        }
        Ok(())
    }

    fn begin_value(&mut self, word: &[u8]) -> Result<(), Fault> {
        let offsets = [self.texts.len(), self.position()].map(u64::to_le_bytes);
        self.offsets.push(offsets.as_flattened())?;
        self.texts.push(word)?;
        if self.buffer.len() >= BUFFER_BYTES { self.flush() } else { Ok(()) }
    }

    pub(super) fn end_dictionary(&mut self) -> Result<(), Fault> {
        // The last offsets are the ends of the last word and value.
        self.begin_value(&[])?;
        self.ends.push(self.position());
        self.flush()?;
        for section in [&mut self.offsets, &mut self.texts] {
            self.flushed_bytes += section.len();
            section.drain(&mut *self.sink)?;
            self.ends.push(self.flushed_bytes);
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Fault> {
        (self.sink)(&self.buffer)?;
        self.flushed_bytes = self.position();
        self.buffer.clear();
        Ok(())
    }

    pub(super) fn finish(mut self) -> Result<(), Fault> {
        assert_eq!(self.ends.len(), SECTIONS, "the footer contains the end of each section");
        let records = self.lengths.iter().filter(|length| **length > 0).count() as u64;
        let words = self.lengths.iter().map(|length| u64::from(*length)).sum();
        self.buffer.extend(self.ends.iter().chain(&[records, words]).flat_map(|number| number.to_le_bytes()));
        self.flush()
    }
}
