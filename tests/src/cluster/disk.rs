//! A disk with a power switch: an ext4 file system in a file, mounted through a loop device.
//!
//! A power cut is ext4's shutdown request (`EXT4_IOC_SHUTDOWN` without flushing the journal). From then on
//! every call fails, and all data that was not synced is lost after the next mount. A real disk that honors
//! syncs behaves the same way in a power cut. This requires root, `mkfs.ext4`, `mount` and `python3`.

use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};

use crate::process::{Finished, run};

/// Python script that prints a byte, waits for the end of its input, and shuts down the file system of its
/// argument. The request number is `_IOR('X', 125, __u32)`, the flag `EXT4_GOING_FLAGS_NOLOGFLUSH`.
const SHUTDOWN_SCRIPT: &str = "import fcntl, os, struct, sys\n\
                   os.write(1, b'.')\n\
                   os.read(0, 1)\n\
                   fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x8004587d, struct.pack('I', 2))\n";

/// A mounted disk. Dropping it unmounts and deletes it.
#[derive(Debug)]
pub struct Disk {
    dir: tempfile::TempDir,
    ballast: PathBuf,
}

impl Disk {
    /// Creates a disk of `mib` MiB. Returns an error if the machine does not support it.
    pub fn new(mib: u64) -> anyhow::Result<Disk> {
        let dir = tempfile::tempdir().context("cannot create a temporary folder")?;
        let image =
            std::fs::File::create(dir.path().join("image")).context("cannot create the disk image")?;
        image.set_len(mib << 20).context("cannot resize the disk image")?;
        std::fs::create_dir(dir.path().join("disk")).context("cannot create the mount point")?;
        let disk = Disk { ballast: dir.path().join("disk/ballast"), dir };
        run_command("mkfs.ext4", &["-q", "-F", "-m", "0", "-E", "lazy_itable_init=0"], &[&disk.image()])?;
        disk.mount()?;
        disk.verify_power_cut()?;
        Ok(disk)
    }

    /// Verifies with a real cut that a power cut loses unsynced data and nothing else.
    fn verify_power_cut(&self) -> anyhow::Result<()> {
        let [kept, lost] = ["kept", "lost"].map(|name| self.path().join(name));
        std::fs::write(&kept, "kept")?;
        std::fs::File::open(&kept)?.sync_all()?;
        std::fs::File::open(self.path())?.sync_all()?;
        std::fs::write(&lost, "lost")?;
        self.cut_after(|| Ok(()))?;
        self.restore_power()?;
        ensure!(std::fs::read(&kept).is_ok_and(|bytes| bytes == b"kept"), "a power cut lost synced data");
        ensure!(
            std::fs::read(&lost).map_or(true, |bytes| bytes.is_empty()),
            "a power cut did not lose unsynced data"
        );
        Ok(())
    }

    fn image(&self) -> PathBuf {
        self.dir.path().join("image")
    }

    /// Returns the mount point.
    pub fn path(&self) -> PathBuf {
        self.dir.path().join("disk")
    }

    fn mount(&self) -> anyhow::Result<()> {
        run_command("mount", &["-o", "loop"], &[&self.image(), &self.path()])
    }

    /// Calls `freeze`, then cuts the power: all further writes fail, and unsynced data is lost. Python starts
    /// first, because a busy machine needs a second for that, which would prolong the outage of frozen nodes.
    ///
    /// # Errors
    /// Returns an error if `freeze` or the shutdown request fails.
    pub fn cut_after(&self, freeze: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
        let mut script = Command::new("python3")
            .args(["-S", "-c", SHUTDOWN_SCRIPT])
            .arg(self.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start python3")?;
        script.stdout.take().context("no output")?.read_exact(&mut [0]).context("python3 has ended")?;
        let frozen = freeze();
        // This closes the input first.
        ensure!(script.wait()?.success(), "the shutdown request failed");
        frozen
    }

    /// Restores the power by mounting the disk again. No process may have a file open on it.
    ///
    /// # Errors
    /// Returns an error if the disk cannot be unmounted or mounted.
    pub fn restore_power(&self) -> anyhow::Result<()> {
        run_command("umount", &[], &[&self.path()])?;
        // A mount namespace of another process can keep the failed file system alive. A mount of the same
        // image would return it.
        let copy = self.dir.path().join("copy");
        run_command("cp", &["--sparse=always"], &[&self.image(), &copy])?;
        std::fs::rename(copy, self.image()).context("cannot replace the image")?;
        self.mount()
    }

    /// Fills the disk completely.
    ///
    /// # Errors
    /// Returns an error if a write fails for another reason than a full disk.
    pub fn fill(&self) -> anyhow::Result<()> {
        let mut ballast =
            std::fs::File::create(&self.ballast).context("cannot create the file that fills the disk")?;
        let block = vec![0xA5; 64 << 10];
        loop {
            match ballast.write_all(&block) {
                Ok(()) => {}
                Err(error) if error.kind() == std::io::ErrorKind::StorageFull => return Ok(()),
                Err(error) => return Err(error).context("cannot fill the disk"),
            }
        }
    }

    /// Removes the data of [`Disk::fill`].
    ///
    /// # Errors
    /// Returns an error if the file cannot be removed.
    pub fn free(&self) -> anyhow::Result<()> {
        std::fs::remove_file(&self.ballast).context("cannot remove the file that fills the disk")
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Best effort: the disk may not be mounted, or a process that is exiting may still use it.
        let _ = run_command("umount", &["-l"], &[&self.path()]);
    }
}

fn run_command(program: &str, args: &[&str], paths: &[&Path]) -> anyhow::Result<()> {
    let mut command = Command::new(program);
    command.args(args).args(paths);
    let Finished { code, stderr, .. } = run(command).with_context(|| program.to_owned())?;
    ensure!(code == Some(0), "{program}: {}", stderr.trim());
    Ok(())
}
