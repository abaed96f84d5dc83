//! Records as columns.
//!
//! An encoded message is the concatenation of its encoded fields. So each cell is encoded as a field of a
//! record, column by column, and the cells are then copied in the order of the rows.

use std::ops::Range;

use flotilla_model::limits::{BATCH_MAX, MESSAGE_BYTES_MAX, VECTORS_MAX};
use flotilla_port::budget::Reservation;
use flotilla_port::receive::ReservedBuffer;
use serde::de::{Error, MapAccess, SeqAccess};

use super::encoder::Encoder;
use super::token::{Consumer, Name, Seed, Token};
use super::{Element, MapEntry, write_fields};
use crate::schema::{Cardinality, ENTRY_VALUE, Field, MessageType, Notation, VECTOR_VALUES};

/// Writes the columns in `object` as a list of records with the field number `number`.
pub(super) fn write_records<'de, A: MapAccess<'de>>(
    encoder: &mut Encoder,
    number: u32,
    record_type: &'static MessageType,
    object: A,
) -> Result<(), A::Error> {
    let mut table =
        Table { rows: None, cells: Vec::new(), matrices: Vec::new(), memory: Reservation::empty() };
    let message = std::mem::replace(&mut encoder.buffer, ReservedBuffer::new(MESSAGE_BYTES_MAX));
    write_fields(encoder, record_type, object, |encoder, field, object| {
        let table = &mut table;
        match field.cardinality {
            Cardinality::Map(entry) => {
                object.next_value_seed(Seed(NamedColumns { encoder, table, field, entry_type: entry.get() }))
            }
            _ => object.next_value_seed(Seed(Column { encoder, table, field, entry: None })),
        }
    })?;
    let encoded = std::mem::replace(&mut encoder.buffer, message);
    table.write_rows(encoder, number, encoded.as_ref())
}

/// The positions of the encoded columns in their buffer.
struct Table {
    /// The length of the first list.
    rows: Option<usize>,
    /// The cells of all lists, one column after the other.
    cells: Vec<Range<u32>>,
    matrices: Vec<Matrix>,
    memory: Reservation,
}

/// The components of a column of dense vectors.
struct Matrix {
    field: &'static Field,
    entry_type: &'static MessageType,
    name: String,
    bytes: Range<usize>,
}

impl Table {
    fn write_rows<E: Error>(&self, encoder: &mut Encoder, number: u32, encoded: &[u8]) -> Result<(), E> {
        let rows =
            self.rows.ok_or_else(|| E::custom("must be a list, or an object with the column `key`"))?;
        for matrix in &self.matrices {
            let len = matrix.bytes.len();
            if !len.is_multiple_of(rows * size_of::<f32>()) {
                encoder.fail_in(&matrix.name);
                encoder.fail_in(&matrix.field.name);
                return Err(E::custom(format_args!(
                    "must have {rows} equal rows of 32-bit floats, got {len} bytes"
                )));
            }
        }
        for row in 0..rows {
            encoder.delimited(number, |encoder| {
                for cell in self.cells[row..].iter().step_by(rows) {
                    encoder.bytes(&encoded[cell.start as usize..cell.end as usize])?;
                }
                for matrix in &self.matrices {
                    let row_bytes = matrix.bytes.len() / rows;
                    matrix
                        .write_row(encoder, &encoded[matrix.bytes.start + row * row_bytes..][..row_bytes])?;
                }
                Ok(())
            })?;
        }
        Ok(())
    }
}

impl Matrix {
    fn write_row<E: Error>(&self, encoder: &mut Encoder, components: &[u8]) -> Result<(), E> {
        let entry = MapEntry { number: self.field.number, entry_type: self.entry_type, name: &self.name };
        entry.write(encoder, |value| {
            value.message(Token::List, |vector| {
                vector.0.delimited(vector.1.fields[VECTOR_VALUES].number, |encoder| encoder.bytes(components))
            })
        })
    }
}

/// The columns of `payload` or of `vectors`.
struct NamedColumns<'a> {
    encoder: &'a mut Encoder,
    table: &'a mut Table,
    field: &'static Field,
    entry_type: &'static MessageType,
}

