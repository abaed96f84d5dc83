//! Files and folders. The only module that uses `std::fs`.
//!
//! Only synced data survives a power failure: [`File::sync_data`] makes the content and length of a file
//! durable, [`sync_dir`] the names in a folder. Errors are those of the operating system with the path in
//! front. All functions block.
//!
//! A call with an offset leaves the current position of its file unspecified. A sync requires a file that is
//! open for writing. Below a [prepared](prepare_folder) folder, open files can be removed on every system.

mod folder_lock;
mod trash;

use std::fs as real;
use std::io::{self, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::UNIX_EPOCH;

pub use flotilla_platform::FileInfo;
use flotilla_platform::file::{self as system, FileExt as _};
use flotilla_platform::private;

pub use self::folder_lock::{FolderLock, check_in_place, lock_folder};
use self::trash::Trash;
pub use super::file_identity::FileIdentity;
pub use super::file_op::FileOp;
use super::hooks::{self, VirtualFile};
use super::open_mode::OpenMode;

/// The room that the path of a data folder must leave for the names within it.
const INNER_PATH_BYTES: usize = 400;
/// Bytes per read in [`File::read_data`].
const READ_CHUNK_BYTES: usize = 256 << 10;
/// A new file is synced after this many bytes, because a sync of the log waits for all data that the disk is
/// writing. Beside a file of 64 MiB, it took up to 105 ms; with steps of 4 MiB 7 ms, and with 1 MiB 2 ms.
/// `sync_file_range` only reached 24 ms, because it leaves the data in the cache of the disk (2026-12).
pub const SYNC_STEP_BYTES: usize = 2 << 20;

/// Returns the injected failure for this call in tests. Does nothing in the product.
fn check_injected_fault(op: FileOp, path: &Path) -> io::Result<()> {
    hooks::BEFORE_FILE_CALL
        .get()
        .map_or(Ok(()), |check| check(op, path).map_err(|error| with_path(path, error)))
}

/// Returns the result of the simulated disk that contains the path, if any. Does nothing in the product.
macro_rules! simulate {
    ($path:expr, $disk:ident => $result:expr) => {
        if let Some($disk) = hooks::disk_of($path) {
            return $result.map_err(|error| with_path($path, error));
        }
    };
}

/// A file of the operating system or of a simulated disk.
#[derive(Debug)]
enum Inner {
    Real(real::File),
    Simulated(Box<dyn VirtualFile>),
}

/// Runs the same call on either variant of [`Inner`].
macro_rules! either {
    ($inner:expr, $file:ident => $result:expr) => {
        match $inner {
            Inner::Real($file) => $result,
            Inner::Simulated($file) => $result,
        }
    };
}

/// An open file.
#[derive(Debug)]
pub struct File {
    file: Inner,
    path: PathBuf,
    /// The bytes written in the current [step](SYNC_STEP_BYTES). `None` for writes in place: their callers
    /// may repeat a failed write, which must therefore not contain a sync.
    step_bytes: Option<AtomicUsize>,
}

/// Opens an existing file for reading.
pub fn open(path: &Path) -> io::Result<File> {
    File::with(OpenMode::Read, path)
}

/// Opens an existing file for reading and writing in place.
pub fn open_write(path: &Path) -> io::Result<File> {
    File::with(OpenMode::Existing, path)
}

/// Creates a file for reading and writing. Truncates an existing one.
pub fn create(path: &Path) -> io::Result<File> {
    check_injected_fault(FileOp::Create, path)?;
    File::with(OpenMode::Create, path)
}

/// Creates a file for reading and writing. Returns `AlreadyExists` if it exists.
pub fn create_new(path: &Path) -> io::Result<File> {
    check_injected_fault(FileOp::Create, path)?;
    File::with(OpenMode::CreateNew, path)
}

/// Opens a file for reading and appending. Creates it if it is missing.
pub fn append(path: &Path) -> io::Result<File> {
    File::with(OpenMode::Append, path)
}

impl File {
    fn with(mode: OpenMode, path: &Path) -> io::Result<File> {
        let step_bytes = (mode != OpenMode::Existing).then(AtomicUsize::default);
        if let Some(disk) = hooks::disk_of(path) {
            let file = disk.open(path, mode).map_err(|error| with_path(path, error))?;
            return Ok(File { file: Inner::Simulated(file), path: path.to_owned(), step_bytes });
        }
        if mode != OpenMode::Read {
            check_in_place(path)?;
        }
        let file =
            private::restrict(&mut mode.options()).open(path).map_err(|error| with_path(path, error))?;
        Ok(File { file: Inner::Real(file), path: path.to_owned(), step_bytes })
    }

    /// Returns the path that was passed when opening. A later rename does not change it.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Fills `bytes` from `offset`. Returns `UnexpectedEof` if the file is too short.
    pub fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        check_injected_fault(FileOp::Read, &self.path)?;
        either!(&self.file, file => file.read_exact_at(bytes, offset))
            .map_err(|error| with_path(&self.path, error))
    }

    /// Reads the file from its start and returns an offset after which it contains only zeros. Skips
    /// preallocated space that was never written, as reported by the file system.
    ///
    /// `zeros` must contain zeros and must not be longer than the file. The report is used only after a block
    /// of zeros was read; all data before it is read in any case.
    pub fn read_data(&self, zeros: &mut [u8]) -> io::Result<usize> {
        // Query before the first read, because the kernel reports read-ahead pages as data.
        let written = self.data_end()?;
        for (chunk, offset) in zeros.chunks_mut(READ_CHUNK_BYTES).zip((0..).step_by(READ_CHUNK_BYTES)) {
            self.read_exact_at(chunk, offset as u64)?;
            if written.is_some_and(|end| end <= offset as u64) && chunk.iter().all(|byte| *byte == 0) {
                return Ok(offset);
            }
        }
        Ok(zeros.len())
    }

    /// Returns the offset after which the file was never written; `None` if the file system does not report
    /// it.
    fn data_end(&self) -> io::Result<Option<u64>> {
        let Some(file) = self.real() else { return Ok(None) };
        system::data_end(file).map_err(|error| with_path(&self.path, error))
    }

    /// Reads up to `bytes.len()` bytes from `offset`. Returns 0 at the end of the file.
    pub fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        check_injected_fault(FileOp::Read, &self.path)?;
        either!(&self.file, file => file.read_at(bytes, offset)).map_err(|error| with_path(&self.path, error))
    }

    /// Writes all `bytes` at `offset`.
    pub fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        check_injected_fault(FileOp::Write, &self.path)?;
        for (part, offset) in bytes.chunks(SYNC_STEP_BYTES).zip((offset..).step_by(SYNC_STEP_BYTES)) {
            self.prepare_write(part.len())?;
            either!(&self.file, file => file.write_all_at(part, offset))
                .map_err(|error| with_path(&self.path, error))?;
        }
        Ok(())
    }

    /// Syncs the file if `len` further bytes would exceed the current step.
    fn prepare_write(&self, len: usize) -> io::Result<()> {
        if let Some(step_bytes) = &self.step_bytes
            && step_bytes.fetch_add(len, Ordering::Relaxed) + len > SYNC_STEP_BYTES
        {
            step_bytes.store(len, Ordering::Relaxed);
            self.sync_data()?;
        }
        Ok(())
    }

    /// Writes all `bytes` at the current position, which is the end for a file from [`append`].
    pub fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        check_injected_fault(FileOp::Write, &self.path)?;
        bytes.chunks(SYNC_STEP_BYTES).try_for_each(|part| {
            self.prepare_write(part.len())?;
            either!(&mut self.file, file => file.write_all(part))
                .map_err(|error| with_path(&self.path, error))
        })
    }

    /// Returns the length in bytes.
    pub fn len(&self) -> io::Result<u64> {
        match &self.file {
            Inner::Real(file) => Ok(file.metadata().map_err(|error| with_path(&self.path, error))?.len()),
            Inner::Simulated(file) => file.len().map_err(|error| with_path(&self.path, error)),
        }
    }

    /// Returns the identity of the file. All files of simulated disks have the same one.
    pub fn identity(&self) -> io::Result<FileIdentity> {
        let Some(file) = self.real() else { return Ok(FileIdentity { inode: 0, created: None }) };
        let info = system::info(file).map_err(|error| with_path(&self.path, error))?;
        let created = info.created.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        Ok(FileIdentity { inode: info.id.1, created })
    }

    /// Whether the length is 0.
    pub fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Truncates the file, or extends it with zeros without reserving disk space.
    pub fn set_len(&self, len: u64) -> io::Result<()> {
        check_injected_fault(FileOp::Write, &self.path)?;
        either!(&self.file, file => file.set_len(len)).map_err(|error| with_path(&self.path, error))
    }

    /// Extends the file to `len` bytes of zeros and reserves the disk space, so that later writes cannot fail
    /// on a full disk. Only sets the length if the file system does not support reservation.
    pub fn preallocate(&self, len: u64) -> io::Result<()> {
        check_injected_fault(FileOp::Preallocate, &self.path)?;
        if let Some(file) = self.real() {
            system::reserve(file, len).map_err(|error| with_path(&self.path, error))?;
        }
        if self.len()? < len { self.set_len(len) } else { Ok(()) }
    }

    /// Makes all written bytes durable (`fdatasync`). After an error their state is unknown, even if a second
    /// call succeeds.
    pub fn sync_data(&self) -> io::Result<()> {
        check_injected_fault(FileOp::Sync, &self.path)?;
        either!(&self.file, file => file.sync_data()).map_err(|error| with_path(&self.path, error))
    }

    /// Makes content and metadata durable (`fsync`). After an error their state is unknown, see
    /// [`File::sync_data`].
    pub fn sync_all(&self) -> io::Result<()> {
        check_injected_fault(FileOp::Sync, &self.path)?;
        either!(&self.file, file => file.sync_all()).map_err(|error| with_path(&self.path, error))
    }

    fn try_lock(&self) -> io::Result<bool> {
        match &self.file {
            Inner::Real(file) => system::try_lock(file),
            Inner::Simulated(file) => Ok(file.lock()),
        }
    }

    /// Returns the file of the operating system; `None` on a simulated disk.
    pub(super) fn real(&self) -> Option<&real::File> {
        match &self.file {
            Inner::Real(file) => Some(file),
            Inner::Simulated(_) => None,
        }
    }
}

