//! Writes CSV exports: one column each for the key, the fields and the vectors.
//!
//! A first pass over the records finds the fields ([`FieldPaths`]), unless the user selects them. If a new
//! field appears in the second pass, the export fails instead of silently omitting it. Null is an empty cell.
//! The export also fails if CSV cannot contain a value, and lists an example of each kind: expiry times,
//! empty maps, field names with a dot, which look like paths, and texts such as `42.0` as keys, which an
//! import reads as numbers, and fields that no type of column fits ([`cell_types`]). The user can select the
//! columns instead.
//!
//! So that the file can be imported again, no column is the parent of another: if a field has a plain value
//! in one record and subfields in another, it is a single column, with the subfields as JSON.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;

use anyhow::{bail, ensure};
use flotilla_model::record::{Key, Payload, Record, Value};
use flotilla_model::schema::{FieldType, check_path};

use super::export_output::ExportOutput;
use crate::cells::{cell, for_each_leaf, value_at};
use crate::csv::{CELLS_MAX, CsvWriter};
use crate::json;
use crate::read::csv::can_mark_as_text;

mod cell_types;

use cell_types::CellTypes;

/// The result of the first pass.
#[derive(Debug, Default)]
pub struct FieldPaths {
    paths: BTreeSet<String>,
    /// The fields that are null in a record. An import omits them, like all empty cells.
    pub null_paths: BTreeSet<String>,
    types: BTreeMap<String, CellTypes>,
    /// Values that CSV cannot contain: their kind, and the first example.
    unsupported: BTreeMap<&'static str, String>,
}

/// Returns the path of an empty map in the payload. Lists are JSON, so they may contain empty maps.
fn empty_map(payload: &Payload) -> Option<String> {
    payload.iter().find_map(|(name, value)| match value {
        Value::Map(fields) if fields.is_empty() => Some(name.clone()),
        Value::Map(fields) => empty_map(fields).map(|path| format!("{name}.{path}")),
        _ => None,
    })
}

/// Returns whether an import from CSV would read another key.
fn is_ambiguous(key: &Key) -> bool {
    Key::from_cell(&key.to_string()) != *key
}

/// Returns whether `paths` contains a parent of this path.
fn has_parent(paths: &BTreeSet<String>, path: &str) -> bool {
    path.match_indices('.').any(|(dot, _)| paths.contains(&path[..dot]))
}

impl FieldPaths {
    /// Returns the columns for the found fields and for declared fields without values.
    fn columns<'a>(self, declared: impl Iterator<Item = &'a String>) -> Vec<String> {
        let FieldPaths { mut paths, null_paths, .. } = self;
        // In reverse order, subfields come before their parents, which then need no column.
        for path in declared.cloned().chain(null_paths.into_iter().rev()) {
            if !has_subfields(&paths, &path) {
                paths.insert(path);
            }
        }
        paths.iter().filter(|path| !has_parent(&paths, path)).cloned().collect()
    }

    /// Adds the fields of a record.
    ///
    /// # Errors
    /// Returns an error if there are too many fields for a row.
    pub fn add(&mut self, record: &Record) -> anyhow::Result<()> {
        let FieldPaths { paths, null_paths, types, unsupported } = self;
        let each = &mut |path: &str, value: &Value| {
            let paths = if *value == Value::Null { &mut *null_paths } else { &mut *paths };
            if !paths.contains(path) && paths.len() <= CELLS_MAX {
                paths.insert(path.to_owned());
            }
            if *value != Value::Null && paths.contains(path) {
                types.entry(path.to_owned()).or_default().add(value);
            }
        };
        let dotted_name = for_each_leaf(&record.payload, &|_| false, each).err();
        for (kind, path) in [
            ("expiry times", record.expires_at_ms.map(|_| "expires_at_ms".to_owned())),
            ("field names that are empty or contain a dot", dotted_name),
            ("empty maps", empty_map(&record.payload)),
            ("text keys that look like numbers", is_ambiguous(&record.key).then(|| "key".to_owned())),
        ] {
            if let Some(path) = path {
                unsupported.entry(kind).or_insert_with(|| format!("`{path}` of record `{}`", record.key));
            }
        }
        ensure!(
            paths.len() <= CELLS_MAX,
            "the records have more than {CELLS_MAX} fields, the maximum number of columns: set --fields"
        );
        Ok(())
    }

    /// Returns an error that lists the values that CSV cannot contain.
    pub fn check(&self, declared: &BTreeMap<String, FieldType>) -> anyhow::Result<()> {
        let mut unsupported = self.unsupported.clone();
        for (path, types) in &self.types {
            let kind = if has_subfields(&self.paths, path) && declared.get(path) != Some(&FieldType::Geo)
                || !types.fit_one_column(declared.get(path))
            {
                "fields with values of several types"
            } else if types.has_list_as_text {
                "texts that look like lists"
            } else if types.needs_text_mark() && !can_mark_as_text(path) && !declared.contains_key(path) {
                "texts that look like numbers in a field with a delimiter or a quote in its name"
            } else {
                continue;
            };
            unsupported.entry(kind).or_insert_with(|| format!("`{path}`"));
        }
        let kinds: Vec<String> =
            unsupported.iter().map(|(kind, example)| format!("{kind} ({example})")).collect();
        ensure!(
            kinds.is_empty(),
            "CSV cannot contain {}; export as jsonl or parquet, or select columns with --fields",
            kinds.join(", ")
        );
        Ok(())
    }
}

