//! Adapts the schema in an exported file to the records of the file.
//!
//! A collection keeps the values that were written before their field was declared, or before it became
//! strict. A new collection with the same schema would reject these records.

use flotilla_model::record::Record;
use flotilla_model::schema::CollectionSpec;

/// Changes the schema so that it accepts the payload of a record. Returns a note for each change. Other
/// errors remain.
pub fn admit(spec: &mut CollectionSpec, record: &Record) -> Vec<String> {
    let key = &record.key;
    let mut notes = Vec::new();
    while let Err(violation) = spec.check_payload("", &record.payload) {
        let path = violation.field.strip_prefix(".payload.").unwrap_or_default();
        if spec.fields.contains_key(path) && spec.lenient_fields.insert(path.to_owned()) {
            notes.push(format!(
                "the field `{path}` becomes lenient, because record `{key}` has a value of another type ({})",
                violation.description
            ));
        } else if spec.strict && accepts_unless_strict(spec, record) {
            spec.strict = false;
            notes.push(format!("the collection is not strict, because record `{key}` has undeclared fields"));
        } else {
            break;
        }
    }
    notes
}

fn accepts_unless_strict(spec: &CollectionSpec, record: &Record) -> bool {
    CollectionSpec { strict: false, ..spec.clone() }.check_payload("", &record.payload).is_ok()
}
