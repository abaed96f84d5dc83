//! Indexes of fields in a chunk, built on first use.
//!
//! Rows arrive too fast to index all fields, and few fields are queried while rows are in memory. So the first filter or search
//! on a field reads it in every row of the chunk and stores the result for later ones. A merged chunk uses the indexes of its two
//! parts, so that no row is read twice.
//!
//! The results must equal [`FieldCondition::matches`] for each row; a test compares them.

use std::cmp::Ordering;
use std::convert::Infallible;
use std::ops::{BitOr, Range};
use std::sync::{Arc, OnceLock};

use flotilla_index::Bitset;
use flotilla_model::filter::{CompiledFilter, FieldCondition, Predicate, Scalar};
use flotilla_model::fulltext::count_phrases;
use flotilla_model::record::{is_on_path, visit_values};
use flotilla_model::schema::FieldType;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use super::Chunk;
use crate::evaluate::{FilterIndex, PartialMatch};
use crate::payload_index::TermCache;
use crate::text::{MarkedWordsCallback, TextField, WordMarks};
use crate::{Fault, cancellation, payload_filter};

/// Maximum number of fields with stored values, and of fields with stored words. Other fields are read each time.
const FIELDS_MAX: usize = 16;

/// The field indexes of a chunk, by path and type.
#[derive(Debug, Default)]
pub struct LazyIndexes {
    values: IndexSet<(String, Option<FieldType>), FieldValues>,
    words: IndexSet<TextField, FieldWords>,
}

/// An index of one field over some rows.
trait FieldIndex: Sized {
    /// Approximate memory size, in bytes.
    fn bytes(&self) -> usize;
    fn rows(&self) -> u32;
}

/// An index of a part of the chunk, and the first row of that part.
type IndexPart<T> = (u32, Arc<T>);

/// A set of indexes. The first caller builds an index; concurrent callers wait for it.
#[derive(Debug)]
struct IndexSet<K, T> {
    built: Mutex<Vec<(K, IndexSlot<T>)>>,
    /// Indexes of the chunks that this one was merged from, until an index of this chunk replaces them.
    inherited: Mutex<Vec<(K, IndexPart<T>)>>,
}

type IndexSlot<T> = Arc<OnceLock<Option<Arc<T>>>>;

impl<K, T> Default for IndexSet<K, T> {
    fn default() -> IndexSet<K, T> {
        IndexSet { built: Mutex::default(), inherited: Mutex::default() }
    }
}

impl<K: Clone + PartialEq, T: FieldIndex> IndexSet<K, T> {
    /// Merges the indexes of two neighbouring chunks; the right one starts at the row `shift`.
    fn join(left: &IndexSet<K, T>, right: &IndexSet<K, T>, shift: u32) -> IndexSet<K, T> {
        let mut inherited = left.parts(0);
        inherited.extend(right.parts(shift));
        IndexSet { built: Mutex::default(), inherited: Mutex::new(inherited) }
    }

    fn parts(&self, shift: u32) -> Vec<(K, IndexPart<T>)> {
        let built = self.built.lock();
        let complete = built.iter().filter_map(|(key, slot)| Some((key.clone(), (0, slot.get()?.clone()?))));
        let mut parts: Vec<(K, IndexPart<T>)> = complete.collect();
        parts.extend(self.inherited.lock().iter().cloned());
        parts.iter_mut().for_each(|(_, (from, _))| *from += shift);
        parts
    }

    fn has(&self, key: &K) -> bool {
        self.built.lock().iter().any(|(other, slot)| other == key && slot.get().is_some())
    }

    /// Returns the index for `key`. If it is missing, `build` builds it from the indexes of parts of the chunk, sorted by row.
    /// Returns `None` if there are too many indexes already, or if `build` finds an invalid row.
    fn get(&self, key: &K, build: impl FnOnce(Vec<IndexPart<T>>) -> Option<T>) -> Option<Arc<T>> {
        let slot = {
            let mut built = self.built.lock();
            match built.iter().find(|(other, _)| other == key) {
                Some((_, slot)) => Arc::clone(slot),
                None if built.len() < FIELDS_MAX => {
                    let slot = Arc::default();
                    built.push((key.clone(), Arc::clone(&slot)));
                    slot
                }
                None => return None,
            }
        };
        let index = slot.get_or_init(|| {
            let parts = self
                .inherited
                .lock()
                .extract_if(.., |(other, _)| other == key)
                .map(|(_, part)| part)
                .collect();
            build(parts).map(Arc::new)
        });
        index.clone()
    }

