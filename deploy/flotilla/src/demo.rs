//! `flotilla demo`: a five-minute tour. It generates an inventory of virtual machines, imports it into a
//! temporary folder, runs four queries, waits for the index, restarts from disk and compares the results.
//!
//! The demo uses the public client. A difference after the restart is an error, with exit code 1.

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use flotilla_cli::import::send::upsert;
use flotilla_cli::progress::Progress;
use flotilla_cli::target;
use flotilla_cli::{shell, terminal};
use flotilla_client::{Client, WriteMode};
use flotilla_model::schema::{CollectionSpec, Distance, FieldType, IndexKind, VectorSpec};
use flotilla_node::env::clock;
use futures::{StreamExt as _, TryStreamExt as _};

use crate::config::Config;
use crate::embedded::{Embedded, Options};
use crate::{lifecycle, up};

pub mod inventory;
mod queries;
pub mod text_vector;

use inventory::{HOSTS, Inventory, VCENTERS};
use queries::QueryResults;
use smart_default::SmartDefault;

const COLLECTION: &str = "vms";
const ROWS: u64 = 50_000;
const SEED: u64 = 20_260_101;
const BATCH: usize = 500;
const CONCURRENT_UPSERTS: usize = 4;
/// Timeout for progress of the index.
const INDEX_STALL_TIMEOUT: Duration = Duration::from_secs(300);

/// Arguments of `flotilla demo`.
#[derive(Args, Debug, SmartDefault)]
#[command(after_help = "Examples:
  flotilla demo                       50,000 machines in a temporary folder, which is removed at the end
  flotilla demo --rows 2000           a shorter demo
  flotilla demo --keep --port 15002   keeps the folder and serves it, with the console, until Ctrl-C")]
pub struct DemoArgs {
    /// Keep the folder, and serve it until Ctrl-C
    #[arg(long)]
    keep: bool,
    /// Number of virtual machines to generate
    #[arg(long, value_name = "N", default_value_t = ROWS, value_parser = clap::value_parser!(u64).range(100..=5_000_000))]
    #[default(ROWS)]
    rows: u64,
    /// Port to serve on; 0 selects a free port
    #[arg(long, default_value_t = 0)]
    port: u16,
}

impl DemoArgs {
    /// Runs the demo to its end, or until Ctrl-C with `--keep`. Fails if results differ after the restart.
    pub fn run(self) -> anyhow::Result<()> {
        target::run(0, self.demo())
    }

    async fn demo(self) -> anyhow::Result<()> {
        let temporary = tempfile::Builder::new().prefix("flotilla-demo-").tempdir()?;
        let folder = temporary.path().to_owned();
        print_text(&format!("Flotilla demo. Data in {}", folder.display()))?;
        let running = self.start(&folder).await?;
        let client = running.client();
        self.import(&client).await?;
        print_text("\nRecords are searchable as soon as their batch is acknowledged:")?;
        print_text(&QueryResults::run(&client).await?.tables())?;
        wait_for_index(&client, self.rows).await?;
        let before = QueryResults::run(&client).await?;
        print_text(&format!("With all vectors indexed: {}", before.times()))?;
        running.stop().await.context("stopping")?;
        let running = self.reopen(&folder, &before).await?;
        if self.keep {
            return serve_on(running, &temporary.keep()).await;
        }
        running.stop().await.context("stopping")?;
        if cfg!(debug_assertions) {
            print_text("\nThis build is only partly optimized. For production, run: cargo build --release")?;
        }
        print_text(&format!("{NEXT_STEPS}\n  {} demo --keep --port 15002", program()))
    }

    async fn start(&self, folder: &Path) -> anyhow::Result<Embedded> {
        let mut config = Config::default();
        config.server.port = self.port;
        let listen = SocketAddr::new(config.server.bind, config.server.port);
        up::start(Options::from_config(&config, folder)?, listen, folder).await
    }

    async fn import(&self, client: &Client) -> anyhow::Result<()> {
        client.create_collection(&collection(COLLECTION)).await?;
        let rows = self.rows;
        print_text(&format!(
            "\nImporting an inventory: {VCENTERS} vCenters, {HOSTS} hosts, {rows} virtual machines"
        ))?;
        let progress = Progress::new("import", self.rows);
        let mut records = Inventory::new(SEED, self.rows).records();
        let batches = std::iter::from_fn(|| {
            let batch: Vec<_> = records.by_ref().take(BATCH).collect();
            (!batch.is_empty()).then_some(batch)
        });
        let progress = &progress;
        let upserts = futures::stream::iter(batches).map(|batch| async move {
            let count = batch.len() as u64;
            upsert(client, COLLECTION, &batch, WriteMode::Upsert, Duration::ZERO).await?;
            progress.advance(count);
            anyhow::Ok(())
        });
        upserts.buffer_unordered(CONCURRENT_UPSERTS).try_collect::<()>().await?;
        progress.finish();
        Ok(())
    }

