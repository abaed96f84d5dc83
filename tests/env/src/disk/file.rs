//! An open file of a simulated disk.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

use flotilla_env::hooks::{OpenMode, VirtualFile};
use flotilla_platform::file::FileExt;
use rand::RngExt as _;

use super::content::FileContent;
use super::{Disk, DiskState, Failure, random_event};

#[derive(Debug)]
pub(super) struct SimulatedFile {
    disk: Arc<Disk>,
    number: u64,
    process: u64,
    mode: OpenMode,
    position: u64,
}

impl Disk {
    pub(super) fn open_file(self: &Arc<Disk>, path: &Path, mode: OpenMode) -> io::Result<SimulatedFile> {
        let mut state = self.state.lock();
        let path = self.relative_path(path);
        let number = match state.tree.find(path) {
            Ok(inode) if inode.is_dir => return Err(ErrorKind::IsADirectory.into()),
            Ok(_) if mode == OpenMode::CreateNew => return Err(ErrorKind::AlreadyExists.into()),
            Ok(inode) if mode == OpenMode::Create => state.check_unused(path).map(|()| inode.number)?,
            Ok(inode) => inode.number,
            Err(e) if matches!(mode, OpenMode::Read | OpenMode::Existing) => return Err(e),
            Err(_) => {
                state.count_change()?;
                state.check_new_path(path)?;
                let number = state.tree.create(path)?;
                state.files.insert(number, FileContent::default());
                number
            }
        };
        if mode == OpenMode::Create
            && let Some(file) = state.files.get_mut(&number)
            && file.len() > 0
        {
            file.resize(0);
        }
        *state.handles.entry(number).or_default() += 1;
        Ok(SimulatedFile { disk: self.clone(), number, process: state.process, mode, position: 0 })
    }
}

impl SimulatedFile {
    /// Runs `work` on the file. Returns an error if the process of this handle has ended.
    fn with_file<T>(&self, work: impl FnOnce(&mut DiskState, u64) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.disk.state.lock();
        if state.process != self.process {
            return Err(Failure::Io.error());
        }
        work(&mut state, self.number)
    }
}

impl VirtualFile for SimulatedFile {
    fn len(&self) -> io::Result<u64> {
        self.with_file(|state, number| Ok(state.files.get(&number).map_or(0, FileContent::len)))
    }

    fn content(&self) -> io::Result<Vec<u8>> {
        self.with_file(|state, number| Ok(state.files.get(&number).map_or_default(|f| f.visible.clone())))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.with_file(|state, number| {
            state.count_change()?;
            state.check_rule("to resize a file that is open for appending", || {
                self.mode == OpenMode::Append
            })?;
            let old_len = state.files.get(&number).map_or(0, FileContent::len);
            state.check_space(len.saturating_sub(old_len))?;
            state.files.entry(number).or_default().resize(len);
            Ok(())
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        self.with_file(|state, number| {
            state.count_change()?;
            state.check_rule("to sync a file that is open for reading", || self.mode == OpenMode::Read)?;
            let failed = state.inject_write_error();
            let stop_at = state.count_sync();
            let is_skipped = state.skips_sync.is_some_and(|matches| matches(&state.tree.path_of(number)));
            let Some(file) = state.files.get_mut(&number) else { return Ok(()) };
            match &failed {
                // The sync has no effect, so the blocks stay unsynced until the power fails.
                _ if stop_at.is_some_and(|stop| !stop.is_done) => {}
                _ if is_skipped => {}
                Ok(()) => file.sync(),
                Err(_) => file.sync_failed(),
            }
            match stop_at {
                Some(_) => Err(state.stop(state.tree.path_of(number))),
                None => failed,
            }
        })
    }

    fn sync_all(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn lock(&self) -> bool {
        self.disk.state.lock().locked.insert(self.number)
    }

    fn unlock(&self) {
        // If the process has ended, its locks are already released.
        let _ = self.with_file(|state, number| Ok(state.locked.remove(&number)));
    }
}

impl Drop for SimulatedFile {
    fn drop(&mut self) {
        let mut state = self.disk.state.lock();
        if state.process == self.process {
            state.handles.entry(self.number).and_modify(|count| *count -= 1);
        }
    }
}

impl FileExt for SimulatedFile {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        self.with_file(|state, number| {
            let DiskState { files, rng, rates, counts, .. } = state;
            if random_event(rng, rates.read_errors) {
                counts.read_errors += 1;
                return Err(Failure::Io.error());
            }
            let Some(file) = files.get(&number) else { return Ok(0) };
            let begin = file.visible.len().min(offset as usize);
            let count = bytes.len().min(file.visible.len() - begin);
            bytes[..count].copy_from_slice(&file.visible[begin..begin + count]);
            if count > 0 && random_event(rng, rates.read_flips) {
                counts.read_flips += 1;
                bytes[rng.random_range(0..count)] ^= 1 << rng.random_range(0..8);
            }
            Ok(count)
        })
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        self.with_file(|state, number| {
            state.count_change()?;
            state.inject_write_error()?;
            let len = state.files.get(&number).map_or(0, FileContent::len);
            state.check_space((offset + bytes.len() as u64).saturating_sub(len))?;
            state.files.entry(number).or_default().write(bytes, offset);
            Ok(bytes.len())
        })
    }
}

impl io::Read for SimulatedFile {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let count = self.read_at(bytes, self.position)?;
        self.position += count as u64;
        Ok(count)
    }
}

impl io::Write for SimulatedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let offset = if self.mode == OpenMode::Append { self.len()? } else { self.position };
        let count = self.write_at(bytes, offset)?;
        self.position = offset + count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl io::Seek for SimulatedFile {
    fn seek(&mut self, to: io::SeekFrom) -> io::Result<u64> {
        let offset_from =
            |base: u64, delta: i64| base.checked_add_signed(delta).ok_or(ErrorKind::InvalidInput);
        self.position = match to {
            io::SeekFrom::Start(offset) => offset,
            io::SeekFrom::End(delta) => offset_from(self.len()?, delta)?,
            io::SeekFrom::Current(delta) => offset_from(self.position, delta)?,
        };
        Ok(self.position)
    }
}
