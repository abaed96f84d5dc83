//! Derives the schema of a new collection from the records of an import, and finds rows that it will not
//! accept.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail};
use clap::{Args, ValueEnum};
use flotilla_client::{Client, Error};
use flotilla_formats::read::field_types::FieldTypeInference;
use flotilla_formats::read::row::RowPosition;
use flotilla_formats::read::vector_encoding::VectorEncoding;
use flotilla_model::limits::FIELDS_MAX;
use flotilla_model::record::{Vector, names_on_path};
use flotilla_model::schema::{
    CollectionSpec, Datatype, Distance, FieldType, IndexKind, Lsh, PRESETS, Quantization, VectorForm,
    VectorSpec,
};
use itertools::Itertools as _;

use super::batch::{Batch, reason};
use super::dry_run;
use crate::{models, output};

/// Options for the vectors of a new collection.
#[derive(Args, Debug)]
pub struct VectorArgs {
    /// With --create: distance metric [default: cosine; hamming for datatype bit]
    #[arg(long, value_enum)]
    distance: Option<DistanceArg>,
    /// With --create: storage type of vector components [default: f32]
    #[arg(long, value_enum)]
    datatype: Option<DatatypeArg>,
    /// With --create: fast | balanced | high_recall | maximum_recall (add /scalar, /binary, /product or /none
    /// to select the quantization), lsh, or flat for exact scans [default: the server's]
    #[arg(long, value_name = "NAME")]
    index: Option<String>,
}

impl VectorArgs {
    /// Returns whether no option is set.
    pub fn is_empty(&self) -> bool {
        self.distance.is_none() && self.datatype.is_none() && self.index.is_none()
    }

    /// Returns the value of `--datatype`.
    pub fn datatype(&self) -> Option<Datatype> {
        self.datatype.map(Datatype::from)
    }

    /// Converts the options. Vectors with the encoding `bits` have this datatype by default.
    pub fn settings(&self, encoding: Option<VectorEncoding>) -> anyhow::Result<VectorSettings> {
        let bits = (encoding == Some(VectorEncoding::Bits)).then_some(Datatype::Bit);
        Ok(VectorSettings {
            datatype: self.datatype().or(bits).unwrap_or_default(),
            distance: self.distance.map(Distance::from),
            index: self.index.as_deref().map(index_kind).transpose()?,
        })
    }
}

/// Distance metric of the command line.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum DistanceArg {
    /// Angle between the vectors
    Cosine,
    /// Dot product
    Dot,
    /// Euclidean distance
    Euclidean,
    /// Sum of absolute differences
    Manhattan,
    /// Number of different bits, for datatype bit
    Hamming,
}

/// Storage type of the command line.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum DatatypeArg {
    /// 32-bit float
    F32,
    /// 16-bit float, rounded to nearest
    F16,
    /// 8-bit integer: -128 to 127
    I8,
    /// Single bit: 0 or 1
    Bit,
}

impl From<DatatypeArg> for Datatype {
    fn from(datatype: DatatypeArg) -> Datatype {
        match datatype {
            DatatypeArg::F32 => Datatype::F32,
            DatatypeArg::F16 => Datatype::F16,
            DatatypeArg::I8 => Datatype::I8,
            DatatypeArg::Bit => Datatype::Bit,
        }
    }
}

impl From<DistanceArg> for Distance {
    fn from(distance: DistanceArg) -> Distance {
        match distance {
            DistanceArg::Cosine => Distance::Cosine,
            DistanceArg::Dot => Distance::Dot,
            DistanceArg::Euclidean => Distance::Euclidean,
            DistanceArg::Manhattan => Distance::Manhattan,
            DistanceArg::Hamming => Distance::Hamming,
        }
    }
}

