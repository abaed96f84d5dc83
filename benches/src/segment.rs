//! `flotilla-bench engine --records` or `--form`: builds one sealed segment with payloads and searches it
//! like a partition.
//!
//! The results include the filter, the query plan, the index search or scan, and the keys of the hits. They
//! do not include the network and the log. The segment is memory-mapped from a temporary folder, as on a
//! server.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result, anyhow, ensure};
use flotilla_cli::filter_arg;
use flotilla_formats::read::field_types::FieldTypeInference;
use flotilla_formats::read::input::open_records;
use flotilla_model::filter::CompiledFilter;
use flotilla_model::record::{Key, Record};
use flotilla_model::schema::{self, CollectionSpec, Hnsw, IndexKind, VectorForm, VectorSpec};
use flotilla_node::index::{Neighbor, Progress};
use flotilla_node::query::{self, PartitionSearch};
use flotilla_node::storage::{Options, SegmentView, Store, StoredRow};

use super::engine_args::{EngineArgs, FormName, IndexName, QuantizationName};
use super::input::{Input, record_vector};
use super::passes::{EngineResult, run_passes};

const VECTOR: &str = "vector";
/// Number of records per write.
const BATCH: usize = 1_000;

/// Builds the segment and measures searches at each `ef`.
pub(super) fn measure_segment(args: &EngineArgs, input: &mut Input) -> Result<Vec<EngineResult>> {
    ensure!(
        args.form == FormName::Dense || args.index != IndexName::Lsh,
        "lsh indexes require dense vectors"
    );
    let folder = tempfile::tempdir().context("a folder for the segment")?;
    let (spec, store, build_s) = build(args, input, folder.path())?;
    let filter = args.filter.as_deref().map(|text| -> Result<CompiledFilter> {
        let filter = filter_arg::parse(text).map_err(anyhow::Error::msg)?;
        CompiledFilter::new(&filter, &spec).map_err(|error| anyhow!("{}: {}", error.field, error.description))
    });
    let filter = filter.transpose()?;
    let view = store.view();
    let segments: Vec<&dyn SegmentView> = view.segments().collect();
    let search = |query: &[f32], ef: usize, exact: bool| -> Result<(Vec<Neighbor>, query::PlanReport)> {
        let request = PartitionSearch {
            vector: VECTOR.to_owned(),
            query: query.to_vec(),
            filter: filter.clone(),
            limit: args.limit,
            ef,
            exact,
            ..PartitionSearch::default()
        };
        let result = query::search(&segments, &spec, &request)?;
        let neighbor = |hit: &query::PartialHit| match hit.key {
            Key::Number(row) => Ok(Neighbor { row: u32::try_from(row)?, distance: hit.distance }),
            Key::Text(_) => Err(anyhow!("unexpected text key")),
        };
        Ok((result.hits.iter().map(neighbor).collect::<Result<_>>()?, result.plan))
    };
    input.find_truth(|_, query| Ok(search(query, 0, true)?.0))?;
    let bytes = folder_bytes(folder.path())? as f64;
    let mut lines = Vec::new();
    for ef in &args.ef {
        let mut plan = String::new();
        let mut distances = 0;
        let mut searches = 0u64;
        let search_once = |query: &[f32]| {
            let (neighbors, report) = search(query, *ef, args.exact)?;
            plan = report.step_names();
            searches += 1;
            distances += report.distances;
            Ok(neighbors)
        };
        let line = run_passes(args, input, search_once)?;
        let distances_per_query = distances as f64 / searches.max(1) as f64;
        let bytes_per_vector = bytes / input.records() as f64;
        lines.push(EngineResult { ef: *ef, plan, build_s, bytes_per_vector, distances_per_query, ..line });
        if args.exact {
            break;
        }
    }
    Ok(lines)
}

/// Builds a sealed and indexed segment. Returns the schema, the store and the duration of the index build in
/// seconds.
fn build(args: &EngineArgs, input: &Input, folder: &Path) -> Result<(Arc<CollectionSpec>, Store, f64)> {
    let path = args.records.as_deref();
    let spec = Arc::new(collection_spec(args, input, path)?);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let options = Options { index_threads: args.threads.unwrap_or(cores), ..Options::default() };
    let (store, _) = Store::open(folder, Arc::clone(&spec), options)?;
    let mut records = path.map(open_records).transpose()?;
    let mut index = 0;
    let mut row = 0u64;
    let record_len = input.dims * input.members;
    for vectors in input.vectors.chunks(BATCH * record_len) {
        let mut batch = Vec::with_capacity(BATCH);
        for rows in vectors.chunks_exact(record_len) {
            let mut record = Record::new(row).vector(VECTOR, record_vector(args, rows, input.dims));
            if let Some(records) = &mut records {
                let payload =
                    records.next_row()?.with_context(|| format!("there is no record for vector {row}"))?;
                record.payload = payload.map_err(|invalid| anyhow!(invalid.reason))?;
            }
            batch.push(
                StoredRow::from_domain(&record, &spec).map_err(|error| anyhow!("record {row}: {error:?}"))?,
            );
            row += 1;
        }
        index += 1;
        store.upsert(index, batch)?;
    }
    if let Some(records) = &mut records {
        ensure!(records.next_row()?.is_none(), "the file contains more than {row} records");
    }
    store.publish(index);
    ensure!(store.freeze(index, Vec::new()), "the growing segment is empty");
    store.seal()?;
    let started = Instant::now();
    store.build_graph(&Progress::new())?;
    Ok((spec, store, started.elapsed().as_secs_f64()))
}

fn collection_spec(args: &EngineArgs, input: &Input, records: Option<&Path>) -> Result<CollectionSpec> {
    let mut inference = FieldTypeInference::default();
    if let Some(path) = records {
        let mut records = open_records(path)?;
        while let Some(payload) = records.next_row()? {
            inference.add(&payload.map_err(|invalid| anyhow!(invalid.reason))?);
        }
    }
    let vector = VectorSpec { index: index_kind(args, &input.spec), ..input.spec };
    Ok(CollectionSpec {
        name: "bench".into(),
        vectors: [(VECTOR.to_owned(), vector)].into(),
        fields: inference.types(),
        partitions: 1,
        ..CollectionSpec::default()
    })
}

/// Returns the index settings. Sparse vectors always use an inverted index.
fn index_kind(args: &EngineArgs, vector: &VectorSpec) -> IndexKind {
    if vector.form == VectorForm::Sparse || args.index == IndexName::Flat {
        return IndexKind::Flat;
    }
    let hnsw = Hnsw { m: args.m.into(), ef_construction: args.ef_construction.into(), ..Hnsw::default() };
    match args.quantization {
        _ if !vector.has_codes() => IndexKind::Hnsw(hnsw),
        QuantizationName::None => IndexKind::Hnsw(hnsw),
        QuantizationName::Scalar => IndexKind::Quantized(hnsw, schema::Quantization::Scalar),
        QuantizationName::Binary => IndexKind::Quantized(hnsw, schema::Quantization::Binary),
        QuantizationName::Product => IndexKind::Quantized(hnsw, schema::Quantization::Product),
    }
}

fn folder_bytes(folder: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        bytes += if metadata.is_dir() { folder_bytes(&entry.path())? } else { metadata.len() };
    }
    Ok(bytes)
}
