//! The data folder: its identity, its format and its lock.
//!
//! The file `NODE` contains the format, the version of the pinned hash and the node's identity. Once the node
//! is a member, it also contains the cluster id and the node id. A process holds `LOCK` while it uses the
//! folder. The folder is portable: stop the process, copy the folder, start it elsewhere. It belongs to one
//! cluster for good; its data is invalid in any other. A member that has lost its log does not start.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flotilla_env::{fs, random, task};
use flotilla_log::Lanes;
use flotilla_model::ids::NodeId;
use flotilla_model::ring::HASH_VERSION;
use flotilla_storage::Fault;
use uuid::Uuid;

/// Format of the data folder; no other format is read. It covers all files, log entries and machine states in
/// the folder. Raise it with each incompatible change of any of them.
pub const FORMAT: u32 = 8;

/// If this file exists, the cluster has removed the node, and the next start deletes the contents of the
/// folder.
const RESET_FILE: &str = "RESET";

/// The entries of the folder whose contents a node may delete, in the order of a reset.
const OWNED_ENTRIES: [&str; 11] = [
    "log",
    "meta",
    "partitions",
    "tenants",
    "restores",
    "cache",
    "LOST",
    "MARKS",
    "RESERVE",
    "NODE",
    RESET_FILE,
];

/// The cluster that a data folder belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Membership {
    /// Id of the cluster.
    pub cluster: Uuid,
    /// Id of the node in the cluster.
    pub id: NodeId,
}

impl Membership {
    /// Returns the membership of the first node of a new cluster.
    pub fn first() -> Membership {
        Membership { cluster: random::uuid(), id: NodeId(1) }
    }
}

/// Whether the data folder belongs to a cluster. Also true if its identity is damaged: opening the folder
/// returns the reason.
pub fn belongs_to_cluster(path: &Path) -> bool {
    let file = path.join("NODE");
    if !fs::exists(&file).unwrap_or(true) || fs::exists(&path.join(RESET_FILE)).unwrap_or(false) {
        return false;
    }
    let identity = fs::read(&file).ok().and_then(|bytes| parse(&file, &bytes).ok());
    identity.is_none_or(|(_, membership)| membership.is_some())
}

/// An open and locked data folder.
pub struct DataFolder {
    path: PathBuf,
    uuid: Uuid,
    membership: Option<Membership>,
    _lock: fs::FolderLock,
}