/// Parses an index name: `flat`, `lsh`, or a preset with an optional quantization suffix `/none`, `/scalar`,
/// `/binary` or `/product`.
pub fn index_kind(word: &str) -> anyhow::Result<IndexKind> {
    let (name, quantization) = match word.split_once('/') {
        None => (word, Some(Quantization::default())),
        Some((name, "none")) => (name, None),
        Some((name, "scalar")) => (name, Some(Quantization::Scalar)),
        Some((name, "binary")) => (name, Some(Quantization::Binary)),
        Some((name, "product")) => (name, Some(Quantization::Product)),
        // Unknown suffix: no preset matches the whole word, so the function returns an error below.
        Some(_) => (word, None),
    };
    match (PRESETS.iter().find(|(preset, _)| *preset == name), quantization) {
        (Some((_, hnsw)), Some(quantization)) => Ok(IndexKind::Quantized(*hnsw, quantization)),
        (Some((_, hnsw)), None) => Ok(IndexKind::Hnsw(*hnsw)),
        (None, _) if word == "flat" => Ok(IndexKind::Flat),
        (None, _) if word == "lsh" => Ok(IndexKind::Lsh(Lsh::default())),
        (None, _) => {
            bail!(
                "unknown index `{word}`; use {} (with optional quantization /scalar, /binary, /product or /none), flat or lsh",
                PRESETS.iter().map(|(name, _)| name).join(", ")
            )
        }
    }
}

/// Settings of the vectors of a new collection. `None` selects the default for the kind of vector.
#[derive(Clone, Copy, Debug, Default)]
pub struct VectorSettings {
    /// Storage type of components.
    pub datatype: Datatype,
    /// The distance metric.
    pub distance: Option<Distance>,
    pub index: Option<IndexKind>,
}

impl VectorSettings {
    /// Returns the description of dense vectors.
    pub fn dense(&self, dims: usize) -> VectorSpec {
        self.spec(dims, VectorForm::Dense(self.datatype))
    }

    /// Prints a note if vectors use the cosine distance by default. The files of benchmarks often require
    /// another one.
    pub fn print_default_distance(&self, vectors: &BTreeMap<String, VectorSpec>) {
        if self.distance.is_none() && vectors.values().any(|vector| vector.distance == Distance::Cosine) {
            eprintln!("searches will use the cosine distance; --distance selects another one");
        }
    }

    fn of(&self, vector: &Vector) -> VectorSpec {
        match vector {
            Vector::Dense(values) => self.dense(values.len()),
            Vector::Passages(passages) => self.spec(
                passages.first().map_or(0, |passage| passage.values.len()),
                VectorForm::Passages(self.datatype),
            ),
            Vector::Sparse(_) => self.spec(0, VectorForm::Sparse),
            Vector::Multi(vectors) => {
                self.spec(vectors.first().map_or(0, Vec::len), VectorForm::Multi(self.datatype))
            }
        }
    }

    fn spec(&self, dims: usize, form: VectorForm) -> VectorSpec {
        let is_dense = matches!(form, VectorForm::Dense(_));
        let distance = self.distance.unwrap_or(form.distance());
        let index = self.index.unwrap_or(if is_dense { IndexKind::SERVER_DEFAULT } else { IndexKind::Flat });
        VectorSpec { dims: u32::try_from(dims).unwrap_or(u32::MAX), distance, index, form }
    }
}

/// Fields and vectors of the records so far.
#[derive(Debug, Default)]
pub struct SchemaInference {
    settings: VectorSettings,
    fields: FieldTypeInference,
    /// The fields from the options, and all vectors.
    declared: CollectionSpec,
}

impl SchemaInference {
    /// Starts with the fields and vectors that are already known.
    pub fn new(settings: VectorSettings, declared: CollectionSpec) -> SchemaInference {
        SchemaInference { settings, fields: FieldTypeInference::default(), declared }
    }

    /// Adds the records of a batch. The first vector of each name determines its kind and dimensions.
    pub fn add(&mut self, batch: &Batch) {
        for record in &batch.records {
            self.fields.add(&record.payload);
            for (name, vector) in &record.vectors {
                let spec =
                    self.declared.vectors.entry(name.clone()).or_insert_with(|| self.settings.of(vector));
                // The earlier texts had one passage each.
                if let (VectorForm::Dense(datatype), Vector::Passages(_)) = (spec.form, vector) {
                    spec.form = VectorForm::Passages(datatype);
                }
            }
        }
    }

