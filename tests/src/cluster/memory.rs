//! Memory limits: a control group (version 1) that a running process can join.
//!
//! Above the limit the kernel first drops cached pages and then kills processes, as on a machine with too
//! little memory. Memory that the process allocated before it joined does not count. This requires root and a
//! mounted memory controller.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};

use crate::process::{command, run};

/// Mount point of the memory controller.
const CONTROLLER: &str = "/sys/fs/cgroup/memory";
const PROBE_LIMIT_MIB: u64 = 16;

/// A control group. Dropping it removes the group.
#[derive(Debug)]
pub struct MemoryGroup {
    group: PathBuf,
}

impl MemoryGroup {
    /// Creates a group without a limit. Returns an error if the machine does not support it.
    pub fn new() -> anyhow::Result<MemoryGroup> {
        // The temporary folder has a unique name.
        let dir = tempfile::tempdir_in(CONTROLLER).context(CONTROLLER)?;
        let memory = MemoryGroup { group: dir.keep() };
        memory.verify_limit()?;
        Ok(memory)
    }

    /// Verifies that a process above the limit is killed.
    fn verify_limit(&self) -> anyhow::Result<()> {
        self.limit(PROBE_LIMIT_MIB << 20)?;
        let script = format!(
            "echo $$ > {}; exec head -c {} /dev/zero | tail",
            self.file("cgroup.procs"),
            PROBE_LIMIT_MIB << 22
        );
        let finished = run(command(Path::new("sh"), &["-c", &script]))?;
        ensure!(finished.code != Some(0), "the kernel did not kill a process above the limit");
        self.set("memory.limit_in_bytes", "-1")
    }

    fn file(&self, name: &str) -> String {
        self.group.join(name).display().to_string()
    }

    fn set(&self, name: &str, value: &str) -> anyhow::Result<()> {
        std::fs::write(self.group.join(name), value).with_context(|| format!("{name} = {value}"))
    }

    /// Moves a process with all of its threads into the group.
    ///
    /// # Errors
    /// Returns an error if the process cannot be moved.
    pub fn add_process(&self, process: u32) -> anyhow::Result<()> {
        self.set("cgroup.procs", &process.to_string())
    }

    /// Returns the memory in use, in bytes. Counts only memory that the processes allocated in this group.
    ///
    /// # Errors
    /// Returns an error if the usage cannot be read.
    pub fn used_bytes(&self) -> anyhow::Result<u64> {
        let text = std::fs::read_to_string(self.group.join("memory.usage_in_bytes"))
            .context("cannot read the memory usage")?;
        text.trim().parse().context("cannot read the memory usage")
    }

    /// Sets the memory limit.
    ///
    /// # Errors
    /// Returns an error if the kernel cannot reduce the usage below the limit.
    pub fn limit(&self, bytes: u64) -> anyhow::Result<()> {
        self.set("memory.limit_in_bytes", &bytes.to_string())
    }
}

impl Drop for MemoryGroup {
    fn drop(&mut self) {
        // Best effort: a process that is exiting may still be in the group, so the remaining processes return
        // to the root group.
        let processes = std::fs::read_to_string(self.group.join("cgroup.procs")).unwrap_or_default();
        for process in processes.lines() {
            let _ = std::fs::write(Path::new(CONTROLLER).join("cgroup.procs"), process);
        }
        let _ = std::fs::remove_dir(&self.group);
    }
}
