//! Reads the values (cells) of each field used in an aggregation, for one block of rows at a time.

use std::collections::HashMap;

use flotilla_index::metered;
use flotilla_meter as meter;
use flotilla_model::aggregate::{Aggregation, Datum, Field, NamedAggregation};
use flotilla_model::record::{Payload, visit_values};
use flotilla_model::schema::{sortable_instant, uuid_text};
use flotilla_storage::{ColumnBuffers, ColumnValue, Fault, FieldColumn, SegmentView, TermPrefixes};
use foldhash::fast::RandomState;

/// If there is less than one cell for this many rows, iterate over the cells instead of the rows.
const SPARSE: usize = 8;
/// The fields of a block share the decoded payloads up to this stored size in bytes.
const SHARED_PAYLOAD_BYTES_MAX: u64 = 4 << 10;

/// The fields of one segment.
pub(super) struct FieldReaders<'a> {
    fields: Vec<FieldReader<'a>>,
    scratch: ColumnBuffers,
    payloads: Vec<Option<Payload>>,
}

/// One field of a segment.
pub(super) struct FieldReader<'a> {
    field: &'a Field,
    /// See [`Aggregation::compares_instants`].
    compares_instants: bool,
    column: Option<FieldColumn>,
    /// Number of terms in the column.
    terms: u64,
    /// Texts that exist only in payloads. Their numbers follow those of the column's terms.
    texts: Vec<String>,
    numbers: HashMap<String, u64, RandomState>,
    /// The start of each row's cells, and the end of the last one.
    starts: Vec<u32>,
    cells: Vec<ColumnValue>,
    /// Whether every row has exactly one cell.
    is_single: bool,
}

impl<'a> FieldReaders<'a> {
    /// Opens each field used in the aggregations once.
    pub(super) fn open(
        segment: &dyn SegmentView,
        aggregations: &'a [NamedAggregation],
    ) -> Result<FieldReaders<'a>, Fault> {
        let mut readers =
            FieldReaders { fields: Vec::new(), scratch: ColumnBuffers::default(), payloads: Vec::new() };
        let mut pending: Vec<&'a NamedAggregation> = aggregations.iter().collect();
        while let Some(named) = pending.pop() {
            pending.extend(&named.aggregation.nested);
            let Some(field) = &named.aggregation.field else { continue };
            if readers.number(&named.aggregation).is_none() {
                let column =
                    segment.column(&field.name)?.filter(|column| column.has_type(field.kind.as_ref()));
                let terms = column.as_ref().map_or(0, FieldColumn::terms);
                readers.fields.push(FieldReader {
                    field,
                    compares_instants: named.aggregation.compares_instants(),
                    column,
                    terms,
                    texts: Vec::new(),
                    numbers: HashMap::default(),
                    starts: Vec::new(),
                    cells: Vec::new(),
                    is_single: false,
                });
            }
        }
        Ok(readers)
    }

    pub(super) fn number(&self, aggregation: &Aggregation) -> Option<usize> {
        let wanted = (&aggregation.field.as_ref()?.name, aggregation.compares_instants());
        self.fields.iter().position(|reader| (&reader.field.name, reader.compares_instants) == wanted)
    }

    pub(super) fn field(&self, number: usize) -> Option<&FieldReader<'a>> {
        self.fields.get(number)
    }

    /// Reads the cells of these rows, which must be in ascending order.
    pub(super) fn load(&mut self, segment: &dyn SegmentView, rows: &[u32]) -> Result<(), Fault> {
        let FieldReaders { fields, scratch, payloads } = self;
        payloads.clear();
        for reader in fields {
            reader.load(segment, rows, scratch, payloads)?;
        }
        Ok(())
    }
}

