//! Folders and names: the visible and the durable ones.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Component, Path, PathBuf};

const ROOT: u64 = 0;

/// The file or folder behind a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Inode {
    pub(super) number: u64,
    pub(super) is_dir: bool,
}

type FolderEntries = BTreeMap<String, Inode>;

#[derive(Clone, Debug, Default)]
struct Folder {
    visible: FolderEntries,
    durable: FolderEntries,
}

#[derive(Clone, Debug)]
pub(super) struct Tree {
    folders: BTreeMap<u64, Folder>,
    last: u64,
}

impl Default for Tree {
    fn default() -> Tree {
        Tree { folders: BTreeMap::from([(ROOT, Folder::default())]), last: ROOT }
    }
}

fn names(path: &Path) -> io::Result<Vec<&str>> {
    path.components()
        .map(|part| match part {
            Component::Normal(name) => name.to_str().ok_or(ErrorKind::InvalidInput.into()),
            _ => Err(ErrorKind::InvalidInput.into()),
        })
        .collect()
}

impl Tree {
    pub(super) fn find(&self, path: &Path) -> io::Result<Inode> {
        let mut inode = Inode { number: ROOT, is_dir: true };
        for name in names(path)? {
            let folder = self.folders.get(&inode.number).filter(|_| inode.is_dir);
            let folder = folder.ok_or(ErrorKind::NotADirectory)?;
            inode = *folder.visible.get(name).ok_or(ErrorKind::NotFound)?;
        }
        Ok(inode)
    }

    /// Returns the names in the parent folder, and the last component of the path.
    fn parent_entries<'a>(&mut self, path: &'a Path) -> io::Result<(&mut FolderEntries, &'a str)> {
        let name = path.file_name().and_then(|name| name.to_str()).ok_or(ErrorKind::InvalidInput)?;
        let folder = self.find(path.parent().unwrap_or(Path::new("")))?;
        let names = self.folders.get_mut(&folder.number).filter(|_| folder.is_dir);
        Ok((&mut names.ok_or(ErrorKind::NotADirectory)?.visible, name))
    }

    fn next_number(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    pub(super) fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let inode = self.find(path)?;
        let folder = self.folders.get(&inode.number).filter(|_| inode.is_dir);
        Ok(folder.ok_or(ErrorKind::NotADirectory)?.visible.keys().cloned().collect())
    }

    /// Creates a name for a new file and returns the number of the file.
    pub(super) fn create(&mut self, path: &Path) -> io::Result<u64> {
        let number = self.next_number();
        let (names, name) = self.parent_entries(path)?;
        names.insert(name.to_owned(), Inode { number, is_dir: false });
        Ok(number)
    }

    pub(super) fn create_dir_all(&mut self, path: &Path) -> io::Result<()> {
        let mut parent = ROOT;
        for name in names(path)? {
            let number = self.next_number();
            let Some(folder) = self.folders.get_mut(&parent) else {
                return Err(ErrorKind::NotADirectory.into());
            };
            let inode = *folder.visible.entry(name.to_owned()).or_insert(Inode { number, is_dir: true });
            if !inode.is_dir {
                return Err(ErrorKind::NotADirectory.into());
            }
            self.folders.entry(inode.number).or_default();
            parent = inode.number;
        }
        Ok(())
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let source = self.find(from)?;
        if let Ok(target) = self.find(to) {
            let is_full = self
                .folders
                .get(&target.number)
                .is_some_and(|folder| target.is_dir && !folder.visible.is_empty());
            match (source.is_dir, target.is_dir) {
                (true, true) if is_full => return Err(ErrorKind::DirectoryNotEmpty.into()),
                (true, false) => return Err(ErrorKind::NotADirectory.into()),
                (false, true) => return Err(ErrorKind::IsADirectory.into()),
                _ => {}
            }
        }
        let (names, name) = self.parent_entries(to)?;
        names.insert(name.to_owned(), source);
        let (names, name) = self.parent_entries(from)?;
        names.remove(name);
        Ok(())
    }

    pub(super) fn link(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let inode = self.find(from)?;
        if inode.is_dir {
            return Err(ErrorKind::PermissionDenied.into());
        }
        let (names, name) = self.parent_entries(to)?;
        if names.contains_key(name) {
            return Err(ErrorKind::AlreadyExists.into());
        }
        names.insert(name.to_owned(), inode);
        Ok(())
    }

    pub(super) fn link_count(&self, path: &Path) -> io::Result<u64> {
        let target = self.find(path)?;
        let names = self.folders.values().flat_map(|folder| folder.visible.values());
        Ok(names.filter(|inode| inode.number == target.number).count() as u64)
    }

    /// Deletes a file, or a folder with its content.
    pub(super) fn remove(&mut self, path: &Path, is_dir: bool) -> io::Result<()> {
        if self.find(path)?.is_dir != is_dir {
            return Err(if is_dir { ErrorKind::NotADirectory } else { ErrorKind::IsADirectory }.into());
        }
        let (names, name) = self.parent_entries(path)?;
        names.remove(name);
        Ok(())
    }

    pub(super) fn sync(&mut self, path: &Path) -> io::Result<()> {
        let inode = self.find(path)?;
        let folder = self.folders.get_mut(&inode.number).filter(|_| inode.is_dir);
        let folder = folder.ok_or(ErrorKind::NotADirectory)?;
        folder.durable = folder.visible.clone();
        Ok(())
    }

    /// Applies a power failure.
    pub(super) fn apply_power_cut(&mut self, survives: &mut impl FnMut() -> bool) {
        for Folder { visible, durable } in self.folders.values_mut() {
            let names: BTreeSet<&String> = visible.keys().chain(durable.keys()).collect();
            let changed: Vec<String> =
                names.into_iter().filter(|name| visible.get(*name) != durable.get(*name)).cloned().collect();
            for name in changed {
                match visible.get(&name) {
                    _ if !survives() => {}
                    Some(inode) => drop(durable.insert(name, *inode)),
                    None => drop(durable.remove(&name)),
                }
            }
            *visible = durable.clone();
        }
    }

    /// Returns all files with a name and removes folders without one. Call it only after a power failure,
    /// when no file is open.
    pub(super) fn linked_files(&mut self) -> BTreeSet<u64> {
        let mut files = BTreeSet::new();
        let mut folders = BTreeSet::from([ROOT]);
        let mut pending = vec![ROOT];
        while let Some(number) = pending.pop() {
            for inode in self.folders.get(&number).into_iter().flat_map(|folder| folder.visible.values()) {
                if !inode.is_dir {
                    files.insert(inode.number);
                } else if folders.insert(inode.number) {
                    pending.push(inode.number);
                }
            }
        }
        self.folders.retain(|number, _| folders.contains(number));
        files
    }

    /// Returns a path of this file, or an empty path if it was deleted.
    pub(super) fn path_of(&self, number: u64) -> PathBuf {
        let found = self.paths().into_iter().find(|(_, file)| *file == number);
        found.map(|(path, _)| path).unwrap_or_default()
    }

    /// Returns all files with their paths.
    pub(super) fn paths(&self) -> Vec<(PathBuf, u64)> {
        let mut files = Vec::new();
        let mut pending = vec![(PathBuf::new(), ROOT)];
        while let Some((path, number)) = pending.pop() {
            for (name, entry) in self.folders.get(&number).into_iter().flat_map(|folder| &folder.visible) {
                let path = path.join(name);
                if entry.is_dir {
                    pending.push((path, entry.number))
                } else {
                    files.push((path, entry.number))
                }
            }
        }
        files.sort();
        files
    }
}
