//! Checks the input of an import before anything is written, and derives the schema of a new collection.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use anyhow::{Context as _, ensure};
use flotilla_formats::read::csv::EXPORTED_KEY;
use flotilla_formats::read::input::ImportInput;
use flotilla_formats::read::records::Records;
use flotilla_formats::read::row_keys::RowKeys;
use flotilla_formats::vector_file;
use flotilla_model::limits::BATCH_MAX;
use flotilla_model::schema::{CollectionSpec, FieldType, Strategy};

use super::batch::Batch;
use super::batches::{Batches, Vectors};
use super::encoded_values;
use super::named_fields::NamedFields;
use super::new_collection::SchemaInference;
use super::repeated_keys::SeenKeys;
use super::undeclared_fields::UndeclaredFields;
use super::write_mode::ModeArg;
use super::{
    ImportArgs, PreparedImport, SERVER_DEFAULT_PARTITIONS, derived_vectors, forgotten_vectors,
    restored_schema, send,
};
use crate::files;
use crate::progress::Progress;

/// The annotation with the order of the columns in the first file of a collection, as a list in JSON.
const COLUMNS_ANNOTATION: &str = "columns";
const COLUMNS_ANNOTATION_BYTES_MAX: usize = 2_000;

impl ImportArgs {
    /// Checks the input and opens it. Infers the schema of a new collection.
    pub(super) fn prepare(
        &self,
        mut source: Option<ImportInput>,
        existing: Option<CollectionSpec>,
    ) -> anyhow::Result<PreparedImport> {
        let vectors = self.open_vectors()?.map(|(_, file)| file.rows());
        let declared = &existing.as_ref().map_or_else(|| self.field_args.declared(), cell_types);
        let rows = match &mut source {
            Some(source) => source.prescan(declared)?,
            None => Some(vectors.context("nothing to import: set --records or --vectors")?),
        };
        if let (Some(records), Some(vectors)) = (rows, vectors) {
            ensure!(records == vectors, "{records} records but {vectors} vectors: the numbers must match");
        }
        let source = source.as_ref();
        let total = rows.or(vectors);
        let open = || {
            let records = source.map_or_else(|| Ok(Records::empty(total.unwrap_or(0))), ImportInput::open)?;
            self.batches(records, existing.as_ref())
        };
        let mut batches = open()?;
        let columns = batches.records.column_names();
        if !batches.whole && batches.key.is_none() {
            batches.row_keys = self.row_keys(source)?;
        }
        let vectors_name = self.vectors.as_ref().map(|path| path.display().to_string());
        let name = source.map(|source| source.name.clone()).or(vectors_name).unwrap_or_default();
        // Standard input can be read only once.
        let is_file = source.is_none_or(ImportInput::is_file);
        // The survey checks the keys before the first write. Standard input checks them while it is written.
        let checks_keys = !self.allow_repeated_keys && (batches.key.is_some() || batches.whole);
        let seen_keys = || checks_keys.then(SeenKeys::default);
        batches.seen_keys = seen_keys().filter(|_| !is_file);
        let survey = is_file.then(open).transpose()?;
        self.check_named_fields(&mut batches, survey).with_context(|| name.clone())?;
        let mut survey = is_file.then(open).transpose()?;
        survey.iter_mut().for_each(|survey| survey.seen_keys = seen_keys());
        let first_rows = survey.as_mut().unwrap_or(&mut batches);
        let is_csv = source.is_some_and(ImportInput::is_csv);
        self.check_encoded_values(first_rows, existing.as_ref(), is_csv).with_context(|| name.clone())?;
        let mut undeclared = UndeclaredFields::default();
        if let Some(spec) = &existing {
            let all_rows = is_file.then(open).transpose()?;
            self.check_forgotten_vectors(spec, &mut batches, all_rows).with_context(|| name.clone())?;
            let first_rows = survey.as_mut().unwrap_or(&mut batches);
            undeclared = UndeclaredFields::of_first(spec, first_rows, self.key.as_deref(), is_csv)
                .with_context(|| name.clone())?;
        }
        let spec = match (&existing, batches.records.collection().cloned()) {
            (Some(spec), _) => {
                self.check_all(spec, survey, total).with_context(|| name.clone())?;
                spec.clone()
            }
            (None, Some(collection)) => {
                self.exported_spec(collection, &mut batches, survey, total).with_context(|| name.clone())?
            }
            (None, None) => {
                let mut spec = self.infer_spec(&mut batches, survey, total).with_context(|| name.clone())?;
                let order = serde_json::to_string(&columns)?;
                if !batches.whole && !columns.is_sorted() && order.len() <= COLUMNS_ANNOTATION_BYTES_MAX {
                    spec.annotations.insert(COLUMNS_ANNOTATION.to_owned(), order);
                }
                spec
            }
        };
        let encodings = source.map(ImportInput::guessed_encodings).unwrap_or_default();
        let batches = batches.for_collection(&spec);
        Ok(PreparedImport { batches, spec, total, name, undeclared, columns, encodings })
    }

