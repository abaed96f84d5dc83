//! Finds options that name a field without a value in any row, such as a misspelled `--vector-field`.
//!
//! Without this check, the import would write all records without a vector, or reject every row.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use anyhow::bail;
use flotilla_formats::read::csv::{delimiter_beside, delimiter_name};
use flotilla_model::record::{Payload, Value};
use flotilla_model::similar_names::most_similar;

use super::batch::{Batch, RowContent};
use super::batches::Batches;
use crate::cells::{for_each_leaf, value_at};
use crate::json;

/// Maximum number of field names to remember.
const NAMES_MAX: usize = 1_000;
/// Maximum length in bytes of a remembered name.
const NAME_BYTES_MAX: usize = 256;
/// Maximum number of names in an error.
const NAMES_SHOWN_MAX: usize = 10;

/// The fields that options name, and the names of the fields in the rows.
#[derive(Debug, Default)]
pub struct NamedFields {
    /// Options whose field has no value yet, with the name of the field.
    missing: Vec<(&'static str, String)>,
    known: BTreeSet<String>,
    rows: u64,
}

impl NamedFields {
    /// Starts with the values of `--key` and `--vector-field`.
    pub fn new(key: Option<&String>, vector_field: Option<&String>) -> NamedFields {
        let options = [("--key", key), ("--vector-field", vector_field)];
        let missing = options.into_iter().filter_map(|(option, field)| Some((option, field?.clone())));
        NamedFields { missing: missing.collect(), ..NamedFields::default() }
    }

    /// Adds the fields of `--embed`.
    pub fn with_embedded(mut self, fields: Vec<String>) -> NamedFields {
        self.missing.extend(fields.into_iter().map(|field| ("--embed", field)));
        self
    }

    /// Rejects options that name a field without a value in any row. Reads `survey` until a row has each
    /// field, or else the first rows of `batches`.
    pub fn check_input(mut self, batches: &mut Batches, survey: Option<Batches>) -> anyhow::Result<()> {
        if self.are_found() {
            return Ok(());
        }
        batches.inspect(survey, |batch| {
            self.add(batch);
            Ok(if self.are_found() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        self.check()
    }

    /// Returns whether some row has a value in each of the fields.
    fn are_found(&self) -> bool {
        self.missing.is_empty()
    }

    /// Adds the rows of a batch. Its records contain the vector of the field `--vector-field` instead of the
    /// field itself.
    fn add(&mut self, batch: &Batch) {
        let rejected = batch.rejects.iter().filter_map(|reject| match &reject.content {
            RowContent::Fields(payload) => Some((payload, false)),
            RowContent::Text(_) | RowContent::Whole(_) => None,
        });
        let records = batch.records.iter().map(|record| (&record.payload, !record.vectors.is_empty()));
        for (payload, has_vector) in records.chain(rejected) {
            self.add_row(payload, has_vector);
            if self.are_found() {
                return;
            }
        }
    }

    fn add_row(&mut self, payload: &Payload, has_vector: bool) {
        self.rows += 1;
        self.missing.retain(|(option, field)| {
            // The path of a text can also lead through lists.
            if *option == "--embed" {
                return value_at(payload, field).is_none_or(|value| value == Value::Null);
            }
            let has_value = json::field(payload, field).is_some_and(|value| *value != Value::Null);
            !(has_value || has_vector && *option == "--vector-field")
        });
        payload.keys().for_each(|name| self.add_name(name));
        // Names with dots are paths in the options, too.
        let _ = for_each_leaf(payload, &|_| false, &mut |path, _| self.add_name(path));
    }

    fn add_name(&mut self, name: &str) {
        if self.known.len() < NAMES_MAX && name.len() <= NAME_BYTES_MAX && !self.known.contains(name) {
            self.known.insert(name.to_owned());
        }
    }

    /// Rejects a field without a value in any of the rows.
    ///
    /// # Errors
    /// The option, its field, and the field that was probably meant.
    fn check(&self) -> anyhow::Result<()> {
        let Some((option, field)) = self.missing.first().filter(|_| self.rows > 0) else { return Ok(()) };
        let others = self.known.iter().map(String::as_str).filter(|name| name != field);
        let several = others.clone().find_map(|name| Some((name, delimiter_beside(field, name)?)));
        let hint = match (several, most_similar(field, others.clone())) {
            (Some((name, delimiter)), _) => format!(
                "the column `{name}` contains this name; if it consists of several columns, set --delimiter to {}",
                delimiter_name(delimiter)
            ),
            (None, Some(similar)) => format!("did you mean `{similar}`?"),
            (None, None) => {
                let names: Vec<&str> = others.clone().take(NAMES_SHOWN_MAX).collect();
                let more = if others.clone().nth(NAMES_SHOWN_MAX).is_some() { ", .." } else { "" };
                format!("the rows have [{}{more}]", names.join(", "))
            }
        };
        bail!("{option}: none of {} rows has a value in the field `{field}`; {hint}", self.rows)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::record::Record;

    use super::*;

    fn error_of(key: &str, vector_field: Option<&str>, records: Vec<Record>) -> Option<String> {
        let vector_field = vector_field.map(str::to_owned);
        let mut fields = NamedFields::new(Some(&key.to_owned()), vector_field.as_ref());
        fields.add(&Batch { records, ..Batch::default() });
        fields.check().err().map(|error| error.to_string())
    }

    #[test]
    fn field_without_values_is_reported_with_similar_name() {
        let mut nested = Record::new(1).field("id", 1).field("title", "a");
        nested.payload.insert("doc".to_owned(), Value::Map([("embedding".to_owned(), 1.into())].into()));
        let records = || vec![Record::new(0).field("id", 7), nested.clone()];
        assert_eq!(error_of("id", None, records()), None);
        assert_eq!(error_of("doc.embedding", None, records()), None);
        assert_eq!(
            error_of("id", Some("embeding"), records()).unwrap(),
            "--vector-field: none of 2 rows has a value in the field `embeding`; did you mean `doc.embedding`?"
        );
        assert_eq!(
            error_of("zz", None, vec![Record::new(0).field("id", 7)]).unwrap(),
            "--key: none of 1 rows has a value in the field `zz`; the rows have [id]"
        );
        assert_eq!(
            error_of("id", None, vec![Record::new(0).field("id;name", "7;a")]).unwrap(),
            "--key: none of 1 rows has a value in the field `id`; the column `id;name` contains this name; if it consists of several \
             columns, set --delimiter to `;`"
        );
        assert_eq!(error_of("id", None, Vec::new()), None, "an empty input has no fields");
    }

    #[test]
    fn vectors_and_null_values_are_distinguished() {
        let null = || Record::new(0).field("id", 7).field("v", Value::Null);
        assert!(error_of("id", Some("v"), vec![null()]).unwrap().contains("value in the field `v`"));
        assert_eq!(error_of("id", Some("v"), vec![null(), null().vector("default", vec![1.0])]), None);
    }
}