impl io::Read for File {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        either!(&mut self.file, file => io::Read::read(file, bytes))
    }
}

impl Write for File {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        check_injected_fault(FileOp::Write, &self.path)?;
        let part = &bytes[..bytes.len().min(SYNC_STEP_BYTES)];
        self.prepare_write(part.len())?;
        either!(&mut self.file, file => file.write(part))
    }

    fn flush(&mut self) -> io::Result<()> {
        either!(&mut self.file, file => file.flush())
    }
}

impl Seek for File {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        either!(&mut self.file, file => file.seek(to))
    }
}

fn with_path(path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Reads a whole file into memory, without a limit for its size.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    check_injected_fault(FileOp::Read, path)?;
    simulate!(path, disk => disk.open(path, OpenMode::Read).and_then(|file| file.content()));
    real::read(path).map_err(|error| with_path(path, error))
}

/// Atomically replaces the content of the file at `path`. After a crash the file contains either the old or
/// the new content. Writes `<path>.new`, syncs it, renames it, and syncs the folder.
pub fn write_atomic(path: &Path, bytes: &[u8]) -> io::Result<()> {
    write_atomic_with(path, |file| file.write_at(bytes, 0))
}

/// Like [`write_atomic`]. `write` fills the new, empty file.
pub fn write_atomic_with(path: &Path, write: impl FnOnce(&File) -> io::Result<()>) -> io::Result<()> {
    let mut staged = path.as_os_str().to_owned();
    staged.push(".new");
    let staged = PathBuf::from(staged);
    let file = create(&staged)?;
    write(&file)?;
    file.sync_all()?;
    rename(&staged, path)?;
    sync_dir(parent(path)).map_err(as_permanent_error)
}