    fn accepts_invalid_rows(&self) -> bool {
        self.run.rejects.is_some() || self.run.resume.is_some() || self.run.dry_run
    }

    /// Reads a whole file before the first write, so that a repeated key or an invalid row changes nothing.
    fn check_all(
        &self,
        spec: &CollectionSpec,
        survey: Option<Batches>,
        total: Option<u64>,
    ) -> anyhow::Result<()> {
        // A replacement is atomic.
        let checks_rows = !self.accepts_invalid_rows() && self.replacement.replace.is_none();
        let Some(survey) = survey.filter(|survey| checks_rows || survey.seen_keys.is_some()) else {
            return Ok(());
        };
        let mut survey = survey.for_collection(spec);
        let progress = Progress::new("checking", total);
        while let Some(batch) = survey.next_to_send()? {
            progress.set(batch.rows.end);
            if checks_rows && (batch.rows.start == 0 || !batch.has_fitting_table(spec)) {
                let rejects = send::reject_invalid_records(spec, batch.without_table()?).rejects;
                if let Some(first) = rejects.into_iter().min_by_key(|reject| reject.place.row) {
                    return Err(send::invalid_row_error(first.place, &first.reason));
                }
            }
        }
        progress.clear();
        Ok(())
    }

    fn batches(&self, records: Records, existing: Option<&CollectionSpec>) -> anyhow::Result<Batches> {
        let has_keys = self.key.is_some() || self.row_numbers;
        let has_vectors = self.vectors.is_some() || self.vector_field.is_some();
        ensure!(
            records.collection().is_none() || !has_keys && !has_vectors,
            "the file was written by `flotilla export` and contains keys and vectors: remove --key, --row-numbers, \
             --vectors and --vector-field"
        );
        let is_whole = self.form.whole_records || records.has_whole_records();
        ensure!(
            !is_whole || !self.row_numbers && self.vectors.is_none() && self.form.vector_encoding.is_none(),
            "the file contains records with their keys and vectors: remove --row-numbers, --vectors and --vector-encoding"
        );
        ensure!(
            is_whole || self.key.is_some() || !records.starts_with_whole_record(),
            "the file contains whole records: set --whole-records, or --key if `payload` is a field"
        );
        // New keys would duplicate the records of an export.
        let is_export = records.starts_with_exported_key() || !records.exported_vectors().is_empty();
        let key = self
            .key
            .clone()
            .or((is_export && !has_keys).then(|| EXPORTED_KEY.to_owned()))
            .filter(|_| !is_whole);
        let has_model = self.has_model(&records, existing);
        let size = self
            .batch
            .or(has_model.then_some(derived_vectors::BATCH_RECORDS))
            .map_or(BATCH_MAX, |size| size as usize);
        let mut batches = Batches::new(records, self.open_vectors()?, key, size);
        batches.has_model = has_model;
        batches.fields.extend(self.vector_field.clone().map(|field| (self.vector_name.clone(), field)));
        batches.encoding = self.form.vector_encoding.unwrap_or_default();
        batches.whole = is_whole;
        let is_embedded = |name: &str| self.embedding.is_set() && name == self.vector_name;
        Ok(batches.with_vector_columns(existing, |name| {
            !has_vectors && !self.without_vectors && !is_embedded(name)
        }))
    }

    fn has_model(&self, records: &Records, existing: Option<&CollectionSpec>) -> bool {
        let exported = derived_vectors::exported_schema(records);
        self.embedding.is_set()
            || existing.or(exported.as_ref()).is_some_and(|spec| !spec.embeddings.is_empty())
    }

