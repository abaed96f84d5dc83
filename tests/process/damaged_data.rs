//! No answer comes from damaged data.

use std::fs::File;
use std::io::{Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use flotilla_proto::v1;
use flotilla_tests::api::{self, Api};
use flotilla_tests::seed::unit_vector;
use flotilla_tests::server::Server;
use flotilla_tests::wait::eventually;

const DIMS: usize = 64;
/// Enough for the codes of exact searches.
const ROWS: u64 = 2_100;
const TIMEOUT: Duration = Duration::from_secs(120);

/// One collection, in which the nearest record of a search is damaged.
#[derive(Clone, Copy, Debug)]
struct Case {
    number: u64,
    is_exact: bool,
    is_zeroed: bool,
    /// Whether the damage follows searches of the running server.
    is_warm: bool,
}

impl Case {
    fn name(self) -> String {
        format!("c{}", self.number)
    }

    fn vector(self, row: u64) -> Vec<f32> {
        unit_vector(self.number * ROWS + row, DIMS)
    }

    async fn load(self, client: &Api) {
        let spec = v1::CollectionSpec { partitions: 1, ..api::collection(&self.name(), DIMS as u32, vec![]) };
        client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
        let record = |row| api::record(api::number_key(row), self.vector(row), vec![]);
        for start in (0..ROWS).step_by(700) {
            client.upsert_records(&self.name(), (start..start + 700).map(record).collect()).await.unwrap();
        }
    }

    async fn wait_for_index(self, client: &Api) {
        let indexed = eventually("the segment has an index", TIMEOUT, async || {
            let status =
                client.collection(v1::GetCollectionRequest { name: self.name() }).await.ok()?.status?;
            (status.segments == 1 && status.growing_records == 0 && status.unindexed_vectors == 0)
                .then_some(())
        });
        indexed.await.unwrap();
    }

    /// Different limits avoid the query cache.
    async fn search(self, client: &Api, limit: u32) -> Result<Option<v1::Key>, tonic::Status> {
        let request =
            v1::SearchRequest { exact: self.is_exact, ..api::search(&self.name(), self.vector(7), limit) };
        Ok(client.search(request).await?.hits.remove(0).record.and_then(|record| record.key))
    }

    fn vector_file(self, data: &Path) -> PathBuf {
        let vector: Vec<u8> = self.vector(7).into_iter().flat_map(f32::to_le_bytes).collect();
        let entries = |folder: PathBuf| {
            std::fs::read_dir(folder).into_iter().flatten().map(|entry| entry.unwrap().path())
        };
        let mut files =
            entries(data.join("partitions")).flat_map(entries).map(|segment| segment.join("vectors.0.f32"));
        let offset = 7 * vector.len();
        let has_vector = |path: &PathBuf| {
            std::fs::read(path).is_ok_and(|bytes| {
                bytes.len() == ROWS as usize * vector.len() && bytes[offset..].starts_with(&vector)
            })
        };
        files.find(has_vector).unwrap()
    }

    /// Changes the file in place, and returns its path.
    fn damage(self, data: &Path) -> PathBuf {
        let path = self.vector_file(data);
        let mut damaged: Vec<u8> = self.vector(7).into_iter().flat_map(f32::to_le_bytes).collect();
        let offset = 7 * damaged.len();
        if self.is_zeroed {
            damaged.fill(0);
        } else {
            // The highest bit of an exponent.
            damaged[3] ^= 0x40;
        }
        let mut file = File::options().write(true).open(&path).unwrap();
        file.seek(SeekFrom::Start(offset as u64)).unwrap();
        file.write_all(&damaged).unwrap();
        path
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn search_that_meets_a_damaged_vector_names_its_file() {
    let dir = crate::folder();
    let case = |number| Case {
        number,
        is_exact: number & 1 > 0,
        is_zeroed: number & 2 > 0,
        is_warm: number & 4 > 0,
    };
    let cases: Vec<Case> = (0..8).map(case).collect();
    let server = Server::start(crate::binary(), dir.path(), &[]).unwrap();
    let client = server.client().await.unwrap();
    for case in &cases {
        case.load(&client).await;
    }
    for case in &cases {
        case.wait_for_index(&client).await;
    }
    server.terminate().unwrap();
    let damaged: Vec<_> = cases.iter().map(|case| (!case.is_warm).then(|| case.damage(dir.path()))).collect();

    let server = Server::start(crate::binary(), dir.path(), &[]).unwrap();
    let client = server.client().await.unwrap();
    for (case, damaged) in cases.into_iter().zip(damaged) {
        for limit in (1..5).filter(|_| case.is_warm) {
            assert_eq!(case.search(&client, limit).await.unwrap(), Some(api::number_key(7)), "{case:?}");
        }
        let file = damaged.unwrap_or_else(|| case.damage(dir.path()));
        let error = case.search(&client, 10).await.expect_err(&format!("{case:?}"));
        assert!(error.message().contains(file.to_str().unwrap()), "{case:?}: {error:?}");
    }
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_that_is_zeroed_after_its_use_is_repaired_or_named() {
    if !cfg!(target_os = "linux") {
        return;
    }
    let dir = crate::folder();
    let server = Server::start(crate::binary(), dir.path(), &[]).unwrap();
    let client = server.client().await.unwrap();
    let files = ["bloom", "graph.0", "vectors.0.f32", "keys", "versions"];
    let case = |number| Case { number, is_exact: false, is_zeroed: true, is_warm: true };
    for number in 0..files.len() as u64 {
        case(number).load(&client).await;
    }
    for (name, case) in files.into_iter().zip((0..).map(case)) {
        case.wait_for_index(&client).await;
        let keys = vec![api::number_key(7)];
        let get = v1::GetRequest { collection: case.name(), keys, ..Default::default() };
        assert_eq!(case.search(&client, 1).await.unwrap(), Some(api::number_key(7)));
        assert_eq!(client.get(get.clone()).await.unwrap().records.len(), 1);

        let file = case.vector_file(dir.path()).with_file_name(name);
        let zeros = vec![0; file.metadata().unwrap().len() as usize];
        File::options().write(true).open(&file).unwrap().write_all(&zeros).unwrap();
        let record = api::record(api::number_key(7), case.vector(7), vec![]);
        if name == "keys" {
            client.upsert_records(&case.name(), vec![record.clone()]).await.expect_err(name);
        }
        let found = case.search(&client, 2).await;
        if matches!(name, "bloom" | "graph.0") {
            assert_eq!(found.unwrap(), Some(api::number_key(7)), "{name}");
            client.upsert_records(&case.name(), vec![record]).await.unwrap();
            assert_eq!(client.count_matching(&case.name(), None).await.unwrap(), ROWS, "{name}");
            assert_eq!(client.get(get).await.unwrap().records.len(), 1, "{name}");
        } else {
            let error = found.expect_err(name);
            assert!(error.message().contains(file.to_str().unwrap()), "{error:?}");
            client.get(get).await.expect_err(name);
        }
    }
    server.terminate().unwrap();
}
