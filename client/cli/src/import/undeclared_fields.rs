//! Names the fields of a file that an existing collection does not declare.
//!
//! In undeclared fields, dates are compared as text. A column of a CSV file can also contain numbers in one
//! file and text in the next.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_client::{Aggregate, Aggregation, AggregationResult, Client};
use flotilla_formats::read::field_types::FieldTypeInference;
use flotilla_model::limits::{AGGREGATIONS_MAX, FIELDS_MAX};
use flotilla_model::record::{Value, names_on_path};
use flotilla_model::schema::{CollectionSpec, FieldType};
use itertools::Itertools as _;

use super::batch::Batch;
use super::batches::Batches;
use crate::shell;
use crate::target::Target;

/// Maximum time for searching the existing records for text.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(2);

/// Fields of a file that an existing collection does not declare.
#[derive(Debug, Default)]
pub struct UndeclaredFields {
    /// The types to declare: of all fields for CSV, and of those with dates for other formats. If these are
    /// more than the collection can declare, only the fields with the most values.
    types: BTreeMap<String, FieldType>,
    /// Number of fields beyond this maximum.
    omitted: usize,
    /// Fields with numbers in the file and text in existing records.
    with_text: Vec<String>,
}

impl UndeclaredFields {
    /// Returns the fields of the first batch. Whole records have none.
    pub fn of_first(
        spec: &CollectionSpec,
        batches: &mut Batches,
        key: Option<&str>,
        is_csv: bool,
    ) -> anyhow::Result<UndeclaredFields> {
        let first = batches.first_batch()?.filter(|(batch, _)| !batch.whole);
        Ok(first.map(|(batch, _)| UndeclaredFields::of(spec, batch, key, is_csv)).unwrap_or_default())
    }

    fn of(spec: &CollectionSpec, batch: &Batch, key: Option<&str>, is_csv: bool) -> UndeclaredFields {
        if spec.strict {
            return UndeclaredFields::default();
        }
        let mut inference = FieldTypeInference::default();
        batch.records.iter().for_each(|record| inference.add(&record.payload));
        let mut types = inference.all_types();
        types.retain(|(path, kind)| {
            (is_csv || *kind == FieldType::Datetime)
                && key != Some(path.as_str())
                && !names_on_path(path).any(|name| spec.fields.contains_key(name))
        });
        let free = FIELDS_MAX.saturating_sub(spec.fields.len());
        let omitted = types.len().saturating_sub(free);
        UndeclaredFields { types: types.into_iter().take(free).collect(), omitted, with_text: Vec::new() }
    }

    /// Prints a note with the command that declares the fields, if there are any.
    pub async fn print(mut self, client: &Client, target: &Target, collection: &str) {
        self.find_text(client, collection).await;
        if let Some(note) =
            self.note(|options| target.command("collections update", Some(collection), options))
        {
            eprintln!("{note}");
        }
    }

    /// Selects the type `keyword` for numbers if existing records have text in the same field, such as the
    /// code `0042`.
    async fn find_text(&mut self, client: &Client, collection: &str) {
        let numbers = self.types.iter().filter(|(_, kind)| is_number(kind)).take(AGGREGATIONS_MAX);
        let request = numbers.fold(None, |request: Option<Aggregate>, (path, _)| {
            // Every text is at least as large as the empty one, and is not comparable with numbers.
            let texts = Aggregation::ranges(path, [(Some(Value::from("")), None)]);
            Some(request.unwrap_or_default().with(path, texts))
        });
        let Some(request) = request else { return };
        // Without a result, the note contains only a general warning.
        let search = tokio::time::timeout(SEARCH_TIME_MAX, client.aggregate(collection, request));
        let Ok(Ok(found)) = search.await else { return };
        for (path, texts) in found.results {
            if matches!(texts, AggregationResult::Buckets { buckets, .. } if buckets.iter().any(|b| b.count > 0))
            {
                self.types.insert(path.clone(), FieldType::Keyword);
                self.with_text.push(path);
            }
        }
    }