    fn bytes(&self) -> usize {
        let built_bytes: usize =
            self.built.lock().iter().filter_map(|(_, slot)| Some(slot.get()?.as_ref()?.bytes())).sum();
        built_bytes + self.inherited.lock().iter().map(|(_, (_, part))| part.bytes()).sum::<usize>()
    }
}

/// Calls `visit` in row order: once for each part, and once for each row outside the parts.
fn visit_rows<T: FieldIndex>(
    rows: u32,
    parts: Vec<IndexPart<T>>,
    mut visit: impl FnMut(u32, Option<&T>) -> Option<()>,
) -> Option<()> {
    let mut next = 0;
    for (from, part) in parts {
        (next..from).try_for_each(|row| visit(row, None))?;
        visit(from, Some(&part))?;
        next = from + part.rows();
    }
    (next..rows).try_for_each(|row| visit(row, None))
}

#[derive(Debug)]
struct FieldValues {
    /// The comparable values with their rows, sorted by value.
    sorted: Vec<(Scalar, u32)>,
    /// The rows with any value.
    present: Bitset,
    bytes: usize,
}

/// Whether the scalar can be ordered. NaN cannot, and passes no test.
fn is_ordered(scalar: &Scalar) -> bool {
    scalar.compare(scalar).is_some()
}

/// Orders scalars of all classes. Values of one class are adjacent.
fn order(a: &Scalar, b: &Scalar) -> Ordering {
    class(a).cmp(&class(b)).then_with(|| a.compare(b).unwrap_or(Ordering::Equal))
}

fn class(scalar: &Scalar) -> u8 {
    match scalar {
        Scalar::Bool(_) => 0,
        Scalar::Int(_) | Scalar::Float(_) => 1,
        Scalar::Text(_) => 2,
        Scalar::Time(_) => 3,
    }
}

impl FieldIndex for FieldValues {
    fn bytes(&self) -> usize {
        self.bytes
    }

    fn rows(&self) -> u32 {
        self.present.len() as u32
    }
}

impl FieldValues {
    fn of(chunk: &Chunk, leaf: &FieldCondition, parts: Vec<IndexPart<FieldValues>>) -> Option<FieldValues> {
        let mut sorted = Vec::new();
        let mut present = Bitset::new(chunk.rows());
        visit_rows(chunk.len(), parts, |row, part: Option<&FieldValues>| {
            if let Some(part) = part {
                sorted
                    .extend(part.sorted.iter().map(|(scalar, local_row)| (scalar.clone(), row + local_row)));
                part.present.iter().for_each(|local_row| _ = present.insert(row + local_row));
                return Some(());
            }
            let fields =
                payload_filter::decode_fields(chunk.payload(row), |name| is_on_path(name, &leaf.path))
                    .ok()?;
            visit_values(&fields, &leaf.path, &mut |value| {
                present.insert(row);
                let scalar = Scalar::of(value, leaf.kind).filter(is_ordered);
                sorted.extend(scalar.map(|scalar| (scalar, row)));
                false
            });
            Some(())
        })?;
        // The stable sort is faster here, because the parts are sorted already.
        sorted.sort_by(|(a, _), (b, _)| order(a, b));
        let texts: usize = sorted.iter().map(|(scalar, _)| text_bytes(scalar)).sum();
        let bytes = texts + size_of_val(&*sorted);
        Some(FieldValues { sorted, present, bytes })
    }

    /// Returns the rows with a value that passes; `None` if the index cannot evaluate the test.
    fn matching_rows(&self, leaf: &FieldCondition) -> Option<Bitset> {
        let FieldValues { sorted, present, .. } = self;
        let mut matching = Bitset::new(present.len());
        match &leaf.test {
            Predicate::Exists => return Some(present.clone()),
            Predicate::In(values) => {
                for value in values.iter().filter(|value| is_ordered(value)) {
                    self.insert_rows(self.first_from(value)..self.first_after(value), &mut matching);
                }
            }
            Predicate::Range { from, to } => {
                let bound_class = from.as_ref().or(to.as_ref()).map(|(bound, _)| class(bound))?;
                let mut bounds = [from, to].into_iter().flatten();
                if bounds.any(|(other, _)| class(other) != bound_class || !is_ordered(other)) {
                    return None;
                }
                let start = match from {
                    None => sorted.partition_point(|(value, _)| class(value) < bound_class),
                    Some((from, true)) => self.first_from(from),
                    Some((from, false)) => self.first_after(from),
                };
                let end = match to {
                    None => sorted.partition_point(|(value, _)| class(value) <= bound_class),
                    Some((to, true)) => self.first_after(to),
                    Some((to, false)) => self.first_from(to),
                };
                self.insert_rows(start..end, &mut matching);
            }
            // The index does not contain the text of datetimes.
            Predicate::Prefix(_) | Predicate::Glob(_) if leaf.kind != Some(FieldType::Datetime) => {
                for (value, row) in sorted {
                    if cancellation::is_requested() {
                        return None;
                    }
                    if matches!(value, Scalar::Text(text) if leaf.test.matches_text(text, leaf.kind)) {
                        matching.insert(*row);
                    }
                }
            }
            _ => return None,
        }
        Some(matching)
    }

