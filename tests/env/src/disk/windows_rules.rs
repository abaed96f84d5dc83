//! The calls that Windows can refuse. The rules are stricter than any single version: each open file counts
//! as mapped, and under all of its names.

use std::io::{self, ErrorKind};
use std::path::Path;

use flotilla_platform::names::is_portable;

use super::DiskState;

impl DiskState {
    /// Refuses a call if the rules apply and forbid it.
    pub(super) fn check_rule(&self, rule: &str, is_broken: impl FnOnce() -> bool) -> io::Result<()> {
        if self.has_windows_rules && is_broken() {
            return Err(io::Error::new(ErrorKind::PermissionDenied, format!("Windows refuses {rule}")));
        }
        Ok(())
    }

    /// Refuses to remove, replace or truncate an open file, or a folder that contains one.
    pub(super) fn check_unused(&self, path: &Path) -> io::Result<()> {
        self.check_rule("this change of an open file", || self.is_in_use(path))
    }

    fn is_in_use(&self, path: &Path) -> bool {
        match self.tree.list(path) {
            Ok(names) => names.iter().any(|name| self.is_in_use(&path.join(name))),
            Err(_) => self.tree.find(path).is_ok_and(|file| self.handles.get(&file.number) > Some(&0)),
        }
    }

    /// Refuses reserved names, and names that differ from an existing one only in their case.
    pub(super) fn check_new_path(&self, path: &Path) -> io::Result<()> {
        self.check_rule("this name", || {
            let missing = path.ancestors().take_while(|path| self.tree.find(path).is_err());
            missing.filter_map(|path| path.parent().zip(path.file_name()?.to_str())).any(|(folder, name)| {
                let others = self.tree.list(folder).unwrap_or_default();
                !is_portable(name) || others.iter().any(|other| other.eq_ignore_ascii_case(name))
            })
        })
    }

    pub(super) fn check_rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        if self.tree.find(from)?.is_dir {
            self.check_rule("to replace a folder", || self.tree.find(to).is_ok())?;
            self.check_unused(from)?;
        }
        self.check_new_path(to)?;
        self.check_unused(to)
    }
}
