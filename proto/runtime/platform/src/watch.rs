//! Reports writes to files, with inotify. Other systems than Linux have no watcher.
#![cfg_attr(not(target_os = "linux"), allow(unused))]

use std::fs::File;
use std::io;
use std::path::Path;

#[cfg(target_os = "linux")]
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, Reader, WatchFlags};

/// Identifies a watched file. All hard links of a file have the same one.
pub type WatchId = i32;

/// A set of watched files. It knows of a write when the call of the writer returns.
#[derive(Debug)]
pub struct Watcher(File);

impl Watcher {
    /// Returns `None` if the system has no watcher.
    pub fn new() -> io::Result<Option<Watcher>> {
        cfg_select! {
            target_os = "linux" => {
                Ok(Some(Watcher(inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?.into())))
            }
            _ => Ok(None),
        }
    }

    /// Starts to watch a file.
    pub fn add(&self, path: &Path) -> io::Result<WatchId> {
        cfg_select! {
            target_os = "linux" => Ok(inotify::add_watch(&self.0, path, WatchFlags::MODIFY)?),
            _ => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Stops watching a file, under all its names.
    pub fn remove(&self, id: WatchId) {
        // It fails only if the system has already removed the watch.
        #[cfg(target_os = "linux")]
        let _ = inotify::remove_watch(&self.0, id);
    }

    /// Whether [`Watcher::take_writes`] may report something. Costs one short system call.
    pub fn has_events(&self) -> bool {
        cfg_select! {
            target_os = "linux" => rustix::io::ioctl_fionread(&self.0) != Ok(0),
            _ => false,
        }
    }

    /// Reports the files that were written since the last call; `None` stands for any file.
    pub fn take_writes(&self, mut report: impl FnMut(Option<WatchId>)) {
        #[cfg(target_os = "linux")]
        {
            let mut buffer = [std::mem::MaybeUninit::uninit(); 1_024];
            let mut reader = Reader::new(&self.0, &mut buffer);
            while let Ok(event) = reader.next() {
                if event.events().intersects(ReadFlags::MODIFY | ReadFlags::QUEUE_OVERFLOW) {
                    report(event.events().contains(ReadFlags::MODIFY).then_some(event.wd()));
                }
            }
        }
    }
}
