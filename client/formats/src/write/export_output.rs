//! Output of an export: standard output, or a file that only gets its final name when it is complete.

use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use crate::files;

const BUFFER_BYTES: usize = 1 << 18;

/// Returns whether the path is `-`, which means standard output.
pub fn is_stdout(path: &Path) -> bool {
    path == Path::new("-")
}

/// An open output.
pub struct ExportOutput {
    sink: BufWriter<OutputTarget>,
    bytes: u64,
}

enum OutputTarget {
    Stdout(std::io::Stdout),
    File(StagedFile),
}

/// A temporary file, which is renamed when it is complete and otherwise deleted on drop.
struct StagedFile {
    file: files::File,
    temp_path: PathBuf,
    path: PathBuf,
    is_whole: bool,
}

impl ExportOutput {
    /// Opens `path` for writing; `-` is standard output.
    pub fn begin(path: &Path) -> anyhow::Result<ExportOutput> {
        let sink = if is_stdout(path) {
            OutputTarget::Stdout(std::io::stdout())
        } else {
            OutputTarget::File(StagedFile::begin(path)?)
        };
        Ok(ExportOutput { sink: BufWriter::with_capacity(BUFFER_BYTES, sink), bytes: 0 })
    }

    /// Flushes the output. Syncs a file and gives it its final name. Returns the number of bytes.
    pub fn finish(self) -> anyhow::Result<u64> {
        let sink = self.sink.into_inner().map_err(std::io::IntoInnerError::into_error)?;
        match sink {
            OutputTarget::Stdout(mut stdout) => stdout.flush()?,
            OutputTarget::File(staged) => staged.finish()?,
        }
        Ok(self.bytes)
    }
}

impl Write for ExportOutput {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let written = self.sink.write(bytes)?;
        self.bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.sink.flush()
    }
}

impl Write for OutputTarget {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        match self {
            OutputTarget::Stdout(stdout) => stdout.write(bytes),
            OutputTarget::File(staged) => staged.file.write(bytes),
        }
    }

    fn flush(&mut self) -> std::io::Result<()> {
        match self {
            OutputTarget::Stdout(stdout) => stdout.flush(),
            OutputTarget::File(staged) => staged.file.flush(),
        }
    }
}

impl StagedFile {
    fn begin(path: &Path) -> anyhow::Result<StagedFile> {
        let mut staged = path.as_os_str().to_owned();
        // Unique per process, so that concurrent exports to the same path do not conflict.
        staged.push(format!(".part-{}", std::process::id()));
        let staged = PathBuf::from(staged);
        Ok(StagedFile {
            file: files::create(&staged)?,
            temp_path: staged,
            path: path.to_owned(),
            is_whole: false,
        })
    }

    fn finish(mut self) -> anyhow::Result<()> {
        self.file.sync_all()?;
        files::rename(&self.temp_path, &self.path)?;
        self.is_whole = true;
        Ok(())
    }
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        if !self.is_whole {
            // Ignore errors: the name shows that the file is only partial.
            let _ = files::remove_file(&self.temp_path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_gets_final_name_when_complete() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.jsonl");
        std::fs::write(&path, "old").unwrap();
        let mut out = ExportOutput::begin(&path).unwrap();
        out.write_all(b"half").unwrap();
        drop(out);
        assert_eq!(std::fs::read(&path).unwrap(), b"old");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
        let mut out = ExportOutput::begin(&path).unwrap();
        out.write_all(b"whole").unwrap();
        assert_eq!(out.finish().unwrap(), 5);
        assert_eq!(std::fs::read(&path).unwrap(), b"whole");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
