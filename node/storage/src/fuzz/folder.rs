//! A partition's folder with one sealed segment and its graph, intact or damaged.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;
use std::sync::OnceLock;

use flotilla_index::{Progress, Stats};
use flotilla_model::filter::CompiledFilter;
use flotilla_test_env::fuzz::Input;

use super::{DIMS, open, rows, spec};
use crate::manifest::Manifest;
use crate::sealed::{FileEntry, HEADER, HEADER_KIND, SegmentHeader};
use crate::store::segment_dir;
use crate::test_data::{self, TestRandom};
use crate::{Fault, Method, NearestQuery, View};

/// Number of rows in the sample; some of them are deleted.
const ROWS: usize = 32;

/// The sample's files by path, and the results of all reads.
struct IntactSample {
    files: BTreeMap<String, Vec<u8>>,
    results: String,
    number: u64,
}

/// The first byte selects the change. 0: the following bytes damage the sample's files. 1: the same, but the
/// header's checksums are recomputed, except the payload index's. 2: the following bytes replace the header's
/// body.
///
/// **Property.** The store opens or reports damage, and reads return data or report damage, without a panic.
/// The full check finds damage that changes a result, unless the checksums were recomputed.
pub fn segment(bytes: &[u8]) {
    let mut input = Input::new(bytes);
    let change = input.read_u8() % 3;
    let sample = intact_sample();
    let folder = flotilla_test_env::fuzz::temp_folder();
    let dir = folder.path();
    let mut files = sample.files.clone();
    if change < 2 {
        while !input.is_empty() {
            damage(&mut files, &mut input);
        }
    }
    if files.is_empty() {
        return;
    }
    write(dir, &files);
    let segment_path = segment_dir(dir, sample.number);
    match change {
        0 => {}
        1 => correct_checksums(dir, &segment_path),
        _ => HEADER_KIND.write(&segment_path.join(HEADER), input.read_rest()).expect("usable temp folder"),
    }
    if let Ok(header) = SegmentHeader::read(&segment_path) {
        header.write(&segment_path).expect("usable temp folder");
        assert_eq!(SegmentHeader::read(&segment_path).ok(), Some(header));
    }
    let Ok(store) = open(dir) else {
        assert!(files != sample.files || change == 2, "an intact store does not open");
        return;
    };
    let results = read_everything(&store.view());
    if store.verify().is_ok() && change == 0 {
        assert_eq!(results.ok().as_ref(), Some(&sample.results), "the full check missed the damage");
    }
}

/// Damages a bit, a byte or a range, or truncates, extends or removes a file.
fn damage(files: &mut BTreeMap<String, Vec<u8>>, input: &mut Input<'_>) {
    let change = input.read_u8();
    let file_index = input.read_u8();
    let offset = input.read_u16();
    let value = input.read_u8();
    let Some(name) = files.keys().nth(usize::from(file_index) % files.len().max(1)).cloned() else { return };
    let Some(bytes) = files.get_mut(&name).filter(|bytes| !bytes.is_empty()) else { return };
    let offset = usize::from(offset) % bytes.len();
    let end = (offset + usize::from(value) + 1).min(bytes.len());
    match change % 8 {
        0 | 1 => bytes[offset] ^= 1 << (value % 8),
        2 => bytes[offset] = value,
        3 => bytes.truncate(offset),
        4 => bytes[offset..end].fill(if value.is_multiple_of(2) { 0 } else { 0xff }),
        5 => bytes.extend(vec![value; usize::from(value)]),
        6 => bytes[offset..end].copy_from_slice(&vec![value; end - offset]),
        _ => drop(files.remove(&name)),
    }
}

fn write(dir: &Path, files: &BTreeMap<String, Vec<u8>>) {
    for (name, bytes) in files {
        let path = dir.join(name);
        std::fs::create_dir_all(path.parent().unwrap_or(dir)).expect("usable temp folder");
        std::fs::write(path, bytes).expect("usable temp folder");
    }
}

