//! Input of `flotilla-bench engine`: vectors, queries, and the true neighbors of each query.
//!
//! By default each row of a file is a dense vector. [`FormName`] defines how rows form other kinds of
//! vectors. If no file contains the true neighbors, an exact scan computes them.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use flotilla_formats::vector_file;
use flotilla_model::record::Vector;
use flotilla_model::schema::{self, Datatype, IndexKind, VectorForm, VectorSpec};
use flotilla_node::index::{Neighbor, Rows};
use flotilla_node::storage::vectors;

use super::engine_args::{DatatypeName, DistanceName, EngineArgs, FormName};

/// Vectors, queries and their true neighbors.
pub(super) struct Input {
    /// Rows in the configured datatype. For sparse vectors and multi vectors: the rows of the file.
    pub(super) vectors: Vec<f32>,
    /// Number of columns of the file.
    pub(super) dims: usize,
    /// Number of rows of the file per record.
    pub(super) members: usize,
    pub(super) queries: Vec<Query>,
    /// The vector specification of the collection, without the index settings.
    pub(super) spec: VectorSpec,
}

/// A query and its true neighbors.
pub(super) struct Query {
    /// The query vector in the format of the index.
    pub(super) vector: Vec<f32>,
    /// Row numbers of the true neighbors, nearest first.
    truth: Vec<i64>,
    /// Distance of the last true neighbor plus a rounding tolerance. All hits within this distance are
    /// correct.
    bound: f32,
}

impl Query {
    fn new(vector: Vec<f32>) -> Query {
        Query { vector, truth: Vec::new(), bound: f32::NEG_INFINITY }
    }

    fn set_truth(&mut self, truth: Vec<i64>, last: Option<f32>) {
        self.truth = truth;
        self.bound = last.map_or(f32::NEG_INFINITY, |last| last + 2e-6 * last.abs().max(1.0));
    }

    /// Returns the number of true neighbors.
    pub(super) fn truth_len(&self) -> usize {
        self.truth.len()
    }

    /// Returns the number of correct hits. A hit with the same distance as the last true neighbor also
    /// counts, because the order of equal distances is arbitrary.
    pub(super) fn hits(&self, found: &[Neighbor]) -> usize {
        let is_true =
            |hit: &&Neighbor| hit.distance <= self.bound || self.truth.contains(&i64::from(hit.row));
        found.iter().filter(is_true).count().min(self.truth.len())
    }
}

impl Input {
    pub(super) fn read(args: &EngineArgs) -> Result<Input> {
        ensure!(
            args.limit > 0 && args.passes > 0 && !args.ef.is_empty(),
            "limit, passes and ef must be above 0"
        );
        let mut vectors = vector_file::read_f32_matrix(&args.vectors)?;
        let mut queries = vector_file::read_f32_matrix(&args.queries)?;
        let dims = vectors.columns;
        ensure!(queries.columns == dims, "vectors have {dims} dims and queries {}", queries.columns);
        ensure!(!vectors.data.is_empty() && !queries.data.is_empty(), "there are no vectors or no queries");
        if matches!(args.distance, DistanceName::Cosine) {
            [&mut vectors.data, &mut queries.data].into_iter().for_each(|data| normalize(data, dims));
        }
        let members = if args.form == FormName::Multi { args.members } else { 1 };
        ensure!(members > 0, "members must be above 0");
        let rows = vectors.data.len() / dims;
        let query_rows = queries.data.len() / dims;
        ensure!(
            rows.is_multiple_of(members) && query_rows.is_multiple_of(members),
            "members: {rows} vectors and {query_rows} queries are not multiples of {members}"
        );
        let spec = vector_spec(args, dims)?;
        let encode = |rows: &[f32]| vectors::query(&spec, &record_vector(args, rows, dims));
        let queries = queries.data.chunks_exact(dims * members).map(encode).map(Query::new).collect();
        let vectors = match (args.form, args.datatype) {
            (FormName::Dense, DatatypeName::F16 | DatatypeName::I8 | DatatypeName::Bit) => {
                vectors.data.chunks_exact(dims).flat_map(encode).collect()
            }
            _ => vectors.data,
        };
        let mut input = Input { vectors, dims, members, queries, spec };
        if let Some(truth) = &args.truth {
            input.read_truth(args, truth)?;
        }
        Ok(input)
    }

