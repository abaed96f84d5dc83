//! `flotilla backup`: creates, lists, verifies and deletes backups. [`restore`] contains `flotilla restore`,
//! and [`schedule`] the automatic backups of servers.

mod apply_files;
mod arguments;
pub mod restore;
pub mod schedule;

use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::{Args, Subcommand};
use flotilla_backup::{
    BackupSummary, CreateOptions, Deleted, DeletionMode, Omissions, Repository, Retention, Timeline,
    collection_totals,
};
use flotilla_cli::collection_name::CollectionList;
use flotilla_cli::output::{self, counted, size_text, time_text};
use flotilla_cli::table::{Align, Table};
use flotilla_cli::{datetime, target};
use flotilla_proto::v1::OmittedCollection;
use serde_json::json;

use self::arguments::{DestinationArgs, RepositoryArgs, with_progress};

/// Arguments of `flotilla backup`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla backup create --into ./backups
  flotilla backup list --from s3://acme-backups/prod
  flotilla backup prune --from s3://acme-backups/prod --keep-daily 7 --keep-weekly 4

A repository is a folder, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH. This process accesses it, with the
standard environment variables of its provider, such as AWS_ACCESS_KEY_ID. `flotilla restore` restores a backup.")]
pub struct BackupArgs {
    #[command(subcommand)]
    action: BackupAction,
}

#[derive(Subcommand, Debug)]
enum BackupAction {
    /// Copies all or some collections at one instant, while the server runs. Sends only data that the
    /// repository lacks
    #[command(after_help = "Examples:
  flotilla backup create --into ./backups
  flotilla backup create --into s3://acme-backups/prod --to router:15010 --key-file backup.key
  flotilla backup create --into gs://acme-backups/prod --collection docs --bytes-per-second 50000000

After an interruption, run it again: it reuses the data that it has sent. If a collection has a partition without a leader, a backup
of all collections contains the others and the last stored state of this one, and the exit code is 1.")]
    Create {
        #[command(flatten)]
        destination: DestinationArgs,
        #[command(flatten)]
        collection: CollectionList,
        /// Also send the data that the repository has. This replaces damaged objects
        #[arg(long)]
        resend: bool,
        /// Continue the backups of the server that this restored one replaces. Restores then return the data
        /// of this server
        #[arg(long)]
        take_over: bool,
        #[command(flatten)]
        repository: RepositoryArgs,
    },
    /// Lists the backups, and the times to which they can be restored
    #[command(after_help = "Examples:\n  flotilla backup list --from file:///var/backups/flotilla")]
    List(SourceArgs),
    /// Shows the collections of a backup, with their content digests
    #[command(after_help = "Examples:
  flotilla backup show --from file:///var/backups/flotilla
  flotilla backup show 20261221T100000.123Z-5f3a --from file:///var/backups/flotilla --file keys.json")]
    Show {
        /// Id of the backup [default: the newest]
        id: Option<String>,
        /// Print this file of the server instead: settings.env, router.env or keys.json
        #[arg(long, value_name = "NAME")]
        file: Option<String>,
        #[command(flatten)]
        source: SourceArgs,
    },
    /// Reads and checks all data of a backup and of the markers after it. Exits with 1 if any is damaged
    #[command(after_help = "Examples:\n  flotilla backup verify --from file:///var/backups/flotilla --deep")]
    Verify {
        /// Id of the backup [default: the newest]
        id: Option<String>,
        /// Also open each partition in a temporary folder (TMPDIR), and compare its content digest
        #[arg(long)]
        deep: bool,
        #[command(flatten)]
        source: SourceArgs,
    },
    /// Deletes backups, and the data that no other backup needs
    #[command(
        after_help = "Examples:\n  flotilla backup delete 20261221T100000.123Z-5f3a --from file:///var/backups/flotilla"
    )]
    Delete {
        /// Ids of the backups
        #[arg(required = true)]
        id: Vec<String>,
        #[command(flatten)]
        mode: DeletionArgs,
        #[command(flatten)]
        source: SourceArgs,
    },
    /// Deletes all backups that no --keep option selects. The newest backup of each cluster always stays
    #[command(after_help = "Examples:
  flotilla backup prune --from file:///var/backups/flotilla --keep-daily 7 --keep-weekly 4 --dry-run")]
    Prune {
        #[command(flatten)]
        keep: KeepArgs,
        /// Keep the markers of this time before the newest state, and the backups that they need
        #[arg(long, value_name = "TIME", default_value = "48h", value_parser = datetime::span)]
        keep_markers: Duration,
        #[command(flatten)]
        mode: DeletionArgs,
        #[command(flatten)]
        source: SourceArgs,
    },
}