    /// Returns the first row of a batch that the new collection will reject, and the reason.
    pub fn first_invalid(&self, batch: &Batch) -> Option<(RowPosition, String)> {
        let rejects = batch.rejects.iter().map(|reject| (reject.place.clone(), reject.reason.clone()));
        let violations = batch.places.iter().zip(&batch.records).filter_map(|(position, record)| {
            // The inferred field types fit all records.
            let violation = self.declared.check_record("", record).err()?;
            Some((position.clone(), reason(&violation.field, &violation.description)))
        });
        rejects.chain(violations.take(1)).min_by_key(|(position, _)| position.row)
    }

    /// Returns all field types and vectors.
    pub fn finish(self) -> (BTreeMap<String, FieldType>, BTreeMap<String, VectorSpec>) {
        let mut fields = self.declared.fields;
        let mut inferred = self.fields.all_types();
        inferred.retain(|(path, _)| !names_on_path(path).any(|name| fields.contains_key(name)));
        inferred.truncate(FIELDS_MAX.saturating_sub(fields.len()));
        fields.extend(inferred);
        (fields, self.declared.vectors)
    }
}

/// Creates the collection and returns its schema with the defaults of the server.
pub async fn create(client: &Client, mut spec: CollectionSpec) -> anyhow::Result<CollectionSpec> {
    eprint!("{}", dry_run::fields_table(&spec.fields));
    let client = models::client_for(client, &spec.embeddings);
    let mut created = client.create_collection(&spec).await;
    if spec.replication_factor > 0 && created.as_ref().is_err_and(is_replication_error) {
        eprintln!("the cluster is too small for {} replicas; using its default", spec.replication_factor);
        spec.replication_factor = 0;
        created = client.create_collection(&spec).await;
    }
    let created = created.context("creating the collection")?;
    created.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    let created = created.spec;
    let fields = output::counted(created.fields.len() as u64, "declared field");
    eprintln!("created collection `{}`, {fields}", created.name);
    Ok(created)
}

fn is_replication_error(error: &Error) -> bool {
    error.violations().first().is_some_and(|violation| violation.field == "spec.replication_factor")
}

#[cfg(test)]
mod tests {
    use flotilla_model::record::Record;

    use super::*;

    fn batch(records: Vec<Record>) -> Batch {
        let places =
            (0..records.len() as u64).map(|row| RowPosition { row, ..RowPosition::default() }).collect();
        Batch { places, records, ..Batch::default() }
    }

    #[test]
    fn first_vector_determines_kind_and_dimensions() {
        let settings = VectorSettings { datatype: Datatype::F16, ..VectorSettings::default() };
        let mut schema = SchemaInference::new(settings, CollectionSpec::default());
        let first =
            Record::new(1).vector("text", vec![0.5, 1.0]).vector("words", vec![(7, 0.5)]).field("n", 1);
        let second = Record::new(2).vector("tokens", vec![vec![1.0], vec![2.0]]);
        let valid = batch(vec![first, second]);
        schema.add(&valid);
        assert_eq!(schema.first_invalid(&valid), None);
        let invalid = batch(vec![Record::new(3), Record::new(4).vector("text", vec![1.0]), Record::new("")]);
        schema.add(&invalid);
        let (position, reason) = schema.first_invalid(&invalid).unwrap();
        assert_eq!((position.row, reason.as_str()), (1, "vectors[text]: expected 2 dimensions, got 1"));
        let (fields, vectors) = schema.finish();
        assert_eq!(fields, [("n".to_owned(), FieldType::Integer)].into());
        let kinds: Vec<(&str, u32, VectorForm, Distance)> =
            vectors.iter().map(|(name, v)| (name.as_str(), v.dims, v.form, v.distance)).collect();
        let expected = [
            ("text", 2, VectorForm::Dense(Datatype::F16), Distance::Cosine),
            ("tokens", 1, VectorForm::Multi(Datatype::F16), Distance::Cosine),
            ("words", 0, VectorForm::Sparse, Distance::Dot),
        ];
        assert_eq!(kinds, expected);
        assert!(vectors.values().all(|vector| vector.index == IndexKind::SERVER_DEFAULT || vector.dims < 2));
    }
}
