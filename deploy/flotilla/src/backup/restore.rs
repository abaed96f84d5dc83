//! `flotilla restore`: restores collections into a running server or into a data folder.

use std::cell::OnceCell;

use anyhow::Context as _;
use clap::Args;
use flotilla_backup::{
    Connection, Omissions, Repository, RestoreOptions, RestorePoint, Restored, Timeline, wait_for_replicas,
};
use flotilla_cli::collection_name::{CollectionList, GROUP_ID};
use flotilla_cli::output::{counted, time_text};
use flotilla_cli::progress::Progress;
use flotilla_cli::target::{self, Target};
use flotilla_model::schema::datetime_text_micros;
use flotilla_proto::server_files::key_files;
use flotilla_proto::v1::ConsistentCut;
use serde_json::json;

use super::apply_files::ApplyFilesArgs;
use super::arguments::with_progress;
use super::{SourceArgs, scratch_folder, warn_about_unusable_markers};

/// Distance between `--at` and the restored state from which the command warns.
const GAP_SECONDS_MIN: u64 = 60;

/// Arguments of `flotilla restore`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla restore --from file:///var/backups/flotilla                      the newest state of all collections
  flotilla restore --from s3://acme-backups/prod --at 2026-12-21T10:00:00Z --to http://router:15010
  flotilla restore --from s3://acme-backups/prod --collection docs --as docs_old --partitions 8
  flotilla restore --from s3://acme-backups/prod --data ./data              into a folder, which may be new or open
  flotilla restore --from ./backups --apply-keys keys.json --apply-settings flotilla.yaml --no-collections

A restore never changes an existing collection. Each collection appears whole, after its content digest has been checked. After an
interruption, run the same command with the printed time as --at: it continues.")]
pub struct RestoreArgs {
    /// Id of the backup [default: the newest state]
    #[arg(long, value_name = "ID", conflicts_with = "at")]
    backup: Option<String>,
    /// Restore the last backup or marker at or before this time, such as 2026-12-21T10:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    at: Option<u64>,
    /// Id of the cluster whose state to restore, if the repository has the backups of several
    #[arg(long, value_name = "ID", conflicts_with = "backup")]
    cluster: Option<String>,
    #[command(flatten)]
    collection: CollectionList,
    /// Restore a single collection under this name, without its aliases
    #[arg(long = "as", value_name = "NAME")]
    name: Option<String>,
    /// Number of partitions. With another number than in the backup, the indexes are built again [default: as
    /// in the backup]
    #[arg(long, value_name = "NUMBER")]
    partitions: Option<u32>,
    /// Number of replicas of each partition [default: as in the backup]
    #[arg(long = "replicas", value_name = "NUMBER")]
    replication_factor: Option<u32>,
    /// Return as soon as each partition has one replica
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    files: ApplyFilesArgs,
    /// Let the server run the stored syncs from PostgreSQL again for the restored collections, with new slots
    #[arg(long, conflicts_with_all = ["name", "no_collections"])]
    apply_syncs: bool,
    /// Only apply the keys or the settings, without a server
    #[arg(long, requires = "files", conflicts_with_all = [GROUP_ID, "name", "partitions", "replication_factor", "data"])]
    no_collections: bool,
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    target: Target,
}

fn parse_time(text: &str) -> Result<u64, String> {
    let micros = datetime_text_micros(text).and_then(|micros| u64::try_from(micros).ok());
    Ok(micros.ok_or("must be a time after 1970, such as 2026-12-21T10:00:00Z")? / 1_000)
}

impl RestoreArgs {
    /// Runs the command.
    pub fn run(self) -> anyhow::Result<()> {
        target::run(0, async {
            let repository = self.source.open().await?;
            let point = self.select_point(&repository).await?;
            let cut = point.manifest(&repository).await?.cut;
            // Invalid files fail the command before any change.
            self.files.prepare(&cut.server_files)?;
            let mut restored = Vec::new();
            if !self.no_collections {
                let client = self.target.client_with_models(&[]).await?;
                let server = Connection::new(client.clone(), self.source.repository.timeout);
                restored = self.restore(&server, &repository, &point).await?;
                if self.apply_syncs {
                    let names: Vec<&str> = restored.iter().map(|restored| restored.name.as_str()).collect();
                    flotilla_cli::sync::restore(&client, &cut.syncs, &names).await?;
                } else if !cut.syncs.is_empty() {
                    eprintln!("note: the backup also contains syncs, which only --apply-syncs restores");
                }
            }
            self.finish(&point, &cut, &restored)
        })
    }