impl Consumer for NamedColumns<'_> {
    type Output = ();

    fn expected(&self) -> String {
        "an object with columns".to_owned()
    }

    fn scalar<E: Error>(self, token: Token) -> Result<(), E> {
        if token == Token::Null { Ok(()) } else { Err(self.mismatch(token)) }
    }

    fn object<'de, A: MapAccess<'de>>(self, mut object: A) -> Result<(), A::Error> {
        let NamedColumns { encoder, table, field, entry_type } = self;
        while let Some(Name(name)) = object.next_key()? {
            let entry = Some(MapEntry { number: field.number, entry_type, name: &name });
            let column = Column { encoder, table, field, entry };
            object.next_value_seed(Seed(column)).inspect_err(|_| encoder.fail_in(&name))?;
        }
        Ok(())
    }
}

/// The values of one field, or of one entry of a map, for all records.
struct Column<'a> {
    encoder: &'a mut Encoder,
    table: &'a mut Table,
    field: &'static Field,
    entry: Option<MapEntry<'a>>,
}

impl Consumer for Column<'_> {
    type Output = ();

    fn expected(&self) -> String {
        "a list with one element for each record".to_owned()
    }

    fn scalar<E: Error>(self, token: Token) -> Result<(), E> {
        match (token, self.entry) {
            (Token::Null, _) => Ok(()),
            (Token::Text(text), Some(MapEntry { entry_type, name, .. }))
                if entry_type.fields[ENTRY_VALUE].notation() == Some(Notation::Vector) =>
            {
                if self.table.matrices.len() == VECTORS_MAX {
                    return Err(E::custom(format_args!("exceeds the limit of {VECTORS_MAX} vectors")));
                }
                self.table.memory.grow(name.len()).map_err(|error| self.encoder.refuse(error.into()))?;
                let start = self.encoder.len();
                let bytes = start..start + self.encoder.base64(text)?;
                self.table.matrices.push(Matrix {
                    field: self.field,
                    entry_type,
                    name: name.to_owned(),
                    bytes,
                });
                Ok(())
            }
            _ => Err(self.mismatch(token)),
        }
    }

    fn list<'de, A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        let Column { encoder, table, field, entry } = self;
        let mut len = 0;
        loop {
            let start = encoder.len() as u32;
            let cell = list.next_element_seed(Seed(Cell { encoder, field, entry }));
            if cell.inspect_err(|_| encoder.fail_at(encoder.first_record + len))?.is_none() {
                break;
            }
            table.cells.push(start..encoder.len() as u32);
            len += 1;
            if len > BATCH_MAX {
                return Err(Error::custom(format_args!(
                    "has more than {BATCH_MAX} elements, which is the limit"
                )));
            }
        }
        let rows = *table.rows.get_or_insert(len);
        if len != rows {
            return Err(Error::custom(format_args!(
                "must have {rows} elements like the first column, got {len}"
            )));
        }
        // The capacity of the list is up to twice its length.
        table.memory.grow(2 * len * size_of::<Range<u32>>()).map_err(|error| encoder.refuse(error.into()))
    }
}

/// One element of a column. `null` has no bytes.
struct Cell<'a> {
    encoder: &'a mut Encoder,
    field: &'static Field,
    entry: Option<MapEntry<'a>>,
}

impl Cell<'_> {
    fn write<E: Error>(self, value: impl FnOnce(Element) -> Result<(), E>) -> Result<(), E> {
        match self.entry {
            Some(entry) => entry.write(self.encoder, value),
            None => value(Element(self.encoder, self.field)),
        }
    }
}

impl Consumer for Cell<'_> {
    type Output = ();

    fn expected(&self) -> String {
        "a value".to_owned()
    }

    fn scalar<E: Error>(self, token: Token) -> Result<(), E> {
        if token == Token::Null { Ok(()) } else { self.write(|value| value.scalar(token)) }
    }

    fn list<'de, A: SeqAccess<'de>>(self, list: A) -> Result<(), A::Error> {
        self.write(|value| value.list(list))
    }

    fn object<'de, A: MapAccess<'de>>(self, object: A) -> Result<(), A::Error> {
        self.write(|value| value.object(object))
    }
}
