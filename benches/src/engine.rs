//! `flotilla-bench engine`: measures the vector index alone, in this process.
//!
//! It builds an index over the vectors of a file, searches it with the queries of another file, and prints
//! one JSON line per `ef` with recall and queries per second. The results contain no cost of network, log or
//! records, so they are the upper limit of the whole system. With `--records` the benchmark builds a sealed
//! segment with payloads and searches it like a partition, optionally with a filter
//! ([`segment`](super::segment)). The same applies to sparse vectors and multi vectors, which the index alone
//! does not support.

use std::time::Instant;

use anyhow::Result;
use flotilla_node::env::SegmentFile;
use flotilla_node::index::hnsw::HnswBuildParams;
use flotilla_node::index::{
    BuildInput, Clusters, Effort, FlatIndex, Lsh, Neighbor, Progress, Quantization, QuantizedGraph, Stats,
    VectorIndex, VectorQuery, lsh, quantized_graph,
};
use flotilla_node::storage::vectors;

use super::engine_args::{EngineArgs, FormName, IndexName, QuantizationName};
use super::input::Input;
use super::passes::{EngineResult, run_passes};

/// Runs the benchmark and prints the results.
///
/// # Errors
/// Returns an error if a file cannot be read or the files do not match.
pub fn run(args: EngineArgs) -> Result<()> {
    let mut input = Input::read(&args)?;
    if args.records.is_some() || args.form != FormName::Dense {
        return super::segment::measure_segment(&args, &mut input)?.iter().try_for_each(EngineResult::print);
    }
    input.find_truth(|input, query| exact_neighbors(input, query, args.limit))?;
    if args.exact || args.index == IndexName::Flat {
        measure::<FlatIndex>(&args, &input, &())
    } else if args.index == IndexName::Lsh {
        measure::<Lsh>(&args, &input, &lsh::LshBuildParams::default())
    } else if matches!(args.quantization, QuantizationName::Binary) {
        measure::<Clusters>(&args, &input, &())
    } else {
        measure::<QuantizedGraph>(&args, &input, &params(&args))
    }
}

/// Returns the nearest rows by an exact scan.
fn exact_neighbors(input: &Input, query: &[f32], limit: usize) -> Result<Vec<Neighbor>> {
    let rows = input.rows()?;
    let distance = vectors::distance(&input.spec);
    Ok(VectorQuery::new(rows, distance, query).exact(limit))
}

fn params(args: &EngineArgs) -> quantized_graph::GraphBuildParams {
    let graph =
        HnswBuildParams { m: args.m, ef_construction: args.ef_construction, seed: HnswBuildParams::SEED };
    let quantization = match args.quantization {
        // `binary` has no graph.
        QuantizationName::None | QuantizationName::Binary => Quantization::None,
        QuantizationName::Scalar => Quantization::Scalar,
        QuantizationName::Product => Quantization::Product,
    };
    quantized_graph::GraphBuildParams { graph, quantization }
}

fn measure<I: VectorIndex>(args: &EngineArgs, input: &Input, params: &I::Params) -> Result<()> {
    let rows = input.rows()?;
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let started = Instant::now();
    let distance = vectors::distance(&input.spec);
    let index = I::build(
        BuildInput { rows, distance, threads: args.threads.unwrap_or(cores), progress: &Progress::new() },
        params,
    )?;
    let build_s = started.elapsed().as_secs_f64();
    // A node searches the file of an index, and not the result of its build.
    let temporary = tempfile::NamedTempFile::new()?;
    std::fs::write(&temporary, index.to_bytes())?;
    let file = SegmentFile::open(temporary.path())?;
    file.request_huge_pages();
    let index = I::open(file.bytes())?;
    let bytes = (input.vectors.len() * size_of::<f32>() + file.len()) as f64;
    for ef in &args.ef {
        let line = EngineResult {
            build_s,
            bytes_per_vector: bytes / rows.len() as f64,
            ..measure_searches(args, input, &index, *ef)?
        };
        line.print()?;
        if args.exact {
            break;
        }
    }
    Ok(())
}

