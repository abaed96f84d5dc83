//! `flotilla collections compact`: removes deleted data from the disks, and waits for the end.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::Args;
use flotilla_client::Options;
use serde_json::json;

use crate::collection_name::{NAME_ID, OptionalCollection};
use crate::output::{self, OutputFormat};
use crate::target::Target;

/// The pause between two calls is a tenth of the elapsed time, within these limits.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// Interval at which the command prints the remaining work.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout of one call. In the last one, the nodes rewrite their logs.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Args, Debug)]
#[command(mut_arg(NAME_ID, |name| name.help("Name of the collection [default: all, including deleted ones]")))]
pub(super) struct CompactArgs {
    #[command(flatten)]
    collection: OptionalCollection,
    /// Return only when the data is gone from all nodes. Without it, the logs can keep some of the data
    #[arg(long)]
    wait: bool,
    /// Start although related collections keep deleted records. The command still names them, and fails
    #[arg(long)]
    force: bool,
    /// Maximum time to wait
    #[arg(long, value_name = "SECONDS", default_value_t = 3_600, requires = "wait")]
    timeout_s: u64,
}

impl CompactArgs {
    pub(super) async fn compact(self, target: &Target, output: OutputFormat) -> anyhow::Result<()> {
        let name = self.collection.given();
        anyhow::ensure!(name != Some(""), "the name is empty; omit it to compact all collections");
        let subject = name.map_or("all collections".to_owned(), |name| format!("collection `{name}`"));
        let hint = if name.is_some() { " (for a deleted collection, omit the name)" } else { "" };
        let failure = format!("cannot compact {subject}{hint}");
        let client = target.client().await?;
        let client = client.with_options(Options { timeout: CALL_TIMEOUT, ..Options::default() });
        let started = Instant::now();
        let mut reported = started;
        let mut progress =
            client.compact_collection(name, None, self.force).await.context(failure.clone())?;
        progress.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
        let mut holders = progress.holders.clone();
        while self.wait && !progress.pending.is_empty() {
            let pending = progress.pending.join("; ");
            anyhow::ensure!(
                started.elapsed().as_secs() < self.timeout_s,
                "the compaction is not complete after {} s (--timeout-s); repeat the command. Remaining: {pending}",
                self.timeout_s
            );
            if reported.elapsed() >= REPORT_INTERVAL {
                eprintln!("waiting: {pending}");
                reported = Instant::now();
            }
            tokio::time::sleep((started.elapsed() / 10).clamp(PAUSE_MIN, PAUSE_MAX)).await;
            progress =
                client.compact_collection(name, Some(progress), self.force).await.context(failure.clone())?;
            holders.append(&mut progress.holders);
        }
        let effect =
            if self.force { "" } else { ". Nothing was erased; --force erases the collection nevertheless" };
        anyhow::ensure!(
            holders.is_empty(),
            "deleted or replaced records remain in `{}`: delete them there, or delete these collections, \
     moments and snapshots, and repeat the command{effect}",
            holders.join("`, `")
        );
        let is_complete = progress.pending.is_empty();
        let text = if is_complete {
            format!("compacted {subject}: no node has its deleted data any more")
        } else {
            format!("started to compact {subject}; use --wait to complete and confirm the removal")
        };
        let document = json!({"collection": name, "complete": is_complete, "pending": progress.pending, "holders": holders});
        output::print(output, &text, &document)
    }
}