impl DataFolder {
    /// Opens the folder, or creates it.
    pub fn open(path: &Path) -> Result<DataFolder, Fault> {
        fs::make_dir(path).map_err(|e| io_fault(path, &e))?;
        let lock = fs::lock_folder(path).map_err(|e| io_fault(path, &e))?;
        fs::prepare_folder(path).map_err(|e| io_fault(path, &e))?;
        reject_foreign_files(path).map_err(|e| io_fault(path, &e))?;
        reset_if_marked(path).map_err(|e| io_fault(path, &e))?;
        let file = path.join("NODE");
        let (uuid, membership) = if fs::exists(&file).map_err(|e| io_fault(path, &e))? {
            parse(&file, &fs::read(&file).map_err(|e| io_fault(path, &e))?)?
        } else {
            let uuid = random::uuid();
            fs::write_atomic(&file, encode(uuid, None).as_bytes()).map_err(|e| io_fault(path, &e))?;
            (uuid, None)
        };
        Ok(DataFolder { path: path.to_owned(), uuid, membership, _lock: lock })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Identity of the node.
    pub fn uuid(&self) -> Uuid {
        self.uuid
    }

    /// The membership, unless the folder is new.
    pub fn membership(&self) -> Option<Membership> {
        self.membership
    }

    /// Binds the folder to a cluster.
    pub fn bind(&mut self, membership: Membership) -> Result<(), Fault> {
        if self.membership != Some(membership) {
            let text = encode(self.uuid, Some(membership));
            fs::write_atomic(&self.path.join("NODE"), text.as_bytes())
                .map_err(|error| io_fault(&self.path, &error))?;
            self.membership = Some(membership);
        }
        Ok(())
    }

    /// Lets the next start delete the contents of the folder.
    pub fn mark_for_reset(&self) -> Result<(), Fault> {
        fs::write_atomic(&self.path.join(RESET_FILE), &[]).map_err(|error| io_fault(&self.path, &error))
    }

    /// Whether the folder contains files of a replica.
    pub fn has_replicas(&self) -> bool {
        ["partitions", "tenants"].iter().any(|name| match fs::read_dir(&self.path.join(name)) {
            Ok(entries) => !entries.is_empty(),
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        })
    }

    /// Opens the log of the folder, and logs what its recovery dropped. Call it before [`DataFolder::bind`],
    /// so that the folder of every member contains a log.
    ///
    /// # Errors
    /// Also if a member has lost its log: it could vote twice in a term, or create a second meta group.
    pub async fn open_log(&self, options: flotilla_log::Options) -> Result<Arc<Lanes>, Fault> {
        let path = self.path().join("log");
        if let Some(membership) = self.membership
            && !Lanes::exists(&path).map_err(|error| io_fault(&path, &error))?
        {
            return Err(lost_log(path, membership.id));
        }
        let log_dir = path.clone();
        let options =
            flotilla_log::Options { is_contended: flotilla_port::schedule::is_contended, ..options };
        let opened =
            task::spawn_cpu(move || Lanes::open(&log_dir, options)).await.map_err(|_| Fault::Cancelled)?;
        let (lanes, recovery) =
            opened.map_err(|error| Fault::Io { file: path, reason: error.to_string(), is_full: false })?;
        for torn in &recovery.torn {
            tracing::warn!(?torn, "the log ended in a torn record: dropped it, as it was never acknowledged");
        }
        for (group, damage) in &recovery.quarantined {
            tracing::error!(group, ?damage, "the log is damaged: the group is quarantined");
        }
        Ok(lanes)
    }
}

/// Rejects a folder without a database if a node would mistake files in it for its own, and delete them.
fn reject_foreign_files(path: &Path) -> io::Result<()> {
    let identity = path.join("NODE");
    // On macOS and Windows, this name also matches a folder `node`.
    if fs::exists(&identity)? && !fs::is_dir(&identity)? {
        return Ok(());
    }
    for name in OWNED_ENTRIES {
        if has_contents(&path.join(name))? {
            return Err(io::Error::other(format!(
                "it contains `{name}`, but no file `NODE`, and a new database could delete these files. Choose \
                 another folder. If this one is a database, move its file `NODE` back"
            )));
        }
    }
    Ok(())
}

/// False for an empty file, and for an empty folder or volume.
fn has_contents(path: &Path) -> io::Result<bool> {
    if !fs::exists(path)? {
        Ok(false)
    } else if fs::is_dir(path)? {
        Ok(fs::read_dir(path)?.iter().any(|name| name != "lost+found"))
    } else {
        Ok(fs::open(path)?.len()? > 0)
    }
}

/// Deletes the data of a removed node. The mark is deleted last, so the next start repeats an interrupted
/// reset.
fn reset_if_marked(path: &Path) -> io::Result<()> {
    if !fs::exists(&path.join(RESET_FILE))? {
        return Ok(());
    }
    for name in OWNED_ENTRIES {
        let entry = path.join(name);
        if fs::exists(&entry)? {
            if fs::is_dir(&entry)? {
                fs::remove_dir_all(&entry)?
            } else {
                fs::remove_file(&entry)?
            }
            fs::sync_dir(path)?;
        }
    }
    Ok(())
}

fn lost_log(path: PathBuf, id: NodeId) -> Fault {
    let reason = format!(
        "its write-ahead log is missing, which contains the latest writes and votes. Move the folder `log` back; an old copy lacks \
         acknowledged writes. If other nodes have replicas, you can instead delete the whole data folder and start the node with \
         --seed. It then replaces node {id}"
    );
    Fault::Io { file: path, reason, is_full: false }
}

fn io_fault(path: &Path, error: &io::Error) -> Fault {
    let is_full = error.kind() == io::ErrorKind::StorageFull;
    Fault::Io { file: path.to_owned(), reason: error.to_string(), is_full }
}

fn encode(uuid: Uuid, membership: Option<Membership>) -> String {
    let membership_lines =
        membership.map(|m| format!("cluster {}\nid {}\n", m.cluster, m.id)).unwrap_or_default();
    format!("format {FORMAT}\nhash {HASH_VERSION}\nnode {uuid}\n{membership_lines}")
}

fn parse(file: &Path, bytes: &[u8]) -> Result<(Uuid, Option<Membership>), Fault> {
    let text = std::str::from_utf8(bytes).map_err(|e| Fault::damaged(file, 0, e.to_string()))?;
    for (key, expected) in [("format", FORMAT), ("hash", u32::from(HASH_VERSION))] {
        let found: u32 = parse_value(file, text, key, "number")?;
        if found != expected {
            return Err(Fault::other_format(file, found, expected));
        }
    }
    let mut membership = None;
    if find_value(text, "id").is_some() {
        let id = NodeId(parse_value(file, text, "id", "number")?);
        membership = Some(Membership { cluster: parse_value(file, text, "cluster", "UUID")?, id });
    }
    Ok((parse_value(file, text, "node", "UUID")?, membership))
}

fn find_value<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' '))
}

