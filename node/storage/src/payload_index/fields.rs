//! Maps declared fields to tantivy fields, and payload values to index values.
//!
//! | declared type | index structures | supported conditions |
//! |---|---|---|
//! | keyword | raw terms; column of terms | equality, in, prefix, range; the column: grouping |
//! | integer, datetime (microseconds) | column of i64; larger integers are unindexed | equality, in, range |
//! | float | column of f64, -0 stored as 0 | equality, in, range |
//! | bool | column of bool | equality |
//! | text | terms with positions | match, phrase; candidates for prefix and pattern |
//! | text of a language | the same, and forms with positions | same as text |
//! | uuid | canonical text, indexed like a keyword | same as keyword |
//! | geo | columns of f64: latitudes, longitudes | within, if the row has one point; else candidates |
//!
//! Four more fields contain the ordinals of declared fields as terms. `exists` marks rows in which the field reaches any value.
//! `odd` marks *unindexed* rows, in which it reaches a value that the index above cannot represent. It does not mark invalid
//! points, because no region contains them.
//!
//! [`flotilla_model::fulltext`] defines terms and forms. Forms find the beginnings and parts of words. Their index takes about as
//! much space as that of the terms, and only exists if they differ.
//!
//! `hidden` marks rows in which a text field contains a run of letters and digits that is not a part of a form, so that a search
//! for a part of it cannot use the forms: see [`hides_parts`](flotilla_model::fulltext::hides_parts). `several` marks rows in which
//! a text field reaches more than one text; in other rows, words that all occur also occur in the same text.
//!
//! tantivy field names contain the ordinal (to be unique and valid) and a hash of the path (to detect a segment that is opened
//! with other fields than it was written for).

use std::collections::BTreeMap;

use flotilla_model::fulltext::Analyzer;
use flotilla_model::record::Value;
use flotilla_model::schema::{FieldType, datetime_micros, uuid_of, uuid_text};
use tantivy::schema::{Field, IndexRecordOption, NumericOptions, Schema, TextFieldIndexing, TextOptions};

use super::tokenizer::tokenizer_name;

/// Maximum size of a keyword that becomes a term, in bytes; rows with longer ones are unindexed. tantivy's own limit is 65,530
/// bytes.
pub(super) const TERM_BYTES_MAX: usize = 32 << 10;

/// The tantivy fields of one segment.
pub(super) struct IndexLayout {
    pub(super) schema: Schema,
    /// Contains the ordinals of the fields that reach a value.
    pub(super) exists: Field,
    /// Contains the ordinals of the fields that reach a value the index cannot represent.
    pub(super) unindexed: Field,
    /// Contains the ordinals of the text fields with a run that is not a part of a form.
    pub(super) hidden: Field,
    /// Contains the ordinals of the text fields that reach more than one text.
    pub(super) several: Field,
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
    /// The field of the forms of words; only for text. Without a language, forms are terms.
    pub(super) forms: Option<Field>,
}

impl IndexLayout {
    /// Returns the layout for these declared fields. It depends only on them.
    pub(super) fn new(fields: &BTreeMap<String, FieldType>) -> IndexLayout {
        let mut schema = Schema::builder();
        // These names are part of the storage format.
        let [exists, unindexed, hidden, several] = ["exists", "odd", "hidden", "several"]
            .map(|name| schema.add_u64_field(name, NumericOptions::default().set_indexed()));
        let column = NumericOptions::default().set_fast();
        let mut declared = BTreeMap::new();
        for (ordinal, (path, kind)) in (0..).zip(fields) {
            let name = format!("f{ordinal}_{:016x}", xxhash_rust::xxh3::xxh3_64(path.as_bytes()));
            let field = match kind {
                FieldType::Integer | FieldType::Datetime => schema.add_i64_field(&name, column.clone()),
                FieldType::Keyword | FieldType::Uuid => {
                    let terms = terms("raw", IndexRecordOption::Basic, false);
                    schema.add_text_field(&name, terms.set_fast("raw"))
                }
                FieldType::Float | FieldType::Geo => schema.add_f64_field(&name, column.clone()),
                FieldType::Bool => schema.add_bool_field(&name, column.clone()),
                FieldType::Text | FieldType::TextIn(_) | FieldType::TextIgnoringAccents(_) => {
                    schema.add_text_field(&name, words(kind.analyzer(), true))
                }
            };
            let lon = (*kind == FieldType::Geo).then(|| {
                let name = format!("{name}_lon");
                let field = schema.add_f64_field(&name, column.clone());
                (name, field)
            });
            let forms = kind.is_text().then(|| match kind.analyzer().unstemmed() {
                unstemmed if unstemmed == kind.analyzer() => field,
                unstemmed => schema.add_text_field(&format!("{name}_forms"), words(unstemmed, false)),
            });
            let steps = path.split('.').map(str::to_owned).collect();
            let field = DeclaredField { path: steps, kind: *kind, ordinal, name, field, lon, forms };
            declared.insert(path.clone(), field);
        }
        IndexLayout { schema: schema.build(), exists, unindexed, hidden, several, declared }
    }
}

fn words(analyzer: Analyzer, has_lengths: bool) -> TextOptions {
    terms(&tokenizer_name(analyzer), IndexRecordOption::WithFreqsAndPositions, has_lengths)
}

fn terms(tokenizer: &str, option: IndexRecordOption, has_lengths: bool) -> TextOptions {
    TextOptions::default().set_indexing_options(
        TextFieldIndexing::default()
            .set_tokenizer(tokenizer)
            .set_index_option(option)
            .set_fieldnorms(has_lengths),
    )
}

/// A value as its field's index stores it.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum IndexValue<'a> {
    /// A term, or text to tokenize.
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
    /// Returns the cell of `value` in a field of type `kind`. Not used for points, which have their own columns.
    pub(super) fn of(kind: FieldType, value: &Value) -> IndexValue<'_> {
        match (kind, value) {
            (FieldType::Keyword, Value::Text(text)) if text.len() <= TERM_BYTES_MAX => IndexValue::Text(text),
            (kind, Value::Text(text)) if kind.is_text() => IndexValue::Text(text),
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