    /// Returns the position of the first value that is not below `bound`.
    fn first_from(&self, bound: &Scalar) -> usize {
        self.sorted.partition_point(|(value, _)| order(value, bound).is_lt())
    }

    /// Returns the position of the first value above `bound`.
    fn first_after(&self, bound: &Scalar) -> usize {
        self.sorted.partition_point(|(value, _)| order(value, bound).is_le())
    }

    fn insert_rows(&self, positions: Range<usize>, rows: &mut Bitset) {
        self.sorted.get(positions).unwrap_or_default().iter().for_each(|(_, row)| _ = rows.insert(*row));
    }
}

fn text_bytes(scalar: &Scalar) -> usize {
    if let Scalar::Text(text) = scalar { text.capacity() } else { 0 }
}

/// The words of a text field.
#[derive(Debug, Default)]
pub struct FieldWords {
    /// The distinct words; a word's number is its position.
    words: Vec<Arc<str>>,
    numbers: FxHashMap<Arc<str>, u32>,
    /// All words row by row, each as its position in the text and its number.
    occurrences: Vec<(u32, u32)>,
    /// End of each row in `occurrences`.
    ends: Vec<usize>,
    /// The rows of all occurrences, grouped by word; `starts` contains the start of each group.
    rows: Vec<u32>,
    starts: Vec<usize>,
    /// The rows with more than one text.
    has_multiple_texts: Bitset,
    bytes: usize,
}

impl FieldIndex for FieldWords {
    fn bytes(&self) -> usize {
        self.bytes
    }

    fn rows(&self) -> u32 {
        self.ends.len() as u32
    }
}

impl FieldWords {
    fn of(chunk: &Chunk, field: &TextField, parts: Vec<IndexPart<FieldWords>>) -> Option<FieldWords> {
        let mut index = FieldWords { has_multiple_texts: Bitset::new(chunk.rows()), ..FieldWords::default() };
        index.ends.reserve(chunk.rows());
        let mut cache = TermCache::new(field.analyzer);
        visit_rows(chunk.len(), parts, |row, part: Option<&FieldWords>| {
            if let Some(part) = part {
                let numbers: Vec<u32> =
                    part.words.iter().map(|word| index.number(word, Arc::clone)).collect();
                let before = index.occurrences.len();
                index.occurrences.extend(
                    part.occurrences.iter().map(|(position, word)| (*position, numbers[*word as usize])),
                );
                index.ends.extend(part.ends.iter().map(|end| before + end));
                part.has_multiple_texts
                    .iter()
                    .for_each(|local_row| _ = index.has_multiple_texts.insert(row + local_row));
                return Some(());
            }
            let fields = payload_filter::decode_fields(chunk.payload(row), |name| field.is_in(name)).ok()?;
            let texts =
                field.terms(&fields, &mut |word, term| cache.term_into(word, term), &mut |position, term| {
                    let number = index.number(term, |term| Arc::from(term));
                    index.occurrences.push((position, number));
                });
            if texts > 1 {
                index.has_multiple_texts.insert(row);
            }
            index.ends.push(index.occurrences.len());
            Some(())
        })?;
        index.list_rows();
        // Each word is allocated once, with two reference counts, and referenced twice.
        let word_bytes: usize = index.words.iter().map(|word| word.len() + 4 * size_of::<Arc<str>>()).sum();
        let lists = size_of_val(&*index.rows) + size_of_val(&*index.starts);
        index.bytes = word_bytes + lists + size_of_val(&*index.occurrences) + size_of_val(&*index.ends);
        Some(index)
    }