/// The columns of a CSV file.
#[derive(Debug, Default)]
pub struct Columns {
    key: String,
    /// Field paths in column order.
    fields: Vec<String>,
    /// Whether an unknown field is an error.
    is_all: bool,
    vectors: Vec<String>,
    /// The fields with a name in quotes, which marks a text column.
    marked_fields: BTreeSet<String>,
}

impl Columns {
    /// Uses the fields selected by the user.
    pub fn named(key: &str, fields: &[String], vectors: &[&String]) -> anyhow::Result<Columns> {
        check_fields(fields)?;
        Columns { fields: fields.to_vec(), ..Columns::default() }.complete(key, vectors)
    }

    /// Uses all fields found in the first pass and all declared fields.
    pub fn seen<'a>(
        key: &str,
        field_paths: FieldPaths,
        declared: impl Iterator<Item = &'a String>,
        vectors: &[&String],
    ) -> anyhow::Result<Columns> {
        let marked = field_paths.types.iter().filter(|(_, types)| types.needs_text_mark());
        let marked_fields = marked.map(|(path, _)| path.clone()).collect();
        let fields = field_paths.columns(declared);
        Columns { fields, is_all: true, marked_fields, ..Columns::default() }.complete(key, vectors)
    }

    fn names(&self) -> impl Iterator<Item = String> {
        let vectors = self.vectors.iter().map(|name| format!("vector:{name}"));
        [self.key.clone()].into_iter().chain(self.fields.iter().cloned()).chain(vectors)
    }

    /// Adds the columns of the key and the vectors, and rejects repeated names and too many columns.
    fn complete(mut self, key: &str, vectors: &[&String]) -> anyhow::Result<Columns> {
        self.key = key.to_owned();
        self.vectors = vectors.iter().copied().cloned().collect();
        let mut indexes = BTreeMap::new();
        for (index, name) in self.names().enumerate() {
            if let Some(other) = indexes.insert(name.clone(), index) {
                ensure!(
                    other > 0,
                    "the key and a field would both use column `{name}`; set --key-column to a name that no field has"
                );
                bail!(
                    "two columns would have the name `{name}`; export as jsonl, or select it only once with --fields"
                );
            }
        }
        let count = indexes.len();
        ensure!(count <= CELLS_MAX, "the export has {count} columns, the limit is {CELLS_MAX}: set --fields");
        Ok(self)
    }
}

/// An open CSV file.
pub struct CsvExporter {
    out: ExportOutput,
    columns: Columns,
    writer: CsvWriter,
}