#[derive(Args, Debug)]
#[group(required = true, multiple = true)]
struct KeepArgs {
    /// Keep this many of the newest backups
    #[arg(long, value_name = "NUMBER")]
    keep_last: Option<usize>,
    /// Keep the last backup of this many days (UTC) with backups
    #[arg(long, value_name = "NUMBER")]
    keep_daily: Option<usize>,
    /// Keep the last backup of this many weeks with backups
    #[arg(long, value_name = "NUMBER")]
    keep_weekly: Option<usize>,
}

#[derive(Args, Debug)]
struct DeletionArgs {
    /// Only list the backups to delete
    #[arg(long)]
    dry_run: bool,
    /// Write no lock, for a store that rejects all writes. Stop all backups first: a running one can lose its
    /// data
    #[arg(long)]
    no_lock: bool,
}

impl DeletionArgs {
    fn mode(&self) -> DeletionMode {
        match (self.dry_run, self.no_lock) {
            (true, _) => DeletionMode::DryRun,
            (false, true) => DeletionMode::Unlocked,
            (false, false) => DeletionMode::Locked,
        }
    }

    fn print(&self, source: &SourceArgs, deleted: &Deleted) -> anyhow::Result<()> {
        let Deleted { backups, kept, bytes } = deleted;
        let verb = if self.dry_run { "would delete" } else { "deleted" };
        let mut text: String = backups.iter().map(|id| format!("{verb} {id}\n")).collect();
        text += &format!("kept {}", counted(*kept as u64, "backup"));
        if !self.dry_run {
            text += &format!(", freed {}", size_text(*bytes));
        }
        source.print(&text, &json!({ "deleted": backups, "kept": kept, "freed_bytes": bytes }))
    }
}

/// An existing repository.
#[derive(Args, Debug)]
struct SourceArgs {
    /// The repository
    #[arg(long, value_name = "REPOSITORY", env = "FLOTILLA_BACKUP_TO")]
    from: String,
    #[command(flatten)]
    repository: RepositoryArgs,
}

impl SourceArgs {
    async fn open(&self) -> anyhow::Result<Repository> {
        self.repository.open("--from", &self.from, false).await
    }

    fn print(&self, text: &str, document: &serde_json::Value) -> anyhow::Result<()> {
        output::print(self.repository.output, text.trim_end(), document)
    }
}

impl BackupArgs {
    /// Runs the command.
    pub fn run(self) -> anyhow::Result<()> {
        // A server on the same machine has priority. The threads of the runtime inherit the value.
        if let Err(error) = flotilla_platform::process::lower_priority() {
            tracing::debug!(%error, "cannot lower the priority");
        }
        target::run(0, self.action.run())
    }
}

impl BackupAction {
    async fn run(self) -> anyhow::Result<()> {
        match self {
            BackupAction::Create { destination, collection, resend, take_over, repository: args } => {
                let location = destination.location()?;
                let server = destination.connect(args.timeout).await?;
                let repository = args.open("--into", location, true).await?;
                let options = CreateOptions {
                    collections: collection.names(),
                    sends_all: resend,
                    is_requested: true,
                    takes_over: take_over,
                };
                let backup = with_progress("backup", async |progress| {
                    flotilla_backup::create(&server, &repository, &options, progress).await
                })
                .await?;
                let text = format!(
                    "created backup {}: {}, {}, {}; sent {} in {:.1} s",
                    backup.id,
                    counted(backup.collections.len() as u64, "collection"),
                    counted(backup.records, "record"),
                    size_text(backup.bytes),
                    size_text(backup.sent_bytes),
                    backup.duration_ms as f64 / 1e3
                );
                output::print(args.output, &text, &backup_json(&backup))?;
                warn_about_omissions(&backup.omitted);
                backup.omitted.check().with_context(|| format!("backup {} is incomplete", backup.id))
            }
            BackupAction::List(source) => list(&source).await,
            BackupAction::Show { id, file, source } => show(&source, id, file).await,
            BackupAction::Verify { id, deep, source } => verify(&source, id, deep).await,
            BackupAction::Delete { id, mode, source } => {
                mode.print(&source, &flotilla_backup::delete(&source.open().await?, &id, mode.mode()).await?)
            }
            BackupAction::Prune { keep, keep_markers: markers, mode, source } => {
                let [last, daily, weekly] =
                    [keep.keep_last, keep.keep_daily, keep.keep_weekly].map(Option::unwrap_or_default);
                let retention = Retention { last, daily, weekly, markers };
                let deleted =
                    flotilla_backup::prune(&source.open().await?, retention, None, mode.mode()).await?;
                mode.print(&source, &deleted)
            }
        }
    }
}