    /// Builds `rows` and `starts` from the words of each row.
    fn list_rows(&mut self) {
        let mut next = vec![0; self.words.len() + 1];
        self.occurrences.iter().for_each(|(_, word)| next[*word as usize + 1] += 1);
        for word in 1..next.len() {
            next[word] += next[word - 1];
        }
        self.starts = next.clone();
        self.rows = vec![0; self.occurrences.len()];
        for row in 0..self.ends.len() as u32 {
            for index in self.occurrence_range(row) {
                let slot = &mut next[self.occurrences[index].1 as usize];
                self.rows[*slot] = row;
                *slot += 1;
            }
        }
    }

    /// Returns the number of a word. Adds the word if it is new; `create` then returns its stored form.
    fn number<W: AsRef<str> + ?Sized>(&mut self, word: &W, create: impl FnOnce(&W) -> Arc<str>) -> u32 {
        if let Some(number) = self.numbers.get(word.as_ref()) {
            return *number;
        }
        let number = self.words.len() as u32;
        let word = create(word);
        self.words.push(Arc::clone(&word));
        self.numbers.insert(word, number);
        number
    }

    /// Returns the range of a row's words in `occurrences`.
    fn occurrence_range(&self, row: u32) -> Range<usize> {
        let len = self.occurrences.len();
        let start = (row as usize).checked_sub(1).map_or(0, |row| self.ends.get(row).copied().unwrap_or(len));
        start..self.ends.get(row as usize).copied().unwrap_or(len)
    }

    /// Implements [`SegmentView::words`](crate::SegmentView::words) for a chunk that starts at the row `base`. Requests the mark
    /// of each word only once.
    pub fn for_each(
        &self,
        base: u32,
        rows: &[u32],
        wanted: &mut WordMarks<'_>,
        each: &mut MarkedWordsCallback<'_>,
    ) -> Result<(), Fault> {
        const UNKNOWN_MARK: u32 = u32::MAX;
        let (mut marks, candidates) = match wanted {
            WordMarks::Of(words) => self.values_by_word(words.iter().map(|(word, mark)| (word, *mark))),
            WordMarks::By(_) => (vec![UNKNOWN_MARK; self.words.len()], Bitset::full(self.ends.len())),
        };
        let mut marked = Vec::new();
        for row in rows {
            cancellation::check()?;
            let range = self.occurrence_range(row - base);
            let count = range.len();
            marked.clear();
            let words = if candidates.contains(row - base) { &self.occurrences[range] } else { &[] };
            for (position, word) in words {
                let mark = &mut marks[*word as usize];
                if *mark == UNKNOWN_MARK {
                    *mark = wanted.of(&self.words[*word as usize]);
                }
                if *mark != 0 {
                    marked.push((*position, *mark));
                }
            }
            each(*row, count, &marked)?;
        }
        Ok(())
    }

    /// Returns a value for each word by number (the default for words that are not in `words`), and the rows that contain any of
    /// `words`.
    fn values_by_word<'a, T: Clone + Default + BitOr<Output = T>>(
        &self,
        words: impl Iterator<Item = (&'a String, T)>,
    ) -> (Vec<T>, Bitset) {
        let mut values = vec![T::default(); self.words.len()];
        let mut containing = Bitset::new(self.ends.len());
        for (word, value) in words {
            let Some(number) = self.numbers.get(word.as_str()).map(|number| *number as usize) else {
                continue;
            };
            values[number] = std::mem::take(&mut values[number]) | value;
            self.rows[self.starts[number]..self.starts[number + 1]]
                .iter()
                .for_each(|row| _ = containing.insert(*row));
        }
        (values, containing)
    }