impl FieldReader<'_> {
    fn load(
        &mut self,
        segment: &dyn SegmentView,
        rows: &[u32],
        scratch: &mut ColumnBuffers,
        payloads: &mut Vec<Option<Payload>>,
    ) -> Result<(), Fault> {
        self.cells.clear();
        if let Some(column) = self.column.as_ref().filter(|column| column.is_complete())
            && column.read_singles(rows, scratch, &mut self.cells)
        {
            if !self.is_single || self.starts.len() != rows.len() + 1 {
                self.starts.clear();
                self.starts.extend(0..=rows.len() as u32);
            }
            self.is_single = true;
            return Ok(());
        }
        self.starts.clear();
        let column = self.column.take();
        if let Some(column) = &column {
            self.read(column, rows, scratch);
        }
        if !column.as_ref().is_some_and(FieldColumn::is_complete) {
            // The payloads replace the cells of the rows that the column lacks.
            let starts = std::mem::take(&mut self.starts);
            let cells = std::mem::take(&mut self.cells);
            for (position, row) in rows.iter().enumerate() {
                self.starts.push(self.cells.len() as u32);
                if column.as_ref().is_none_or(|column| column.is_unindexed(*row)) {
                    self.decode(segment, *row, position, payloads)?;
                } else {
                    let range = starts[position] as usize..starts[position + 1] as usize;
                    self.cells.extend_from_slice(&cells[range]);
                }
            }
            self.starts.push(self.cells.len() as u32);
        }
        self.column = column;
        let is_single = self.starts.iter().enumerate().all(|(position, start)| *start as usize == position);
        self.is_single = is_single && self.starts.len() == self.cells.len() + 1;
        Ok(())
    }

    fn read(&mut self, column: &FieldColumn, rows: &[u32], scratch: &mut ColumnBuffers) {
        let starts = &mut self.starts;
        let cells = &mut self.cells;
        column.read(rows, scratch, |position, cell| {
            while starts.len() <= position as usize {
                starts.push(cells.len() as u32);
            }
            cells.push(cell);
        });
        while starts.len() <= rows.len() {
            starts.push(cells.len() as u32);
        }
    }

    /// Reads the cells of a row from its payload.
    fn decode(
        &mut self,
        segment: &dyn SegmentView,
        row: u32,
        position: usize,
        payloads: &mut Vec<Option<Payload>>,
    ) -> Result<(), Fault> {
        if payloads.len() <= position {
            payloads.resize_with(position + 1, || None);
        }
        let bytes_read = meter::usage().bytes_read;
        let payload = payloads[position].take().map_or_else(|| segment.payload(row), Ok)?;
        let FieldReader { field, compares_instants, terms, texts, numbers, cells, .. } = self;
        let mut assign_number = |text: String| match numbers.get(&text) {
            Some(number) => *number,
            None => {
                let number = *terms + texts.len() as u64;
                texts.push(text.clone());
                numbers.insert(text, number);
                number
            }
        };
        visit_values(&payload, &field.path, &mut |value| {
            meter::charge(30);
            cells.extend(Datum::of(value, field.kind.as_ref()).map(|datum| match datum {
                Datum::Truth(truth) => ColumnValue::Bool(truth),
                Datum::Whole(integer) => match i64::try_from(integer) {
                    Ok(integer) => ColumnValue::Integer(integer),
                    Err(_) => ColumnValue::Unsigned(u64::try_from(integer).unwrap_or(u64::MAX)),
                },
                Datum::Float(float) => ColumnValue::Float(float),
                Datum::Time(micros) => ColumnValue::Time(micros),
                Datum::Map => ColumnValue::Map,
                Datum::Text(text) => {
                    let instant = if *compares_instants { sortable_instant(text) } else { None };
                    ColumnValue::Term(assign_number(instant.unwrap_or_else(|| text.to_owned())))
                }
                // The column contains UUIDs in the same form.
                Datum::Uuid(id) => ColumnValue::Term(assign_number(uuid_text(id))),
            }));
            false
        });
        if meter::usage().bytes_read - bytes_read <= SHARED_PAYLOAD_BYTES_MAX {
            payloads[position] = Some(payload);
        }
        Ok(())
    }

    /// Returns the cells of the row at this position in the block.
    pub(super) fn cells(&self, position: u32) -> &[ColumnValue] {
        let Some(&[start, end]) = self.starts.get(position as usize..position as usize + 2) else {
            return &[];
        };
        self.cells.get(start as usize..end as usize).unwrap_or_default()
    }

    /// Calls `callback` with the group and each cell of these rows. `rows` contains pairs of (position in the
    /// block, group) in order of position. Rows without cells cost nothing if most rows have none.
    pub(super) fn for_each(&self, rows: &[(u32, u32)], mut callback: impl FnMut(u32, ColumnValue)) {
        if let Some(cells) = self.singles() {
            let pairs =
                rows.iter().filter_map(|(position, group)| Some((*group, *cells.get(*position as usize)?)));
            return pairs.for_each(|(group, cell)| callback(group, cell));
        }
        if self.cells.len().saturating_mul(SPARSE) >= rows.len() {
            for (position, group) in rows {
                metered::each(10, self.cells(*position)).for_each(|cell| callback(*group, *cell));
            }
            return;
        }
        for (index, cell) in self.cells.iter().enumerate() {
            // The last row whose cells start at or before this one.
            let position =
                self.starts.partition_point(|start| *start as usize <= index).saturating_sub(1) as u32;
            let first = rows.partition_point(|(other, _)| *other < position);
            let pairs = rows[first..].iter().take_while(|(other, _)| *other == position);
            pairs.for_each(|(_, group)| callback(*group, *cell));
        }
    }

    /// Whether a row of the block has several cells.
    pub(super) fn has_lists(&self) -> bool {
        self.singles().is_none() && self.starts.windows(2).any(|pair| pair[1] - pair[0] > 1)
    }

    /// Returns the cells of the whole block if every row has exactly one.
    pub(super) fn singles(&self) -> Option<&[ColumnValue]> {
        self.is_single.then_some(&self.cells)
    }

    pub(super) fn terms(&self) -> u64 {
        self.terms
    }

    /// Returns all distinct prefixes of the column's terms; see [`FieldColumn::prefixes`].
    pub(super) fn prefixes(&self, chars: usize) -> Result<TermPrefixes, Fault> {
        self.column.as_ref().map_or_else(|| Ok(TermPrefixes::default()), |column| column.prefixes(chars))
    }

    /// Like [`datum`], but with the text of an undeclared field, which can be a datetime.
    pub(super) fn datum(&self, cell: ColumnValue) -> Datum<'_> {
        match cell {
            ColumnValue::Term(number) if self.compares_instants => {
                Datum::Text(self.payload_text(number).unwrap_or_default())
            }
            cell => datum(cell),
        }
    }

    /// Returns the text with this number if it exists only in payloads.
    pub(super) fn payload_text(&self, number: u64) -> Option<&str> {
        let index = usize::try_from(number.checked_sub(self.terms)?).ok()?;
        self.texts.get(index).map(String::as_str)
    }

    /// Returns the texts with these numbers, in the same order. The numbers must be ascending and unique.
    pub(super) fn texts(&self, numbers: &[u64]) -> Result<Vec<String>, Fault> {
        let mut texts = Vec::with_capacity(numbers.len());
        self.for_each_text(numbers, |text| texts.push(text.to_owned()))?;
        Ok(texts)
    }

    /// Like [`FieldReader::texts`], without copies.
    pub(super) fn for_each_text(&self, numbers: &[u64], mut each: impl FnMut(&str)) -> Result<(), Fault> {
        let split = numbers.partition_point(|number| *number < self.terms);
        if let Some(column) = &self.column {
            column.texts(&numbers[..split], &mut each)?;
        }
        for text in numbers[split..].iter().filter_map(|number| self.payload_text(*number)) {
            meter::charge(30 + text.len());
            each(text);
        }
        Ok(())
    }
}

/// Converts a cell to a datum. The datum of a term is an empty text, because callers use the term's number.
pub(super) fn datum(cell: ColumnValue) -> Datum<'static> {
    match cell {
        ColumnValue::Integer(integer) => Datum::Whole(i128::from(integer)),
        ColumnValue::Unsigned(integer) => Datum::Whole(i128::from(integer)),
        ColumnValue::Float(float) => Datum::Float(float),
        ColumnValue::Bool(truth) => Datum::Truth(truth),
        ColumnValue::Time(micros) => Datum::Time(micros),
        ColumnValue::Term(_) => Datum::Text(""),
        ColumnValue::Map => Datum::Map,
    }
}