fn measure_searches<I: VectorIndex>(
    args: &EngineArgs,
    input: &Input,
    index: &I,
    ef: usize,
) -> Result<EngineResult> {
    let rows = input.rows()?;
    let distance = vectors::distance(&input.spec);
    let mut stats = Stats::default();
    let rerank_count = args.oversampling.map(|times| (args.limit as f64 * f64::from(times)).ceil() as usize);
    let effort = Effort { width: ef.max(rerank_count.unwrap_or(0)), rerank_count };
    let search = |query: &[f32]| {
        let query = VectorQuery::new(rows, distance, query);
        Ok(index.search(&query, args.limit, effort, &mut stats))
    };
    let line = run_passes(args, input, search)?;
    let searches = (input.queries.len() * (args.passes + 1)) as f64;
    Ok(EngineResult { ef, distances_per_query: stats.distances as f64 / searches, ..line })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine_args::{DatatypeName, DistanceName};

    fn npy(kind: &str, rows: usize, columns: usize, body: Vec<u8>) -> Vec<u8> {
        let header =
            format!("{{'descr': '{kind}', 'fortran_order': False, 'shape': ({rows}, {columns}), }}\n");
        [b"\x93NUMPY\x01\x00", &(header.len() as u16).to_le_bytes()[..], header.as_bytes(), &body].concat()
    }

    /// Points on a circle, so that the nearest neighbors of row i are i, i+1 and i-1.
    fn files(folder: &std::path::Path) -> EngineArgs {
        let circle: Vec<u8> = (0..64)
            .map(|i| i as f32 * std::f32::consts::TAU / 64.0)
            .flat_map(|angle| [angle.cos().to_le_bytes(), angle.sin().to_le_bytes()].concat())
            .collect();
        let truth: Vec<u8> = (0..64i64)
            .flat_map(|i| [i, (i + 1) % 64, (i + 63) % 64])
            .flat_map(|row| row.to_le_bytes())
            .collect();
        std::fs::write(folder.join("v.npy"), npy("<f4", 64, 2, circle)).unwrap();
        std::fs::write(folder.join("t.npy"), npy("<i8", 64, 3, truth)).unwrap();
        EngineArgs {
            vectors: folder.join("v.npy"),
            queries: folder.join("v.npy"),
            truth: Some(folder.join("t.npy")),
            limit: 3,
            ef: vec![10, 20],
            oversampling: None,
            m: 8,
            ef_construction: 50,
            distance: DistanceName::Cosine,
            threads: Some(1),
            quantization: QuantizationName::Scalar,
            index: IndexName::Hnsw,
            datatype: DatatypeName::F32,
            form: FormName::Dense,
            members: 4,
            exact: false,
            passes: 1,
            records: None,
            filter: None,
        }
    }

    #[test]
    fn small_exact_set_has_full_recall() {
        let folder = tempfile::tempdir().unwrap();
        for distance in [DistanceName::Cosine, DistanceName::Dot, DistanceName::Euclidean] {
            let args = EngineArgs { distance, ..files(folder.path()) };
            let input = Input::read(&args).unwrap();
            let rows = input.rows().unwrap();
            let distance = vectors::distance(&input.spec);
            let graph =
                QuantizedGraph::build(BuildInput::new(rows, distance, &Progress::new()), &params(&args))
                    .unwrap();
            assert_eq!(measure_searches(&args, &input, &graph, 20).unwrap().recall, 1.0);
            let flat = FlatIndex::build(BuildInput::new(rows, distance, &Progress::new()), &()).unwrap();
            assert_eq!(measure_searches(&args, &input, &flat, 0).unwrap().recall, 1.0);
        }
    }

    #[test]
    fn every_index_and_datatype_is_measured() {
        let folder = tempfile::tempdir().unwrap();
        let args = files(folder.path());
        for (index, datatype) in [
            (IndexName::Hnsw, DatatypeName::F16),
            (IndexName::Flat, DatatypeName::I8),
            (IndexName::Lsh, DatatypeName::F32),
            (IndexName::Flat, DatatypeName::Bit),
        ] {
            let args = EngineArgs { index, datatype, ..args.clone() };
            let input = Input::read(&args).unwrap();
            let distance = vectors::distance(&input.spec);
            let flat =
                FlatIndex::build(BuildInput::new(input.rows().unwrap(), distance, &Progress::new()), &())
                    .unwrap();
            assert!(
                measure_searches(&args, &input, &flat, 0).unwrap().recall > 0.9,
                "{index:?} {datatype:?}"
            );
            run(args).unwrap();
        }
    }

    #[test]
    fn sparse_and_multi_vectors_are_measured_as_segment() {
        let folder = tempfile::tempdir().unwrap();
        for (form, index) in [
            (FormName::Sparse, IndexName::Hnsw),
            (FormName::Multi, IndexName::Hnsw),
            (FormName::Multi, IndexName::Flat),
        ] {
            // The truth comes from an exact scan.
            let args = EngineArgs { form, index, truth: None, ..files(folder.path()) };
            let mut input = Input::read(&args).unwrap();
            let records = if form == FormName::Multi { 16 } else { 64 };
            assert_eq!((input.records(), input.queries.len()), (records, records));
            let lines = super::super::segment::measure_segment(&args, &mut input).unwrap();
            assert!(lines.iter().all(|line| line.recall == 1.0), "{form:?}: {lines:?}");
        }
        let invalid = EngineArgs { form: FormName::Multi, members: 5, truth: None, ..files(folder.path()) };
        let error = run(invalid).unwrap_err().to_string();
        assert!(error.contains("not multiples of 5"), "{error}");
        let with_lsh = EngineArgs { form: FormName::Sparse, index: IndexName::Lsh, ..files(folder.path()) };
        assert!(run(with_lsh).unwrap_err().to_string().contains("lsh"));
    }

    #[test]
    fn missing_truth_is_computed_by_scan() {
        let folder = tempfile::tempdir().unwrap();
        let args = EngineArgs { truth: None, ..files(folder.path()) };
        let mut input = Input::read(&args).unwrap();
        input.find_truth(|input, query| exact_neighbors(input, query, args.limit)).unwrap();
        assert!(input.queries.iter().all(|query| query.truth_len() == args.limit));
        let rows = input.rows().unwrap();
        let distance = vectors::distance(&input.spec);
        let flat = FlatIndex::build(BuildInput::new(rows, distance, &Progress::new()), &()).unwrap();
        assert_eq!(measure_searches(&args, &input, &flat, 0).unwrap().recall, 1.0);
    }

    #[test]
    fn segment_is_searched_with_filter() {
        let folder = tempfile::tempdir().unwrap();
        let records = folder.path().join("r.jsonl");
        let lines: Vec<String> = (0..64).map(|row| format!("{{\"row\":{row}}}\n")).collect();
        std::fs::write(&records, lines.concat()).unwrap();
        let args = files(folder.path());
        let inner: Vec<u8> = (0..64).flat_map(|_| [30i64, 31, 32]).flat_map(i64::to_le_bytes).collect();
        std::fs::write(folder.path().join("t.npy"), npy("<i8", 64, 3, inner)).unwrap();
        let filter = Some("30 <= row < 33".to_owned());
        let args = EngineArgs { records: Some(records), filter, ..args };
        let mut input = Input::read(&args).unwrap();
        let lines = super::super::segment::measure_segment(&args, &mut input).unwrap();
        assert_eq!(lines.len(), 2);
        assert!(lines.iter().all(|line| line.recall == 1.0 && line.plan == "exact"), "{lines:?}");
        assert!(run(EngineArgs { filter: Some("{".into()), ..args }).is_err());
    }

    #[test]
    fn mismatched_files_are_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let args = files(folder.path());
        assert!(run(EngineArgs { limit: 4, ..args.clone() }).is_err(), "the truth has 3 columns");
        assert!(run(EngineArgs { queries: folder.path().join("t.npy"), ..args.clone() }).is_err(), "dims");
        assert!(
            run(EngineArgs { truth: Some(folder.path().join("v.npy")), ..args.clone() }).is_err(),
            "floats"
        );
        assert!(run(EngineArgs { passes: 0, ..args.clone() }).is_err());
        let records = folder.path().join("r.jsonl");
        std::fs::write(&records, "{\"a\":1}\n".repeat(63)).unwrap();
        let error = run(EngineArgs { records: Some(records), ..args }).unwrap_err().to_string();
        assert!(error.contains("no record for vector 63"), "{error}");
    }
}