    /// Returns the keys of rows without a key field.
    fn row_keys(&self, source: Option<&ImportInput>) -> anyhow::Result<RowKeys> {
        match (source, self.vectors.as_deref()) {
            _ if self.row_numbers => Ok(RowKeys::Numbers),
            (Some(source), _) => source.row_keys(),
            (None, Some(vectors)) => {
                let start = vector_file::open(vectors)?.start();
                RowKeys::of_file(files::open(vector_file::split_dataset(vectors).0)?, start)
            }
            (None, None) => Ok(RowKeys::Numbers),
        }
    }

    /// Checks the first rows for values that need an option, and for options that name no field.
    fn check_encoded_values(
        &self,
        batches: &mut Batches,
        existing: Option<&CollectionSpec>,
        is_csv: bool,
    ) -> anyhow::Result<()> {
        let Some((first, records)) = batches.first_batch()? else { return Ok(()) };
        if self.form.vector_encoding.is_none() && !records.has_column_types() {
            let vector = existing.and_then(|spec| spec.vectors.get(&self.vector_name));
            let datatype = vector.map(|vector| vector.form.datatype()).or(self.vector_args.datatype());
            let dims = vector.map(|vector| vector.dims);
            encoded_values::check_packed_bits(first, datatype, dims, records.is_from_milvus())?;
        }
        let dates = encoded_values::date_note(first).filter(|_| !is_csv);
        for note in encoded_values::json_text_note(first).into_iter().chain(dates) {
            eprintln!("{note}");
        }
        for field in records.unseen_fields() {
            eprintln!(
                "warning: --skip-field or --json-field names `{field}`, but the first rows have no such field"
            );
        }
        Ok(())
    }

    /// Rejects options that name a field without a value in any row. Reads `survey` until a row has each
    /// field, or else the first rows of `batches`.
    fn check_named_fields(&self, batches: &mut Batches, survey: Option<Batches>) -> anyhow::Result<()> {
        let key = self.key.as_ref().filter(|_| !batches.removes_key && !batches.whole);
        NamedFields::new(key, self.vector_field.as_ref())
            .with_embedded(self.embedding.fields())
            .check_input(batches, survey)
    }

    /// Rejects records that lack vectors of the collection, unless an option allows them. Reads `survey`
    /// until a record has a vector, or else the first rows of `batches`.
    fn check_forgotten_vectors(
        &self,
        spec: &CollectionSpec,
        batches: &mut Batches,
        survey: Option<Batches>,
    ) -> anyhow::Result<()> {
        if self.without_vectors || derived_vectors::supplied(spec).next().is_none() {
            return Ok(());
        }
        let has_vector = !batches.whole && (self.vectors.is_some() || self.vector_field.is_some());
        if !has_vector {
            batches.read_ahead(1, |rows| {
                forgotten_vectors::check_fields(spec, rows).map(ControlFlow::Continue)
            })?;
        }
        match self.mode {
            // Existing records keep their vectors.
            ModeArg::Insert | ModeArg::Merge => Ok(()),
            _ if has_vector => forgotten_vectors::check_others(spec, &self.vector_name),
            ModeArg::Upsert | ModeArg::Update => forgotten_vectors::check_records(batches, survey),
        }
    }

    fn open_vectors(&self) -> anyhow::Result<Option<Vectors>> {
        let Some(path) = &self.vectors else { return Ok(None) };
        Ok(Some((self.vector_name.clone(), vector_file::open(path)?)))
    }