    /// Returns the note, or `None` without fields. `command` completes the options to a command.
    fn note(&self, command: impl Fn(&str) -> String) -> Option<String> {
        if self.types.is_empty() {
            return None;
        }
        let mut options =
            self.types.iter().map(|(path, kind)| shell::field_option("--field", path, &kind.name()));
        let command = command(&options.join(" "));
        let mut note = format!(
            "the collection does not declare some fields of the file: their filters are slower, and another file can have \
             other types; to declare them, run `{command}`"
        );
        if self.omitted > 0 {
            note.push_str(&format!(
                "; this command omits {} fields, because a collection can declare at most {FIELDS_MAX}",
                self.omitted
            ));
        }
        if !self.with_text.is_empty() {
            note.push_str(&format!(
                "; existing records have text in `{}`: import the file again after the command, so that its numbers become text",
                self.with_text.join("`, `")
            ));
        }
        // Filters on a declared number do not find existing text such as `01067`.
        if self.types.values().any(is_number) {
            note.push_str(
                "; existing records can have other types in these fields, and codes such as postal codes need the type `keyword`",
            );
        }
        Some(note)
    }
}

fn is_number(kind: &FieldType) -> bool {
    matches!(kind, FieldType::Integer | FieldType::Float)
}

#[cfg(test)]
mod tests {
    use flotilla_model::record::Record;

    use super::*;

    fn update(options: &str) -> String {
        format!("update shops {options}")
    }

    #[test]
    fn undeclared_fields_are_named_with_their_types() {
        let fields = [("name".to_owned(), FieldType::Keyword)].into();
        let mut spec = CollectionSpec { name: "shops".into(), fields, ..CollectionSpec::default() };
        let record = Record::new(1)
            .field("id", 1)
            .field("name", "A")
            .field("since", "2026-01-31")
            .field("zip", "01067");
        let batch = Batch { records: vec![record], ..Batch::default() };
        let note = |spec: &CollectionSpec, is_csv| {
            UndeclaredFields::of(spec, &batch, Some("id"), is_csv).note(update)
        };
        let csv = note(&spec, true).unwrap();
        assert!(csv.ends_with("update shops --field since:datetime --field zip:keyword`"), "{csv}");
        let json = note(&spec, false).unwrap();
        assert!(json.ends_with("update shops --field since:datetime`"), "{json}");
        spec.strict = true;
        assert_eq!(note(&spec, true), None);
    }

    #[test]
    fn command_declares_as_many_fields_as_possible() {
        let note_of = |count: usize| {
            let spec = CollectionSpec { name: "shops".into(), ..CollectionSpec::default() };
            let record = (0..count).fold(Record::new(1), |record, i| record.field(&format!("f{i:03}"), "A"));
            let batch = Batch { records: vec![record], ..Batch::default() };
            UndeclaredFields::of(&spec, &batch, None, true).note(update).unwrap()
        };
        let all = note_of(FIELDS_MAX);
        assert_eq!(all.matches("--field").count(), FIELDS_MAX);
        assert!(all.ends_with("--field f255:keyword`"), "{all}");
        let most = note_of(FIELDS_MAX + 3);
        assert_eq!(most.matches("--field").count(), FIELDS_MAX);
        assert!(most.ends_with("omits 3 fields, because a collection can declare at most 256"), "{most}");
    }

    #[test]
    fn numbers_that_can_be_codes_are_reported() {
        let spec = CollectionSpec { name: "shops".into(), ..CollectionSpec::default() };
        let batch = Batch { records: vec![Record::new(1).field("zip", 10115)], ..Batch::default() };
        let note = UndeclaredFields::of(&spec, &batch, None, true).note(update).unwrap();
        let expected = "--field zip:integer`; existing records can have other types in these fields, and codes such as postal \
                        codes need the type `keyword`";
        assert!(note.ends_with(expected), "{note}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn numbers_with_existing_text_become_keywords() {
        let dir = tempfile::tempdir().unwrap();
        let client = flotilla::open(dir.path()).await.unwrap();
        let spec = CollectionSpec { name: "shops".into(), partitions: 1, ..CollectionSpec::default() };
        client.create_collection(&spec).await.unwrap();
        let existing =
            vec![Record::new(1).field("zip", "01067").field("n", 1), Record::new(2).field("zip", 7)];
        client.upsert("shops", existing).await.unwrap();
        let record = Record::new(3).field("zip", 10115).field("n", 2);
        let batch = Batch { records: vec![record], ..Batch::default() };
        let mut fields = UndeclaredFields::of(&spec, &batch, None, true);
        fields.find_text(&client, "shops").await;
        let note = fields.note(update).unwrap();
        assert!(note.contains("--field n:integer --field zip:keyword`"), "{note}");
        assert!(note.contains("existing records have text in `zip`: import the file again"), "{note}");
        client.close().await.unwrap();
    }
}
