//! Output of an export: standard output, or a file that only gets its final name when it is complete.

use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use crate::{files, terminal};

const BUFFER_BYTES: usize = 1 << 18;

/// Returns whether the path is `-`, which means standard output.
pub fn is_stdout(path: &Path) -> bool {
    path == Path::new("-")
}

/// An open output.
pub struct ExportOutput {
    sink: BufWriter<Box<dyn Write + Send>>,
    /// `None` for standard output.
    staged: Option<StagedFile>,
    bytes: u64,
}

/// A temporary file, which is renamed when it is complete and otherwise deleted on drop.
struct StagedFile {
    file: files::File,
    temp_path: PathBuf,
    path: PathBuf,
}

impl ExportOutput {
    /// Opens `path` for writing; `-` is standard output.
    pub fn begin(path: &Path) -> anyhow::Result<ExportOutput> {
        let mut staged = None;
        let sink: Box<dyn Write + Send> = if is_stdout(path) {
            Box::new(terminal::file_stdout())
        } else {
            let mut temp_path = path.to_owned();
            // Unique per process, so that concurrent exports to the same path do not conflict.
            temp_path.as_mut_os_string().push(format!(".part-{}", std::process::id()));
            let file = files::create(&temp_path)?;
            staged = Some(StagedFile { file: file.clone(), temp_path, path: path.to_owned() });
            Box::new(file)
        };
        Ok(ExportOutput { sink: BufWriter::with_capacity(BUFFER_BYTES, sink), staged, bytes: 0 })
    }

    /// Flushes the output. Syncs a file and gives it its final name. Returns the number of bytes.
    pub fn finish(mut self) -> anyhow::Result<u64> {
        self.sink.flush()?;
        if let Some(staged) = &self.staged {
            staged.file.sync_all()?;
            files::rename(&staged.temp_path, &staged.path)?;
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

impl Drop for StagedFile {
    fn drop(&mut self) {
        // A finished file has another name. After other errors, the name shows that the file is only partial.
        let _ = std::fs::remove_file(&self.temp_path);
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