/// Recomputes the lengths and checksums of damaged files, as if they had been written like this.
fn correct_checksums(dir: &Path, segment_path: &Path) {
    if let Ok(mut header) = SegmentHeader::read(segment_path) {
        for entry in header.files.iter_mut().filter(|entry| !entry.name.contains('/')) {
            if let Ok(recomputed) = FileEntry::of(segment_path, &entry.name) {
                *entry = recomputed;
            }
        }
        header.write(segment_path).expect("usable temp folder");
    }
    if let Ok(mut manifest) = Manifest::read(dir) {
        for graph in manifest.segments.iter_mut().flat_map(|segment| &mut segment.graphs) {
            if let Ok(recomputed) = FileEntry::of(segment_path, &graph.file.name) {
                graph.file = recomputed;
            }
        }
        manifest.write(dir).expect("usable temp folder");
    }
}

/// Returns the results of all kinds of reads, as one text.
fn read_everything(view: &View) -> Result<String, Fault> {
    let mut text = String::new();
    let mut rng = TestRandom::new(1);
    let mut append = |value: &dyn std::fmt::Debug| write!(text, "{value:?} ").expect("writable text");
    for segment in view.segments() {
        for row in 0..segment.rows().min(4 * ROWS as u32) + 1 {
            if segment.is_live(row) {
                append(&(segment.key(row)?, segment.version(row), segment.payload(row)?));
                append(&(segment.vector("a", row)?, segment.vector("b", row)?, segment.stored(row)?));
            }
        }
        for item in segment.by_key(None) {
            let (key, row) = item?;
            append(&(row, segment.find(&key)?));
        }
        for depth in 0..3 {
            let filter = CompiledFilter::new(&test_data::filter(&mut rng, depth), &spec());
            let matches = segment.matching(&filter.expect("the sample's filters fit its collection"))?;
            append(&matches.iter().collect::<Vec<u32>>());
            for (vector, dims) in [("a", DIMS), ("b", 2)] {
                for method in [Method::Exact, Method::Codes, Method::Graph { ef: 100 }] {
                    let query = rng.floats(dims);
                    let request = NearestQuery {
                        vector,
                        query: &query,
                        limit: 5,
                        method,
                        rerank_count: None,
                        rows: Some(&matches),
                        distance_max: f32::INFINITY,
                        sums_squares: false,
                    };
                    append(&segment.nearest(&request, &mut Stats::default())?);
                    let request = NearestQuery { rows: None, ..request };
                    append(&segment.nearest(&request, &mut Stats::default())?);
                }
            }
        }
    }
    Ok(text)
}

fn intact_sample() -> &'static IntactSample {
    static SAMPLE: OnceLock<IntactSample> = OnceLock::new();
    SAMPLE.get_or_init(|| {
        let folder = flotilla_test_env::fuzz::temp_folder();
        let dir = folder.path();
        let store = open(dir).expect("an empty store");
        store.upsert(1, rows(ROWS)).expect("rows in memory");
        store.publish(1);
        assert!(store.freeze(1, b"machine".to_vec()));
        store.seal().expect("a segment");
        store.delete(2, &[4.into(), "key-7".into()]).expect("rows in memory");
        store.publish(2);
        assert!(store.freeze(2, b"machine".to_vec()));
        store.seal().expect("a manifest");
        store.build_graph(&Progress::new()).expect("a graph");
        let results = read_everything(&store.view()).expect("nothing is damaged");
        let number = Manifest::read(dir).expect("nothing is damaged").segments[0].number;
        let mut files = BTreeMap::new();
        read_files(dir, "", &mut files);
        IntactSample { files, results, number }
    })
}

fn read_files(dir: &Path, subfolder: &str, files: &mut BTreeMap<String, Vec<u8>>) {
    for entry in std::fs::read_dir(dir.join(subfolder)).expect("usable temp folder") {
        let name = entry.expect("usable temp folder").file_name().to_string_lossy().into_owned();
        let path = if subfolder.is_empty() { name } else { format!("{subfolder}/{name}") };
        if dir.join(&path).is_dir() {
            read_files(dir, &path, files);
        } else {
            files.insert(path.clone(), std::fs::read(dir.join(&path)).expect("a file"));
        }
    }
}

/// Returns the manifest and the body of the segment's header, for the corpora.
pub fn samples() -> [Vec<u8>; 2] {
    let sample = intact_sample();
    let header = sample.files.iter().find(|(name, _)| name.ends_with(HEADER)).expect("a segment");
    [sample.files["MANIFEST"].clone(), header.1[crate::stamped_file::HEADER_BYTES..].to_vec()]
}
