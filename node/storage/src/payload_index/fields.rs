//! Maps declared fields to tantivy fields, and payload values to index values.
//!
//! | declared type | index structures | supported conditions |
//! |---|---|---|
//! | keyword | raw terms; column of terms | equality, in, prefix, range; the column: grouping |
//! | integer, datetime (microseconds) | column of i64; larger integers are unindexed | equality, in, range |
//! | float | column of f64, -0 stored as 0 | equality, in, range |
//! | bool | column of bool | equality |
//! | text | a [word index](super::word_index) file | match, phrase; candidates for prefix and pattern |
//! | uuid | canonical text, indexed like a keyword | same as keyword |
//! | geo | columns of f64: latitudes, longitudes | within, if the row has one point; else candidates |
//!
//! Two more fields contain the ordinals of declared fields as terms. `exists` marks rows in which the field
//! reaches any value. `odd` marks *unindexed* rows, in which it reaches a value that the index above cannot
//! represent. It does not mark invalid points, because no region contains them.
//!
//! Older versions indexed texts in tantivy. Their text fields and the marks `hidden` and `several` are no
//! longer read or filled.
//!
//! tantivy field names contain the ordinal (to be unique and valid) and a hash of the path (to detect a
//! segment that is opened with other fields than it was written for).

use std::collections::BTreeMap;

use flotilla_model::record::Value;
use flotilla_model::schema::{FieldType, datetime_micros, uuid_of, uuid_text};
use tantivy::schema::{Field, IndexRecordOption, NumericOptions, Schema, TextFieldIndexing, TextOptions};

use super::word_index::TextField;

/// Maximum size of a keyword that becomes a term, in bytes; rows with longer ones are unindexed. tantivy's
/// own limit is 65,530 bytes.
pub(super) const TERM_BYTES_MAX: usize = 32 << 10;

/// The tantivy fields of one segment.
pub(super) struct IndexLayout {
    pub(super) schema: Schema,
    /// Contains the ordinals of the fields that reach a value.
    pub(super) exists: Field,
    /// Contains the ordinals of the fields that reach a value the index cannot represent.
    pub(super) unindexed: Field,
    /// The declared fields by dotted path.
    pub(super) declared: BTreeMap<String, DeclaredField>,
}

pub(super) struct DeclaredField {
    /// The steps of its path.
    pub(super) path: Vec<String>,
    pub(super) kind: FieldType,
    /// Its position among the declared fields.
    pub(super) ordinal: u64,
    /// Its name in tantivy.
    pub(super) name: String,
    /// Its tantivy field; for points, the latitudes.
    pub(super) field: Field,
    /// Name and field of the longitudes; only for points.
    pub(super) lon: Option<(String, Field)>,
}

impl IndexLayout {
    /// Returns the layout for these declared fields. It depends only on them.
    pub(super) fn new(fields: &BTreeMap<String, FieldType>) -> IndexLayout {
        let mut schema = Schema::builder();
        // These names are part of the storage format.
        let [exists, unindexed, ..] = ["exists", "odd", "hidden", "several"]
            .map(|name| schema.add_u64_field(name, NumericOptions::default().set_indexed()));
        let column = NumericOptions::default().set_fast();
        let mut declared = BTreeMap::new();
        for (ordinal, (path, kind)) in (0..).zip(fields) {
            let name = format!("f{ordinal}_{:016x}", xxhash_rust::xxh3::xxh3_64(path.as_bytes()));
            let field = match kind {
                FieldType::Integer | FieldType::Datetime => schema.add_i64_field(&name, column.clone()),
                FieldType::Keyword | FieldType::Uuid => {
                    let terms = TextFieldIndexing::default()
                        .set_tokenizer("raw")
                        .set_index_option(IndexRecordOption::Basic);
                    let options = TextOptions::default().set_indexing_options(terms.set_fieldnorms(false));
                    schema.add_text_field(&name, options.set_fast("raw"))
                }
                FieldType::Float | FieldType::Geo => schema.add_f64_field(&name, column.clone()),
                FieldType::Bool => schema.add_bool_field(&name, column.clone()),
                // The field has no values. Its name shows that the segment was written for it.
                FieldType::Text(_) => schema.add_text_field(&name, TextOptions::default()),
            };
            let lon = (*kind == FieldType::Geo).then(|| {
                let name = format!("{name}_lon");
                let field = schema.add_f64_field(&name, column.clone());
                (name, field)
            });
            let steps = path.split('.').map(str::to_owned).collect();
            let field = DeclaredField { path: steps, kind: kind.clone(), ordinal, name, field, lon };
            declared.insert(path.clone(), field);
        }
        IndexLayout { schema: schema.build(), exists, unindexed, declared }
    }