    async fn reopen(&self, folder: &Path, before: &QueryResults) -> anyhow::Result<Embedded> {
        let started = clock::now();
        let running = self.start(folder).await.context("restarting")?;
        let client = running.client();
        let count = client.count(COLLECTION, None).await?.count;
        let seconds = started.elapsed().as_secs_f64();
        print_text(&format!("Restarted from disk: {count} records are available after {seconds:.2} s"))?;
        ensure!(count == self.rows, "{} records were acknowledged, but only {count} exist", self.rows);
        let after = QueryResults::run(&client).await?;
        before.compare(&after).context("the results after the restart differ")?;
        print_text("All queries return the same results as before the restart.")?;
        Ok(running)
    }
}

const NEXT_STEPS: &str = "
Continue with your own data folder:
  flotilla up --data ./data
  flotilla import --collection docs --records docs.jsonl --vectors docs.npy --key id --create
  flotilla search --collection docs --vector-file docs.npy --row 0 --with-payload

To explore this inventory in the console, at http://127.0.0.1:15002/dashboard/, run:";

/// Returns the command that has started this program. After `cargo run`, `flotilla` is not in the `PATH`.
fn program() -> String {
    let path = std::env::args_os().next().unwrap_or_else(|| "flotilla".into());
    let path = path.to_string_lossy();
    if path.chars().all(|c| c.is_alphanumeric() || "/._-".contains(c)) {
        path.into_owned()
    } else {
        format!("'{}'", path.replace('\'', r"'\''"))
    }
}

/// The collection of the demo: a vector of the description, and the fields for filters.
pub fn collection(name: &str) -> CollectionSpec {
    use FieldType::{Datetime, Integer, Keyword};
    let vector = VectorSpec::new(text_vector::DIMS as u32, Distance::Cosine, IndexKind::default());
    let keywords = [
        "name",
        "vcenter",
        "datacenter",
        "cluster",
        "host",
        "power_state",
        "guest_os",
        "ip",
        "tags",
        "tools_version",
        "owner",
        "hardware.firmware",
    ];
    let integers = ["cpu", "memory_mb", "disk_gb", "hardware.version"];
    let fields = keywords.map(|path| (path, Keyword)).into_iter();
    let fields = fields.chain(integers.map(|path| (path, Integer)));
    let fields = fields.chain([("created", Datetime), ("description", FieldType::TEXT)]);
    CollectionSpec {
        name: name.to_owned(),
        vectors: [("default".to_owned(), vector)].into(),
        fields: fields.map(|(path, kind)| (path.to_owned(), kind)).collect(),
        partitions: flotilla_model::limits::PARTITIONS_DEFAULT,
        ..Default::default()
    }
}

/// Waits until all vectors are indexed.
async fn wait_for_index(client: &Client, rows: u64) -> anyhow::Result<()> {
    let progress = Progress::new("index", rows);
    let mut ticks = tokio::time::interval(Duration::from_millis(200));
    let mut last_progress = clock::now();
    loop {
        ticks.tick().await;
        let (_, status) = client.get_collection(COLLECTION).await?;
        let indexed = (status.index_progress.clamp(0.0, 1.0) * rows as f64) as u64;
        if indexed != progress.done() {
            last_progress = clock::now();
        }
        progress.set(indexed);
        if status.index_progress >= 1.0 {
            progress.finish();
            return Ok(());
        }
        let seconds = INDEX_STALL_TIMEOUT.as_secs();
        ensure!(last_progress.elapsed() < INDEX_STALL_TIMEOUT, "indexing made no progress for {seconds} s");
    }
}

async fn serve_on(running: Embedded, folder: &Path) -> anyhow::Result<()> {
    let stop = lifecycle::stop_signal()?;
    // The demo has no files to reload, but SIGHUP must not kill any server.
    let _reloads = flotilla_platform::process::reload_signal()?;
    let address = running.address().map_or(String::new(), |address| format!("http://{address}"));
    print_text(&format!(
        "\nflotilla ready on {address}, data in {}
Open the console in a browser: {address}/dashboard/
Or try, in another terminal:
  flotilla search --to {address} --collection {COLLECTION} --key vm-000042 --filter 'cpu >= 8' --with-payload
  flotilla count --to {address} --collection {COLLECTION} --filter 'power_state = \"on\"'
Ctrl-C stops it; `flotilla up {}` serves the folder again.",
        folder.display(),
        shell::option("--data", &folder.to_string_lossy())
    ))?;
    stop.await;
    running.stop().await.context("stopping")
}

fn print_text(text: &str) -> anyhow::Result<()> {
    let mut out = terminal::stdout();
    writeln!(out, "{text}")?;
    Ok(out.flush()?)
}