/// Converts an error after which the state on disk is unknown. The result is never reported as a full disk,
/// so that no caller retries.
pub fn as_permanent_error(error: io::Error) -> io::Error {
    io::Error::other(error)
}

fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(dir) if !dir.is_empty() => dir,
        _ => Path::new("."),
    }
}

/// Whether a file or folder with this path exists. Returns an error if the system cannot determine it.
pub fn exists(path: &Path) -> io::Result<bool> {
    simulate!(path, disk => Ok(disk.exists(path)));
    path.try_exists().map_err(|error| with_path(path, error))
}

/// Whether this path is a folder.
pub fn is_dir(path: &Path) -> io::Result<bool> {
    simulate!(path, disk => disk.is_dir(path));
    Ok(real::metadata(path).map_err(|error| with_path(path, error))?.is_dir())
}

/// Creates a folder and its parents, which only their owner can use. Succeeds if it exists.
pub fn create_dir_all(path: &Path) -> io::Result<()> {
    check_injected_fault(FileOp::Create, path)?;
    Trash::check_finished(path)?;
    simulate!(path, disk => disk.create_dir_all(path));
    check_in_place(path)?;
    private::create_dir_all(path).map_err(|error| with_path(path, error))
}

/// Creates a folder and its missing parents, and makes their names durable.
pub fn make_dir(path: &Path) -> io::Result<()> {
    let created: Vec<&Path> =
        path.ancestors().take_while(|path| !path.is_empty() && !exists(path).unwrap_or(false)).collect();
    create_dir_all(path)?;
    created.into_iter().try_for_each(|created| sync_dir(parent(created)))
}

