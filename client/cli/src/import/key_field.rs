//! The key field of an import into a collection that declares its type.
//!
//! A key is a number or a text, whatever the other keys are. The field that repeats the key in the payload
//! has only one type, which the first file has usually determined. This type must not prevent the import of a
//! file with other keys.

use flotilla_formats::text_width::truncate;
use flotilla_model::record::{Key, Record, Value};
use flotilla_model::schema::{CollectionSpec, FieldType};

/// Maximum number of characters of the key in the note.
const SHOWN_CHARS_MAX: usize = 40;

/// A declared field that contains the keys.
#[derive(Debug)]
pub struct KeyField {
    name: String,
    kind: FieldType,
    has_printed_note: bool,
}

impl KeyField {
    /// Returns `None` if the collection does not declare the field.
    pub fn new(spec: &CollectionSpec, name: &str) -> Option<KeyField> {
        let kind = spec.fields.get(name)?.clone();
        Some(KeyField { name: name.to_owned(), kind, has_printed_note: false })
    }

    /// Whether [`KeyField::convert`] can change the values of a column.
    pub fn converts(&self, has_integers: impl Fn(&str) -> bool) -> bool {
        self.kind == if has_integers(&self.name) { FieldType::Keyword } else { FieldType::Integer }
    }

    /// Converts the value of the field to the declared type. An integer field cannot contain a text key, so
    /// such a record loses the field. Prints a note for the first one.
    pub fn convert(&mut self, record: &mut Record) {
        let Some(value) = record.payload.get_mut(&self.name) else { return };
        match (&self.kind, &*value, &record.key) {
            (FieldType::Keyword, Value::Int(_) | Value::Unsigned(_) | Value::Float(_), key)
            | (FieldType::Keyword, Value::Text(_), key @ Key::Number(_)) => {
                *value = Value::Text(key.to_string())
            }
            (FieldType::Integer, Value::Text(_), Key::Number(number)) => *value = Value::unsigned(*number),
            (FieldType::Integer, Value::Text(_), Key::Text(key)) => {
                record.payload.remove(&self.name);
                if !std::mem::replace(&mut self.has_printed_note, true) {
                    eprintln!(
                        "the key `{}` is text, but the field `{}` is declared as integer; records with text keys are written \
                         without this field",
                        truncate(key, SHOWN_CHARS_MAX),
                        self.name
                    );
                }
            }
            _ => {}
        }
    }
}