impl CsvExporter {
    /// Creates a CSV file and writes the header.
    pub fn begin(mut out: ExportOutput, columns: Columns, writer: CsvWriter) -> anyhow::Result<CsvExporter> {
        let header =
            writer.header(&columns.names().collect::<Vec<_>>(), |name| columns.marked_fields.contains(name));
        out.write_all(header.as_bytes())?;
        Ok(CsvExporter { out, columns, writer })
    }

    /// Writes one row. Fails if the columns cannot represent the record.
    pub fn write(&mut self, record: &Record) -> anyhow::Result<()> {
        let fields = if self.columns.is_all { self.all(record)? } else { self.named(record) };
        let vectors = self.columns.vectors.iter().map(|name| record.vectors.get(name));
        let vectors = vectors.map(|vector| Some(json::vector_to(vector?).to_string()));
        let cells = [Some(record.key.to_string())].into_iter().chain(fields).chain(vectors);
        Ok(self.out.write_all(self.writer.row(cells).as_bytes())?)
    }

    fn named(&self, record: &Record) -> Vec<Option<String>> {
        let paths = self.columns.fields.iter();
        paths.map(|path| value_at(&record.payload, path).as_ref().and_then(cell)).collect()
    }

    fn all(&self, record: &Record) -> anyhow::Result<Vec<Option<String>>> {
        let Record { key, payload, expires_at_ms, .. } = record;
        ensure!(
            expires_at_ms.is_none() && empty_map(payload).is_none() && !is_ambiguous(key),
            "record `{key}` was changed during the export, and CSV cannot contain it: export again"
        );
        let paths = &self.columns.fields;
        let mut cells = vec![None; paths.len()];
        let mut unknown_field = None;
        let each = &mut |path: &str, value: &Value| match column_index(paths, path) {
            Some(index) => cells[index] = cell(value),
            // Other records have subfields there, so the cells of their columns stay empty.
            None if *value == Value::Null => {}
            None => unknown_field = Some(path.to_owned()),
        };
        let dotted_name = for_each_leaf(payload, &|path| column_index(paths, path).is_some(), each).err();
        if let Some(path) = dotted_name.or(unknown_field) {
            bail!(
                "record `{key}` has the field `{path}`, which was added during the export: export again, or \
                 set --fields"
            );
        }
        Ok(cells)
    }

    /// Completes the file and returns its size in bytes.
    pub fn finish(self) -> anyhow::Result<u64> {
        self.out.finish()
    }
}

fn column_index(paths: &[String], path: &str) -> Option<usize> {
    paths.binary_search_by(|field| field.as_str().cmp(path)).ok()
}

/// Checks the paths of `--fields`.
pub fn check_fields(fields: &[String]) -> anyhow::Result<()> {
    let checked = fields.iter().try_for_each(|path| check_path("--fields", path).map(drop));
    checked.map_err(|error| anyhow::anyhow!("--fields: {}", error.description))
}