/// Returns the sorted names in a folder. Skips names that are not UTF-8, because the node never creates them.
pub fn read_dir(path: &Path) -> io::Result<Vec<String>> {
    simulate!(path, disk => disk.read_dir(path));
    let mut names = Vec::new();
    for entry in real::read_dir(path).map_err(|error| with_path(path, error))? {
        if let Ok(name) = entry.map_err(|error| with_path(path, error))?.file_name().into_string() {
            names.push(name);
        }
    }
    names.sort_unstable();
    Ok(names)
}

/// Renames a file or folder and replaces an existing file, which must not be mapped. Durable after
/// [`sync_dir`] of both folders.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    check_injected_fault(FileOp::Rename, to)?;
    [from, to].into_iter().try_for_each(Trash::check_finished)?;
    rename_entry(from, to).or_else(|error| match Trash::of(parent(from)) {
        Some(trash) if error.kind() == io::ErrorKind::PermissionDenied && is_dir(from)? && !exists(to)? => {
            trash.move_folder(from, to)
        }
        _ => Err(error),
    })
}

fn rename_entry(from: &Path, to: &Path) -> io::Result<()> {
    simulate!(from, disk => disk.rename(from, to));
    [from, to].into_iter().try_for_each(check_in_place)?;
    system::rename(from, to).map_err(|error| with_path(from, error))
}

/// Deletes a file.
pub fn remove_file(path: &Path) -> io::Result<()> {
    Trash::of(parent(path)).map_or_else(|| unlink(path), |trash| trash.remove_file(path))
}

fn unlink(path: &Path) -> io::Result<()> {
    simulate!(path, disk => disk.remove_file(path));
    check_in_place(path)?;
    real::remove_file(path).map_err(|error| with_path(path, error))
}

/// Deletes a folder with its content.
pub fn remove_dir_all(path: &Path) -> io::Result<()> {
    if let Some(trash) = Trash::of(parent(path)) {
        trash.remove_files(path);
    }
    simulate!(path, disk => disk.remove_dir_all(path));
    check_in_place(path)?;
    system::remove_dir_all(path).map_err(|error| with_path(path, error))
}

/// Like [`remove_dir_all`], but succeeds if the folder does not exist.
pub fn remove_dir_if_exists(path: &Path) -> io::Result<()> {
    if exists(path)? { remove_dir_all(path) } else { Ok(()) }
}

/// The content of a folder at all levels, as relative paths with `/` between their parts.
#[derive(Debug)]
pub struct FolderTree {
    /// In ascending order.
    pub files: Vec<String>,
    /// Each folder precedes its subfolders. The first one is the empty path of the root.
    pub folders: Vec<String>,
}

/// Lists everything below `root`.
pub fn read_tree(root: &Path) -> io::Result<FolderTree> {
    let mut tree = FolderTree { files: Vec::new(), folders: Vec::new() };
    let mut pending = vec![String::new()];
    while let Some(folder) = pending.pop() {
        for name in read_dir(&root.join(&folder))? {
            let path = if folder.is_empty() { name } else { format!("{folder}/{name}") };
            if is_dir(&root.join(&path))? { pending.push(path) } else { tree.files.push(path) }
        }
        tree.folders.push(folder);
    }
    tree.files.sort();
    Ok(tree)
}