    fn read_truth(&mut self, args: &EngineArgs, file: &Path) -> Result<()> {
        let mut reader = vector_file::open(file)?;
        let queries = self.queries.len();
        ensure!(
            reader.columns() >= args.limit,
            "the truth has {} neighbors per query, --limit is {}",
            reader.columns(),
            args.limit
        );
        ensure!(reader.rows() == queries as u64, "the truth has {} queries, not {queries}", reader.rows());
        let mut truths = Vec::with_capacity(queries);
        let mut row = Vec::new();
        while reader.next_i64(&mut row).context("reading the truth")? {
            truths.push(row[..args.limit].to_vec());
        }
        let is_dense = args.form == FormName::Dense;
        let distance = vectors::distance(&self.spec);
        let last = |query: &Query, truth: &[i64]| -> Result<Option<f32>> {
            let last = truth.last().and_then(|row| u32::try_from(*row).ok()).filter(|_| is_dense);
            let rows = self.rows()?;
            Ok(last.map(|row| distance.between(&query.vector, rows.row(row))))
        };
        let bounds = self
            .queries
            .iter()
            .zip(&truths)
            .map(|(query, truth)| last(query, truth))
            .collect::<Result<Vec<_>>>()?;
        for ((query, truth), last) in self.queries.iter_mut().zip(truths).zip(bounds) {
            query.set_truth(truth, last);
        }
        Ok(())
    }

    /// Uses the results of `scan` as true neighbors, unless a file has provided them.
    pub(super) fn find_truth(
        &mut self,
        mut scan: impl FnMut(&Input, &[f32]) -> Result<Vec<Neighbor>>,
    ) -> Result<()> {
        if self.queries.iter().any(|query| query.truth_len() > 0) {
            return Ok(());
        }
        let found = self
            .queries
            .iter()
            .map(|query| scan(self, &query.vector))
            .collect::<Result<Vec<Vec<Neighbor>>>>()?;
        for (query, found) in self.queries.iter_mut().zip(found) {
            let truth = found.iter().map(|neighbor| i64::from(neighbor.row)).collect();
            query.set_truth(truth, found.last().map(|neighbor| neighbor.distance));
        }
        Ok(())
    }

    /// Returns the rows of dense vectors.
    pub(super) fn rows(&self) -> Result<Rows<'_>> {
        Ok(Rows::new(&self.vectors, vectors::words(&self.spec))?)
    }

    pub(super) fn records(&self) -> usize {
        match self.spec.form {
            VectorForm::Dense(_) => self.vectors.len() / vectors::words(&self.spec).max(1),
            VectorForm::Sparse | VectorForm::Multi(_) | VectorForm::Passages(_) => {
                self.vectors.len() / (self.dims * self.members).max(1)
            }
        }
    }
}

/// Returns the vector specification that the arguments describe.
fn vector_spec(args: &EngineArgs, dims: usize) -> Result<VectorSpec> {
    let datatype = match args.datatype {
        DatatypeName::F32 => Datatype::F32,
        DatatypeName::F16 => Datatype::F16,
        DatatypeName::I8 => Datatype::I8,
        DatatypeName::Bit => Datatype::Bit,
    };
    let form = match args.form {
        FormName::Dense => VectorForm::Dense(datatype),
        FormName::Sparse => VectorForm::Sparse,
        FormName::Multi => VectorForm::Multi(datatype),
    };
    let distance = match args.distance {
        _ if form == VectorForm::Sparse => schema::Distance::Dot,
        _ if datatype == Datatype::Bit => schema::Distance::Hamming,
        DistanceName::Cosine => schema::Distance::Cosine,
        DistanceName::Dot => schema::Distance::Dot,
        DistanceName::Euclidean => schema::Distance::Euclidean,
    };
    let dims = if form == VectorForm::Sparse { 0 } else { u32::try_from(dims)? };
    Ok(VectorSpec { form, ..VectorSpec::new(dims, distance, IndexKind::Flat) })
}

/// Creates the vector of a record from rows of a file.
pub(super) fn record_vector(args: &EngineArgs, rows: &[f32], dims: usize) -> Vector {
    let convert = |row: &[f32]| -> Vec<f32> {
        let max = row.iter().fold(0.0f32, |max, value| max.max(value.abs()));
        match args.datatype {
            DatatypeName::I8 if max > 0.0 => row.iter().map(|value| value * 127.0 / max).collect(),
            DatatypeName::Bit => row.iter().map(|value| f32::from(*value > 0.0)).collect(),
            _ => row.to_vec(),
        }
    };
    match args.form {
        FormName::Dense => Vector::Dense(convert(rows)),
        FormName::Sparse => {
            Vector::Sparse((0..).zip(rows.iter().copied()).filter(|(_, value)| *value != 0.0).collect())
        }
        FormName::Multi => Vector::Multi(rows.chunks_exact(dims).map(convert).collect()),
    }
}

fn normalize(data: &mut [f32], dims: usize) {
    for row in data.chunks_exact_mut(dims) {
        let norm = row.iter().map(|x| f64::from(*x) * f64::from(*x)).sum::<f64>().sqrt() as f32;
        if norm > 0.0 {
            row.iter_mut().for_each(|x| *x /= norm);
        }
    }
}