fn has_subfields(paths: &BTreeSet<String>, path: &str) -> bool {
    let prefix = format!("{path}.");
    paths.range(prefix.clone()..).next().is_some_and(|next| next.starts_with(&prefix))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::payload;

    fn file(records: &[Record], columns: Columns) -> anyhow::Result<String> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("f.csv");
        let mut csv = CsvExporter::begin(ExportOutput::begin(&path)?, columns, CsvWriter::default())?;
        records.iter().try_for_each(|record| csv.write(record))?;
        csv.finish()?;
        Ok(std::fs::read_to_string(path)?)
    }

    fn columns_of(records: &[Record], declared: &[&str], vectors: &[&String]) -> Columns {
        let mut field_paths = FieldPaths::default();
        records.iter().for_each(|record| field_paths.add(record).unwrap());
        let declared: Vec<String> = declared.iter().map(|path| (*path).to_owned()).collect();
        Columns::seen("key", field_paths, declared.iter(), vectors).unwrap()
    }

    fn records() -> Vec<Record> {
        let owner = [("team".to_owned(), "core, \"one\"".into())].into();
        let mut first = Record::new(7).field("cpu", 8).field("tag", "").vector("v", vec![0.5, 1.0]);
        first.payload.insert("owner".to_owned(), Value::Map(owner));
        vec![first, Record::new("k").field("cpu", 1.0).field("on", true)]
    }

    #[test]
    fn found_fields_become_columns() {
        let records = records();
        let columns = columns_of(&records, &["declared"], &[&"v".to_owned()]);
        let expected = "key,cpu,declared,on,owner.team,\"tag\",vector:v\n\
                        7,8,,,\"core, \"\"one\"\"\",\"\",\"[0.5,1.0]\"\nk,1.0,,true,,,\n";
        assert_eq!(file(&records, columns).unwrap(), expected);
    }

    #[test]
    fn columns_never_nest() {
        let record = |text: &str| Record { payload: payload(text), ..Record::new(1) };
        let records = [
            record(r#"{"at": {"lat": 1, "lon": 2}, "disks": [{"gb": 5}], "x": 1}"#),
            record(r#"{"x": {"y": 2}, "x-y": 3}"#),
        ];
        let columns = columns_of(&records, &["at", "disks.gb", "new", "new.one"], &[]);
        let expected = "key,at.lat,at.lon,disks,new,x,x-y\n\
                        1,1,2,\"[{\"\"gb\"\":5}]\",,1,\n1,,,,,\"{\"\"y\"\":2}\",3\n";
        assert_eq!(file(&records, columns).unwrap(), expected);
    }

    #[test]
    fn null_maps_are_empty_cells() {
        let record = |key: u64, text: &str| Record { payload: payload(text), ..Record::new(key) };
        let records = [
            record(1, r#"{"st": null, "new": null, "x": null}"#),
            record(2, r#"{"st": {"a": null, "b": {"c": "q"}}, "x": {"y": null}}"#),
            record(3, r#"{"st": {"a": 4, "b": null}}"#),
        ];
        let columns = columns_of(&records, &["new.one"], &[]);
        let expected = "key,new.one,st.a,st.b.c,x.y\n1,,,,\n2,,,q,\n3,,4,,\n";
        assert_eq!(file(&records, columns).unwrap(), expected);
    }

    #[test]
    fn selected_fields_keep_their_order() {
        let columns = Columns::named("id", &["owner.team".into(), "cpu".into(), "no".into()], &[]).unwrap();
        let expected = "id,owner.team,cpu,no\n7,\"core, \"\"one\"\"\",8,\nk,,1.0,\n";
        assert_eq!(file(&records(), columns).unwrap(), expected);
    }

    #[test]
    fn unrepresentable_fields_are_rejected() {
        let columns = columns_of(&records()[1..], &["declared"], &[]);
        let error = file(&records(), columns).unwrap_err().to_string();
        assert!(error.starts_with("record `7` has the field `tag`, which was added during"), "{error}");
        let dotted = Record::new(1).field("a.b", 1);
        let mut field_paths = FieldPaths::default();
        field_paths.add(&Record::new(0).field("n", 1)).unwrap();
        field_paths.check(&BTreeMap::new()).unwrap();
        field_paths.add(&dotted).unwrap();
        let mut nested = Record::new(2).expires_at(1);
        nested.payload =
            [("a".to_owned(), Value::Map([("b".to_owned(), Value::Map(Payload::new()))].into()))].into();
        field_paths.add(&nested).unwrap();
        field_paths.add(&Record::new(3).expires_at(1)).unwrap();
        field_paths.add(&Record::new("0042")).unwrap();
        field_paths.add(&Record::new("42.0")).unwrap();
        assert_eq!(
            field_paths.check(&BTreeMap::new()).unwrap_err().to_string(),
            "CSV cannot contain empty maps (`a.b` of record `2`), expiry times (`expires_at_ms` of record `2`), field names \
             that are empty or contain a dot (`a.b` of record `1`), text keys that look like numbers (`key` of record `42.0`); \
             export as jsonl or parquet, or select columns with --fields"
        );
        let error = Columns::named("cpu", &["cpu".into()], &[]).unwrap_err().to_string();
        assert!(error.starts_with("the key and a field would both use column `cpu`"), "{error}");
        Columns::named("key", &["a..b".into()], &[]).unwrap_err();
    }
}