/// Whether the error reports a full disk or an exhausted quota.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Creates the additional name `to` for the file `from`, which must not change any more.
pub fn hard_link(from: &Path, to: &Path) -> io::Result<()> {
    check_injected_fault(FileOp::Link, to)?;
    simulate!(from, disk => disk.hard_link(from, to));
    check_in_place(to)?;
    match real::hard_link(from, to) {
        // NTFS allows 1,024 names, and a collection can have more branches.
        Err(error) if error.kind() == io::ErrorKind::TooManyLinks => {
            let mut copy = create_new(to)?;
            io::copy(&mut open(from)?, &mut copy)?;
            copy.sync_all()
        }
        linked => linked.map_err(|error| with_path(to, error)),
    }
}

/// Returns the number of hard links of a file.
pub fn link_count(path: &Path) -> io::Result<u64> {
    simulate!(path, disk => disk.link_count(path));
    Ok(info(path)?.links)
}

/// Returns the attributes of a file, or of a folder without its content. Follows symbolic links.
pub fn info(path: &Path) -> io::Result<FileInfo> {
    simulate!(path, disk => disk.info(path));
    system::info_at(path).map_err(|error| with_path(path, error))
}

/// Makes the names in a folder durable.
pub fn sync_dir(path: &Path) -> io::Result<()> {
    check_injected_fault(FileOp::Sync, path)?;
    Trash::check_finished(path)?;
    simulate!(path, disk => disk.sync_dir(path));
    check_in_place(path)?;
    system::sync_dir(path).map_err(|error| with_path(path, error))
}

/// Returns the free space for this process on the file system of the folder `path`, in bytes.
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    simulate!(path, disk => Ok(disk.free_bytes()));
    Ok(system::disk_space(path).map_err(|error| with_path(path, error))?.free_bytes)
}

/// Returns the total size of the file system of the folder `path`, in bytes.
pub fn total_bytes(path: &Path) -> io::Result<u64> {
    simulate!(path, disk => Ok(disk.total_bytes()));
    Ok(system::disk_space(path).map_err(|error| with_path(path, error))?.total_bytes)
}

/// Whether the rules of Windows for open files apply to this path.
pub(super) fn protects_open_files(path: &Path) -> bool {
    hooks::disk_of(path).map_or(system::PROTECTS_OPEN_FILES, |disk| disk.protects_open_files())
}

/// Prepares a locked data folder for all other calls, and completes renames that a crash has interrupted.
///
/// Returns `Unsupported` if its file system lacks hard links or working locks, and `InvalidFilename` if its
/// path is too long.
pub fn prepare_folder(dir: &Path) -> io::Result<()> {
    match check_file_system(dir) {
        // A node must start on a full disk, so that records can be deleted.
        Err(error) if !is_full(&error) => Err(error),
        _ => Trash::recover(dir),
    }
}

fn check_file_system(dir: &Path) -> io::Result<()> {
    simulate!(dir, _disk => Ok(()));
    if dir
        .join("./".repeat(INNER_PATH_BYTES / 2))
        .try_exists()
        .is_err_and(|error| error.kind() == io::ErrorKind::InvalidFilename)
    {
        let bytes = dir.as_os_str().len();
        let reason = format!(
            "its path has {bytes} bytes, and the system must allow {INNER_PATH_BYTES} more for its files"
        );
        return Err(with_path(dir, io::Error::new(io::ErrorKind::InvalidFilename, reason)));
    }
    let names = [".probe", ".probe-link"].map(|name| dir.join(name));
    let [probe, link] = &names;
    let _ = real::remove_file(link);
    let handles = [append(probe)?, append(probe)?];
    let lock_count = handles.iter().filter(|file| file.try_lock().unwrap_or(false)).count();
    drop(handles);
    let linked = real::hard_link(probe, link);
    names.iter().for_each(|name| drop(real::remove_file(name)));
    match linked {
        Err(error) if !is_full(&error) => Err(unsupported(dir, &format!("hard links ({error})"))),
        _ if lock_count != 1 => Err(unsupported(dir, "locks")),
        _ => Ok(()),
    }
}

fn unsupported(dir: &Path, feature: &str) -> io::Error {
    let advice = "use a local disk with a file system such as ext4, XFS, APFS or NTFS";
    let reason = format!("its file system does not support {feature}; {advice}");
    with_path(dir, io::Error::new(io::ErrorKind::Unsupported, reason))
}

/// Frees the space of removed files that were still open. Only Windows needs this call.
pub fn empty_trash(dir: &Path) {
    Trash::of(dir).inspect(Trash::empty);
}

#[cfg(test)]
mod tests;