fn backup_json(backup: &BackupSummary) -> serde_json::Value {
    json!({
        "id": backup.id,
        "time": time_text(backup.time_ms),
        "cluster": backup.cluster,
        "collections": backup.collections,
        "is_partial": backup.is_partial,
        "omitted": backup.omitted.0.iter().map(omission_json).collect::<Vec<_>>(),
        "has_api_keys": backup.has_api_keys,
        "records": backup.records,
        "bytes": backup.bytes,
        "sent_bytes": backup.sent_bytes,
        "duration_ms": backup.duration_ms,
    })
}

fn omission_json(omitted: &OmittedCollection) -> serde_json::Value {
    let state_time = (omitted.state_ms != 0).then(|| time_text(omitted.state_ms));
    json!({ "name": omitted.name, "reason": omitted.reason, "state_time": state_time })
}

fn warn_about_omissions(omissions: &Omissions) {
    for OmittedCollection { name, state_ms, .. } in &omissions.0 {
        let content = match state_ms {
            0 => "does not contain it".to_owned(),
            _ => format!("contains its state at {}", time_text(*state_ms)),
        };
        eprintln!("warning: `{name}` was not available: the backup {content}");
    }
}

async fn list(source: &SourceArgs) -> anyhow::Result<()> {
    let timeline = Timeline::read(&source.open().await?).await?;
    let mut columns = vec![
        ("id", Align::Left, 40),
        ("collections", Align::Left, 24),
        ("records", Align::Right, 20),
        ("size", Align::Right, 12),
        ("sent", Align::Right, 12),
        ("markers until", Align::Left, 30),
    ];
    if timeline.backups.windows(2).any(|pair| pair[0].cluster != pair[1].cluster) {
        columns.push(("cluster", Align::Left, 40));
    }
    let mut table = Table::new(&columns);
    let mut documents = Vec::new();
    for (index, backup) in timeline.backups.iter().enumerate() {
        let until = timeline.continued_until(index).map(time_text);
        let collections = if backup.is_partial {
            backup.collections.join(", ")
        } else if backup.omitted.is_empty() {
            format!("all ({})", backup.collections.len())
        } else {
            format!("INCOMPLETE ({} omitted)", backup.omitted.0.len())
        };
        let sizes = [backup.bytes, backup.sent_bytes].map(size_text);
        let first = [backup.id.clone(), collections, backup.records.to_string()];
        let last = [until.clone().unwrap_or_else(|| "-".to_owned()), backup.cluster.clone()];
        table.row(first.into_iter().chain(sizes).chain(last));
        let mut document = backup_json(backup);
        document["markers_until"] = json!(until);
        documents.push(document);
    }
    source.print(&table.render(), &json!({ "backups": documents }))?;
    let errors: Vec<&str> = timeline.unreadable.iter().map(|(_, error)| error.as_str()).collect();
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

/// Returns `id`, or else the id of the newest backup, even if it is damaged.
fn id_or_newest(timeline: &Timeline, id: Option<String>) -> anyhow::Result<String> {
    let ids =
        timeline.backups.iter().map(|backup| &backup.id).chain(timeline.unreadable.iter().map(|(id, _)| id));
    id.or_else(|| ids.max().cloned()).context("the repository contains no backups")
}

async fn show(source: &SourceArgs, id: Option<String>, file: Option<String>) -> anyhow::Result<()> {
    let repository = source.open().await?;
    let id = id_or_newest(&Timeline::read(&repository).await?, id)?;
    let manifest = repository.backup(&id).await?;
    let files: Vec<&str> = manifest.cut.server_files.keys().map(String::as_str).collect();
    if let Some(name) = file {
        let content = manifest.cut.server_files.get(&name);
        let content = content.with_context(|| {
            format!("--file: the backup has no file `{name}`; it has: {}", files.join(", "))
        })?;
        return source.print(content, &json!({ "name": name, "content": content }));
    }
    let mut table = Table::new(&[
        ("collection", Align::Left, 64),
        ("partitions", Align::Right, 10),
        ("records", Align::Right, 20),
        ("content digest", Align::Left, 32),
        ("aliases", Align::Left, 40),
    ]);
    let backup = manifest.summary();
    let mut collections = Vec::new();
    for (name, collection) in backup.collections.iter().zip(&manifest.cut.collections) {
        let (records, digest) = collection_totals(collection)?;
        let partitions = collection.partitions.len();
        let schema = collection.schema.clone().unwrap_or_default();
        table.row([
            name.clone(),
            partitions.to_string(),
            records.to_string(),
            digest.clone().unwrap_or_default(),
            schema.aliases.join(", "),
        ]);
        collections.push(json!({
            "name": name,
            "partitions": partitions,
            "records": records,
            "digest": digest,
            "aliases": schema.aliases,
            "tenant": schema.tenancy.map(|tenancy| tenancy.tenant),
        }));
    }
    let time = time_text(backup.time_ms);
    let size = size_text(backup.bytes);
    let version = &manifest.cut.version;
    let mut text =
        format!("backup {id}: state at {time}, {size}, written by version {version}\n{}", table.render());
    if !files.is_empty() {
        text += &format!("server files: {}\n", files.join(", "));
    }
    if !backup.has_api_keys {
        text += "the backup contains no API keys\n";
    }
    warn_about_omissions(&backup.omitted);
    let mut document = backup_json(&backup);
    document["collections"] = json!(collections);
    document["files"] = json!(files);
    document["version"] = json!(version);
    source.print(&text, &document)
}

async fn verify(source: &SourceArgs, id: Option<String>, is_deep: bool) -> anyhow::Result<()> {
    let repository = source.open().await?;
    let timeline = Timeline::read(&repository).await?;
    let own = timeline.of_cluster(timeline.backups.last().map_or("", |last| &last.cluster));
    let newest = own.at(u64::MAX, &[]).ok();
    newest.iter().for_each(|newest| warn_about_unusable_markers(own.unusable_markers(newest, u64::MAX)));
    // The newest markers can continue an earlier backup than the newest one. A restore would use them.
    let continued = newest.filter(|newest| id.is_none() && newest.marker_count() > 0);
    let id = id_or_newest(&timeline, id)?;
    if let Some(backup) = timeline.backups.iter().find(|backup| backup.id == id) {
        warn_about_omissions(&backup.omitted);
    }
    let continued = continued.map(|newest| newest.backup).filter(|backup| *backup != id);
    let scratch = is_deep.then(scratch_folder).transpose()?;
    let folder = scratch.as_ref().map(tempfile::TempDir::path);
    let verified = with_progress("verify", async |progress| {
        let mut verified = flotilla_backup::verify(&repository, &timeline, &id, folder, progress).await?;
        if let Some(earlier) = &continued {
            let more = flotilla_backup::verify(&repository, &timeline, earlier, None, progress).await?;
            verified.objects += more.objects;
            verified.markers += more.markers;
            verified
                .problems
                .extend(more.problems.iter().map(|problem| format!("after backup {earlier}: {problem}")));
        }
        anyhow::Ok(verified)
    })
    .await?;
    let text = if verified.problems.is_empty() {
        let objects = counted(verified.objects, "object");
        format!("backup {id} is intact: {objects}, {}\n", counted(verified.markers, "marker"))
    } else {
        verified.problems.join("\n") + "\n"
    };
    source.print(&text, &json!({ "id": id, "objects": verified.objects, "markers": verified.markers, "problems": verified.problems }))?;
    ensure!(
        verified.problems.is_empty(),
        "backup {id} is damaged or cannot be read; `flotilla backup create --resend` replaces the objects that the server still has"
    );
    Ok(())
}

fn warn_about_unusable_markers(count: usize) {
    if count > 0 {
        eprintln!(
            "warning: {} cannot be restored: a backup or a marker before them is missing",
            counted(count as u64, "later marker")
        );
    }
}

/// Creates a temporary folder that only this user can read, because it contains decrypted data.
fn scratch_folder() -> anyhow::Result<tempfile::TempDir> {
    flotilla_platform::private::temp_dir_in(&std::env::temp_dir(), "flotilla-backup-")
        .context("cannot create a folder in TMPDIR")
}