    /// Evaluates a test on words; returns `None` for other tests.
    fn evaluate(&self, test: &Predicate) -> Option<PartialMatch> {
        let wanted = match test {
            Predicate::Match { words, .. } | Predicate::Phrase(words) => words,
            _ => return None,
        };
        let (word_bits, mut candidates) =
            self.values_by_word(wanted.iter().zip(0..u64::BITS).map(|(word, bit)| (word, 1_u64 << bit)));
        if wanted.is_empty() {
            candidates = Bitset::full(self.ends.len());
        }
        let all_bits = wanted.iter().zip(0..u64::BITS).fold(0_u64, |all_bits, (_, bit)| all_bits | 1 << bit);
        let mut sure = Bitset::new(self.ends.len());
        let mut maybe = Bitset::new(self.ends.len());
        let mut occurrences = Vec::new();
        for row in candidates.iter() {
            occurrences.clear();
            let marked = self.occurrences[self.occurrence_range(row)]
                .iter()
                .map(|(position, word)| (*position, word_bits[*word as usize]));
            occurrences.extend(marked.filter(|(_, bits)| *bits != 0));
            let row_bits = occurrences.iter().fold(0, |row_bits, (_, bits)| row_bits | bits);
            let passes = match test {
                Predicate::Match { any: true, .. } => row_bits != 0,
                Predicate::Match { .. } => row_bits == all_bits,
                _ => count_phrases(&occurrences, wanted.len()) > 0,
            };
            // All words must occur in the same text.
            let is_sure = !matches!(test, Predicate::Match { any: false, .. })
                || !self.has_multiple_texts.contains(row);
            if passes {
                maybe.insert(row);
                if is_sure {
                    sure.insert(row);
                }
            }
        }
        Some(PartialMatch::with_undecided(sure, maybe))
    }
}

impl LazyIndexes {
    /// Merges the indexes of two neighbouring chunks; the right one starts at the row `shift`.
    pub fn join(left: &LazyIndexes, right: &LazyIndexes, shift: u32) -> LazyIndexes {
        LazyIndexes {
            values: IndexSet::join(&left.values, &right.values, shift),
            words: IndexSet::join(&left.words, &right.words, shift),
        }
    }

    /// Approximate memory size, in bytes.
    pub fn bytes(&self) -> usize {
        self.values.bytes() + self.words.bytes()
    }

    /// Returns the words of a field; `None` if there are too many indexes already, or if a row is invalid.
    pub fn words(&self, chunk: &Chunk, field: &TextField) -> Option<Arc<FieldWords>> {
        self.words.get(field, |parts| FieldWords::of(chunk, field, parts))
    }

    /// Whether the existing indexes can evaluate the filter without reading rows.
    pub fn is_indexed(&self, filter: &CompiledFilter) -> bool {
        match filter {
            CompiledFilter::All(parts) | CompiledFilter::Any(parts) | CompiledFilter::AtLeast(_, parts) => {
                parts.iter().all(|part| self.is_indexed(part))
            }
            // A pattern reads all texts, also in an index.
            CompiledFilter::Leaf(FieldCondition { test: Predicate::Glob(_), .. }) => false,
            CompiledFilter::Not(part) => self.is_indexed(part),
            CompiledFilter::Leaf(leaf) => self.is_field_indexed(leaf),
            CompiledFilter::Keys(_) | CompiledFilter::HasVector(_) => true,
            CompiledFilter::Structure(_) => false,
        }
    }

    fn is_field_indexed(&self, leaf: &FieldCondition) -> bool {
        match leaf.test {
            Predicate::Match { .. } | Predicate::Phrase(_) => self.words.has(&text_field(leaf)),
            Predicate::Within(_) | Predicate::OtherGroup(_) | Predicate::NoneOf(_) => false,
            _ => self.values.has(&(leaf.field.clone(), leaf.kind)),
        }
    }
}

fn text_field(leaf: &FieldCondition) -> TextField {
    TextField::new(&leaf.field, leaf.kind.map(FieldType::analyzer).unwrap_or_default())
}

impl FilterIndex for Chunk {
    type Error = Infallible;

    fn rows(&self) -> usize {
        Chunk::rows(self)
    }

    fn evaluate(&self, leaf: &FieldCondition) -> Result<PartialMatch, Infallible> {
        let result = match leaf.test {
            Predicate::Match { .. } | Predicate::Phrase(_) => self
                .lazy_indexes()
                .words(self, &text_field(leaf))
                .and_then(|words| words.evaluate(&leaf.test)),
            Predicate::Within(_) | Predicate::OtherGroup(_) | Predicate::NoneOf(_) => None,
            _ => {
                let field = (leaf.field.clone(), leaf.kind);
                let values =
                    self.lazy_indexes().values.get(&field, |parts| FieldValues::of(self, leaf, parts));
                values.and_then(|values| values.matching_rows(leaf)).map(PartialMatch::decided)
            }
        };
        Ok(result.unwrap_or_else(|| PartialMatch::undecided(Chunk::rows(self))))
    }

    fn cost(&self, _: &FieldCondition) -> Result<u64, Infallible> {
        Ok(u64::from(self.len()))
    }
}
