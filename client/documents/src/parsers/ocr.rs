//! Reads the text of an image with Tesseract, in all languages that it has.

use std::io::{Read as _, Write as _};
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;
use std::thread;
use std::time::Instant;

use anyhow::{Context as _, ensure};

use super::markdown_writer::{Gap, MarkdownWriter};
use crate::limits::{CHECK_INTERVAL, LIMITS, without_time_limit};

/// The end of each message about a missing Tesseract.
pub const OCR_REMEDY: &str = "install Tesseract for OCR";
/// The data that detects the orientation of a page.
const ORIENTATION: &str = "osd";
/// The starts of PNG, JPEG, TIFF and of a portable graymap.
const SIGNATURES: [&[u8]; 5] = [b"\x89PNG\r\n\x1a\n", b"\xff\xd8\xff", b"II*\0", b"MM\0*", b"P5\n"];

static LANGUAGES: LazyLock<Vec<String>> = LazyLock::new(|| {
    let output = Command::new("tesseract").arg("--list-langs").stdin(Stdio::null()).output();
    let list = output.map(|output| output.stdout).unwrap_or_default();
    String::from_utf8_lossy(&list).lines().skip(1).map(str::to_owned).collect()
});

/// Whether Tesseract is installed, with at least one language.
pub fn has_ocr() -> bool {
    LANGUAGES.iter().any(|language| language != ORIENTATION)
}

/// Returns Markdown, with a form feed after each page if there are several.
pub fn read(image: &[u8]) -> anyhow::Result<String> {
    // Tesseract must receive nothing but images.
    let is_image = image.len() > 16 && SIGNATURES.iter().any(|start| image.starts_with(start));
    ensure!(is_image, "the image is damaged");
    ensure!(has_ocr(), "only an image, {OCR_REMEDY}");
    let languages: Vec<&str> =
        LANGUAGES.iter().map(String::as_str).filter(|name| *name != ORIENTATION).collect();
    let segmentation = if languages.len() < LANGUAGES.len() { "1" } else { "3" };
    let mut child = Command::new("tesseract")
        .args(["stdin", "stdout", "--psm", segmentation, "-l", &languages.join("+")])
        // Its threads mostly wait for each other.
        .env("OMP_THREAD_LIMIT", "1")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()?;
    let (mut input, mut output) = child.stdin.take().zip(child.stdout.take()).context("a pipe is closed")?;
    let mut text = Vec::new();
    thread::scope(|scope| {
        // If a pipe fails, the exit status has the reason.
        scope.spawn(move || input.write_all(image));
        scope.spawn(|| output.read_to_end(&mut text));
        let result = without_time_limit(|| wait(&mut child));
        let _ = child.kill();
        let _ = child.wait();
        result
    })?;
    let text = String::from_utf8_lossy(&text);
    let pages: Vec<&str> = text.trim_end().split('\x0c').collect();
    let mut writer = MarkdownWriter::default();
    for page in &pages {
        for line in page.lines() {
            writer.words(line);
            writer.gap(if line.trim().is_empty() { Gap::Paragraph } else { Gap::Line });
        }
        if pages.len() > 1 {
            writer.end_page();
        }
    }
    Ok(writer.into_text())
}

/// Applies the memory limit of a parser to Tesseract, and a longer time limit, because a TIFF has many pages.
fn wait(child: &mut Child) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        if let Some(status) = child.try_wait()? {
            ensure!(status.success(), "Tesseract cannot read the image");
            return Ok(());
        }
        // Only Linux has this file.
        let status = std::fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap_or_default();
        let kilobytes =
            status.split_once("VmRSS:").and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok());
        LIMITS.check(kilobytes.unwrap_or(0_usize) << 10, started.elapsed() / 10)?;
        thread::sleep(CHECK_INTERVAL);
    }
}