/// Parses the line `KEY VALUE`. `kind` names the type of the value in the error.
fn parse_value<T: std::str::FromStr>(file: &Path, text: &str, key: &str, kind: &str) -> Result<T, Fault> {
    let value = find_value(text, key)
        .ok_or_else(|| Fault::damaged(file, 0, format!("line `{key} ...` is missing")))?;
    value.parse().map_err(|_| Fault::damaged(file, 0, format!("`{key} {value}` is not a {kind}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folder_keeps_identity_and_excludes_second_process() {
        let dir = tempfile::tempdir().unwrap();
        let folder = DataFolder::open(dir.path()).unwrap();
        let uuid = folder.uuid();
        let error = DataFolder::open(dir.path()).err().expect("refused").to_string();
        assert!(error.contains("another process"), "{error}");
        drop(folder);
        assert!(!belongs_to_cluster(dir.path()));
        let mut folder = DataFolder::open(dir.path()).unwrap();
        assert_eq!((folder.uuid(), folder.membership()), (uuid, None));
        let membership = Membership { cluster: Uuid::from_u128(5), id: NodeId(3) };
        folder.bind(membership).unwrap();
        drop(folder);
        assert!(belongs_to_cluster(dir.path()));
        let folder = DataFolder::open(dir.path()).unwrap();
        assert_eq!((folder.uuid(), folder.membership()), (uuid, Some(membership)));
    }

    #[tokio::test]
    async fn member_without_its_log_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let mut folder = DataFolder::open(dir.path()).unwrap();
        let options = flotilla_log::Options::default;
        folder.open_log(options()).await.unwrap().close().await;
        folder.bind(Membership { cluster: Uuid::from_u128(5), id: NodeId(3) }).unwrap();
        folder.open_log(options()).await.unwrap().close().await;
        std::fs::remove_dir_all(dir.path().join("log")).unwrap();
        let error = folder.open_log(options()).await.err().expect("refused").to_string();
        assert!(error.contains("log is missing") && error.contains("replaces node 3"), "{error}");
        assert!(!dir.path().join("log").exists());
    }

    #[test]
    fn folder_of_another_format_is_rejected_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("NODE");
        let newer = format!("its format is 99, this version reads {FORMAT}");
        for (format, message) in [(99, newer.as_str()), (2, "before 0.1.0")] {
            let content = format!("format {format}\nhash 1\nnode {}\n", Uuid::nil());
            std::fs::write(&file, &content).unwrap();
            let error = DataFolder::open(dir.path()).err().expect("refused").to_string();
            assert!(error.contains(message), "{error}");
            assert_eq!(std::fs::read_to_string(&file).unwrap(), content);
        }
        std::fs::write(&file, "format one\n").unwrap();
        assert!(DataFolder::open(dir.path()).is_err());
        assert!(belongs_to_cluster(dir.path()), "a damaged identity does not make a folder new");
    }
}
