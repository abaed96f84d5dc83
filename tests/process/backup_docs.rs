//! Runs the walkthrough of the page about backups as written, in an empty folder.

use crate::quick_start::{blocks, run_shell_blocks};

const PAGE: &str = include_str!("../../docs/src/backup.md");

#[test]
#[ignore = "slow"]
fn backup_walkthrough_works_as_written() {
    let (walkthrough, _) = PAGE.split_once("\n## Contents of a backup").unwrap();
    let output = run_shell_blocks(walkthrough);
    // Ids and times differ between runs, but content digests do not.
    let samples = blocks(walkthrough, "text").into_iter().flat_map(str::lines);
    let restored: Vec<&str> = samples.filter(|line| line.starts_with("restored ")).collect();
    assert_eq!(restored.len(), 2, "{restored:?}");
    for text in restored.into_iter().chain(["sent 0 B", "is intact"]) {
        assert!(output.contains(text), "{text:?} is missing in:\n{output}");
    }
}

#[test]
#[ignore = "slow"]
fn backup_jobs_page_works_as_written() {
    let section = PAGE.split("\n## ").find(|section| section.starts_with("Backups on request\n")).unwrap();
    let output = run_shell_blocks(section);
    assert!(output.contains(r#""kind":"restore","state":"succeeded""#), "{output}");
}