    /// Returns the layout of a segment in which an older version indexed the same fields, and the texts in
    /// tantivy. It had a second field for some texts, so the fields have other numbers. Returns `None` if the
    /// segment has other fields.
    pub(super) fn with_older_texts(mut self, schema: Schema) -> Option<IndexLayout> {
        let stored = schema.fields().filter(|(_, entry)| !entry.name().ends_with("_forms"));
        if stored.count() != self.schema.num_fields() {
            return None;
        }
        for declared in self.declared.values_mut() {
            let expected = self.schema.get_field_entry(declared.field);
            declared.field = schema.get_field(&declared.name).ok()?;
            let found = schema.get_field_entry(declared.field);
            let is_same = if declared.kind.is_text() { !found.is_fast() } else { found == expected };
            if !is_same {
                return None;
            }
            if let Some((name, lon)) = &mut declared.lon {
                *lon = schema.get_field(name).ok()?;
            }
        }
        Some(IndexLayout { schema, ..self })
    }

    /// Iterates over the text fields that have a word index, each with the name of its file.
    pub(super) fn word_files(&self) -> impl Iterator<Item = (TextField, String)> + '_ {
        let texts = self.declared.iter().filter(|(_, declared)| {
            declared.kind.is_text() && !self.schema.get_field_entry(declared.field).is_indexed()
        });
        texts.map(|(path, declared)| {
            (TextField::new(path, &declared.kind.analyzer()), format!("words.{}", declared.ordinal))
        })
    }
}

/// A value as its field's index stores it.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum IndexValue<'a> {
    /// A term.
    Text(&'a str),
    /// A term that is another spelling of the value.
    Term(String),
    /// An integer, or microseconds.
    Integer(i64),
    /// A float, never -0.
    Float(f64),
    Bool(bool),
    /// The index cannot represent the value.
    Unindexed,
}

impl IndexValue<'_> {
    /// Returns the cell of `value` in a field of type `kind`. Not used for points and texts, which have their
    /// own structures.
    pub(super) fn of<'a>(kind: &FieldType, value: &'a Value) -> IndexValue<'a> {
        match (kind, value) {
            (FieldType::Keyword, Value::Text(text)) if text.len() <= TERM_BYTES_MAX => IndexValue::Text(text),
            (FieldType::Uuid, value) => {
                uuid_of(value).map_or(IndexValue::Unindexed, |id| IndexValue::Term(uuid_text(id)))
            }
            (FieldType::Integer, Value::Int(integer)) => IndexValue::Integer(*integer),
            (FieldType::Float, Value::Float(float)) if float.is_finite() => IndexValue::Float(float + 0.0),
            (FieldType::Float, Value::Int(_) | Value::Unsigned(_)) => {
                value.integer().and_then(exact_float).map_or(IndexValue::Unindexed, IndexValue::Float)
            }
            (FieldType::Bool, Value::Bool(flag)) => IndexValue::Bool(*flag),
            (FieldType::Datetime, value) => {
                datetime_micros(value).map_or(IndexValue::Unindexed, IndexValue::Integer)
            }
            _ => IndexValue::Unindexed,
        }
    }
}

/// Returns the float that equals `integer`; `None` if there is none.
pub(super) fn exact_float(integer: i128) -> Option<f64> {
    let float = integer as f64;
    (float as i128 == integer).then_some(float)
}