    async fn select_point(&self, repository: &Repository) -> anyhow::Result<RestorePoint> {
        let mut timeline = Timeline::read(repository).await?;
        if let Some(cluster) = &self.cluster {
            timeline = timeline.of_cluster(cluster);
            anyhow::ensure!(
                !timeline.backups.is_empty(),
                "--cluster: the repository has no backup of `{cluster}`; see `flotilla backup list`"
            );
        }
        let at = self.at.unwrap_or(u64::MAX);
        let point = match &self.backup {
            Some(id) => timeline.backup(id)?,
            None => timeline.at(at, &self.collection.names())?,
        };
        let markers = counted(point.marker_count() as u64, "marker");
        let time = time_text(point.time_ms);
        eprintln!("restoring the state at {time}: backup {} and {markers}", point.backup);
        if let Some(seconds @ GAP_SECONDS_MIN..) = self.at.map(|at| (at - point.time_ms) / 1_000) {
            eprintln!(
                "warning: this state is {seconds} s older than --at; the repository has none in between"
            );
        }
        if self.backup.is_none() {
            warn_about_unusable_markers(timeline.unusable_markers(&point, at));
        }
        Ok(point)
    }

    async fn restore(
        &self,
        server: &Connection,
        repository: &Repository,
        point: &RestorePoint,
    ) -> anyhow::Result<Vec<Restored>> {
        // Most restores need no temporary folder, and containers often have none.
        let scratch = scratch_folder();
        let options = RestoreOptions {
            collections: self.collection.names(),
            name: self.name.clone(),
            partitions: self.partitions,
            replication_factor: self.replication_factor,
            scratch: scratch.as_ref().ok().map(|folder| folder.path().to_owned()),
        };
        let restored = with_progress("restore", async |progress| {
            flotilla_backup::restore(server, repository, point, &options, progress).await
        })
        .await?;
        if !self.no_wait {
            let display = OnceCell::new();
            wait_for_replicas(server, &restored, |present, wanted| {
                display.get_or_init(|| Progress::new("replicate", wanted).with_noun("replicas")).set(present)
            })
            .await?;
            display.get().inspect(|display| display.clear());
        }
        Ok(restored)
    }

    /// Applies the files, and prints the result.
    fn finish(&self, point: &RestorePoint, cut: &ConsistentCut, restored: &[Restored]) -> anyhow::Result<()> {
        let mut text = String::new();
        let mut collections = Vec::new();
        for Restored { name, records, digest, partitions, has_existed, earlier_state_ms, warnings } in
            restored
        {
            let earlier_state = earlier_state_ms.map(time_text);
            if let Some(time) = &earlier_state {
                eprintln!(
                    "warning: {name}: it was not available for this backup, so it has its state at {time}"
                );
            }
            warnings.iter().for_each(|warning| eprintln!("warning: {name}: {warning}"));
            text += &if *has_existed {
                format!(
                    "skipped {name}: an earlier run has restored it; delete it first to undo later writes\n"
                )
            } else {
                format!(
                    "restored {name}: {}, {}{}\n",
                    counted(*records, "record"),
                    counted((*partitions).into(), "partition"),
                    digest.as_ref().map(|digest| format!(", digest {digest}")).unwrap_or_default()
                )
            };
            collections.push(json!({ "name": name, "records": records, "partitions": partitions, "digest": digest, "skipped": has_existed, "earlier_state": earlier_state }));
        }
        let time = time_text(point.time_ms);
        text += &format!("state at {time}\n");
        let mut document = json!({ "time": time, "backup": point.backup, "markers": point.marker_count(), "collections": collections });
        // The files are read again, because a key may have been revoked during a long restore.
        self.files.prepare(&cut.server_files)?.apply(&mut text, &mut document)?;
        if !key_files(&cut.server_files).is_empty() && document.get("added_keys").is_none() {
            eprintln!("note: the backup also contains API keys, which only --apply-keys restores");
        }
        self.source.print(&text, &document)?;
        let mut missing = Omissions::of(cut);
        missing.0.retain(|omitted| {
            omitted.state_ms == 0 && self.collection.names().is_empty() && !self.no_collections
        });
        missing.check().context("the other collections are restored, but the backup has no state of some")
    }
}