    /// Infers the schema of the new collection from all rows of `survey`, or else from the first rows of
    /// `batches`. Also checks these rows, since the first invalid one would abort the import later.
    fn infer_spec(
        &self,
        batches: &mut Batches,
        survey: Option<Batches>,
        total: Option<u64>,
    ) -> anyhow::Result<CollectionSpec> {
        let settings = self.vector_args.settings(self.form.vector_encoding)?;
        let encoding = self.form.vector_encoding.unwrap_or_default();
        let vectors =
            self.open_vectors()?.map(|(name, file)| (name, settings.dense(encoding.dims(file.columns()))));
        let declared = CollectionSpec {
            vectors: vectors.into_iter().collect(),
            fields: self.field_args.declared(),
            ..Default::default()
        };
        let survey = survey.map(|survey| survey.for_collection(&declared));
        let mut schema = SchemaInference::new(settings, declared);
        check_rows(batches, survey, total, |batch| {
            schema.add(batch);
            let invalid = schema.first_invalid(batch).filter(|_| !self.accepts_invalid_rows());
            invalid.map_or(Ok(()), |(position, reason)| Err(send::invalid_row_error(position, &reason)))
        })?;
        let (mut fields, mut vectors) = schema.finish();
        if self.embedding.is_set() {
            let name = &self.vector_name;
            ensure!(
                vectors.insert(name.clone(), settings.dense(0)).is_none_or(|found| found.form.has_passages()),
                "--embed: the input already contains the vector `{name}`; import it without --embed, then add a derived vector \
                 with `flotilla collections update`"
            );
        }
        ensure!(
            !vectors.values().any(|vector| vector.form.has_passages()),
            "the input contains the vectors of passages: name their text and their model with --embed and --model"
        );
        let embeddings = self.embedding.declare(&self.vector_name, &mut vectors);
        self.field_args.set_language(&mut fields)?;
        ensure!(
            !vectors.is_empty() || self.vector_args.is_empty(),
            "--distance, --datatype and --index have no effect, because the records have no vectors: set --vectors or \
             --vector-field"
        );
        settings.print_default_distance(&vectors);
        Ok(CollectionSpec {
            name: self.collection.get().to_owned(),
            vectors,
            embeddings,
            fields,
            partitions: self.partitions.unwrap_or(SERVER_DEFAULT_PARTITIONS),
            strategy: Strategy::SERVER_DEFAULT,
            ..Default::default()
        })
    }

    /// Returns the schema that an exported file contains, with the name and number of partitions from the
    /// options. Adapts it to all rows of `survey`, or else to the first rows of `batches`.
    fn exported_spec(
        &self,
        collection: serde_json::Value,
        batches: &mut Batches,
        survey: Option<Batches>,
        total: Option<u64>,
    ) -> anyhow::Result<CollectionSpec> {
        ensure!(
            self.vector_args.is_empty(),
            "the file contains the settings of its vectors: remove --distance, --datatype and --index, or create the \
             collection first and import without --create"
        );
        ensure!(
            !self.embedding.is_set(),
            "the file contains the settings of its vectors: remove --embed, and add the vector with `flotilla collections update`"
        );
        ensure!(
            self.field_args.is_empty(),
            "the file contains the types of its fields: remove --field and --language, or create the collection first and \
             import without --create"
        );
        let mut spec: CollectionSpec = serde_json::from_value(collection).context(
            "the file contains a schema of another version; create the collection with `flotilla collections create`, then \
             import without --create",
        )?;
        let mut notes = derived_vectors::omit_model_changes(&mut spec);
        if spec.strict || spec.checked_fields().next().is_some() {
            check_rows(batches, survey, total, |batch| {
                notes.extend(
                    batch.records.iter().flat_map(|record| restored_schema::admit(&mut spec, record)),
                );
                Ok(())
            })?;
        } else {
            self.check_all(&spec, survey, total)?;
        }
        notes.iter().for_each(|note| eprintln!("{note}"));
        let partitions = self.partitions.unwrap_or(spec.partitions);
        Ok(CollectionSpec { name: self.collection.get().to_owned(), partitions, ..spec })
    }
}

/// Calls `check` with all batches of `survey`, or else with the first ones of `batches`, and shows the
/// progress.
fn check_rows(
    batches: &mut Batches,
    survey: Option<Batches>,
    total: Option<u64>,
    mut check: impl FnMut(&Batch) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let progress = Progress::new("checking", total);
    batches.inspect(survey, |batch| {
        progress.advance(batch.rows.end - batch.rows.start);
        check(batch).map(ControlFlow::Continue)
    })?;
    progress.finish();
    Ok(())
}

/// Returns the types of the cells for declared fields. A lenient field accepts any value, so its type only
/// prevents that texts become numbers.
fn cell_types(spec: &CollectionSpec) -> BTreeMap<String, FieldType> {
    let mut types = spec.fields.clone();
    types.retain(|path, kind| {
        !spec.lenient_fields.contains(path) || *kind == FieldType::Keyword || kind.is_text()
    });
    types
}
