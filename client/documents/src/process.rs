//! Runs the parsers in a child process, so that a crash, a hang or a compression bomb costs one file.
//!
//! A request is a line of JSON with the format, the encoding and the length, followed by the bytes of the
//! file. The response is a line of JSON. The child enforces its own limits, so they also apply if its parent
//! is killed.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::process::{Child, Command, Stdio};

use anyhow::Context as _;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use flotilla_formats::text::Encoding;

use crate::Document;
use crate::limits::LIMITS;
use crate::parsers::{Format, PixelShape};

/// The argument for which the present program must call [`serve`].
pub const COMMAND: &str = "parse-documents";

/// A document, or the reason why a file has none.
pub type Conversion = Result<Document, String>;

/// Starts a child process on demand, and reuses it until a file fails.
#[derive(Debug, Default)]
pub struct ParserProcess {
    child: Option<Child>,
    encoding: Option<&'static Encoding>,
}

impl ParserProcess {
    /// `encoding` replaces the guess for texts that are not Unicode.
    pub fn new(encoding: Option<&'static Encoding>) -> ParserProcess {
        ParserProcess { child: None, encoding }
    }

    /// Blocks until the child has converted the file.
    ///
    /// # Errors
    /// If the process cannot start. The inner result contains all errors that the file causes.
    pub fn parse(&mut self, format: Format, bytes: &[u8]) -> anyhow::Result<Conversion> {
        let child = match &mut self.child {
            Some(child) => child,
            None => self.child.insert(spawn().context("starting the parser")?),
        };
        let request = (format, self.encoding.map_or("", Encoding::name), bytes.len());
        let conversion = exchange(child, request, bytes).unwrap_or_else(|_| Err("the parser crashed".into()));
        if conversion.is_err() {
            *self = ParserProcess::new(self.encoding);
        }
        Ok(conversion)
    }
}

impl Drop for ParserProcess {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Returns the red, green and blue bytes of each pixel, or the reason why the file has none.
///
/// # Errors
/// If the process cannot start.
pub fn pixels(file: &[u8], shape: PixelShape) -> anyhow::Result<Result<Vec<u8>, String>> {
    let conversion = ParserProcess::default().parse(Format::Pixels(shape), file)?;
    Ok(conversion.map(|document| BASE64_STANDARD.decode(document.text).unwrap_or_default()))
}

fn spawn() -> io::Result<Child> {
    Command::new(flotilla_platform::process::own_program()?)
        .arg(COMMAND)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
}

fn exchange(child: &mut Child, request: (Format, &str, usize), bytes: &[u8]) -> anyhow::Result<Conversion> {
    let (input, output) = child.stdin.as_mut().zip(child.stdout.as_mut()).context("a pipe is closed")?;
    writeln!(input, "{}", serde_json::to_string(&request)?)?;
    input.write_all(bytes)?;
    let mut line = String::new();
    BufReader::new(output).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}

/// Answers requests until standard input ends or a file fails. The process must then exit, because the thread
/// of a parser may still run.
pub fn serve() -> anyhow::Result<()> {
    // In a container with less memory than the limit, Linux then kills this process and not the server.
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    let mut input = io::stdin().lock();
    while let Some(line) = input.by_ref().lines().next() {
        let (format, label, len): (Format, String, usize) = serde_json::from_str(&line?)?;
        let encoding = Encoding::for_label(label.as_bytes());
        let mut bytes = vec![0; len];
        input.read_exact(&mut bytes)?;
        let conversion: Conversion =
            LIMITS.run(move || format.parse(bytes, encoding)).map_err(|e| format!("{e:#}"));
        writeln!(io::stdout(), "{}", serde_json::to_string(&conversion)?)?;
        if conversion.is_err() {
            break;
        }
    }
    Ok(())
}
