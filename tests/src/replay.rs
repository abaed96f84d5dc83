//! Replays fuzz corpora as ordinary tests: passes every stored input, and mutated copies of it, to a parser.
//! The mutations are the same in each run.
//!
//! The corpora are in `fuzz/corpus/<target>`, and `fuzz/README.md` describes the targets. The function under
//! test takes bytes and panics if the parser violates its contract. In that case the replay prints the input
//! and a command that adds it to the corpus.
#![allow(
    clippy::panic,
    reason = "only tests call this, and a corpus that cannot be read fails the test with its path"
)]

use std::path::PathBuf;

use rand::RngExt as _;
use rand::rngs::SmallRng;

use crate::seed;

/// Maximum size of a mutated input.
const BYTES_MAX: usize = 8 << 10;
/// Boundary values for lengths and counts.
const BOUNDARY_VALUES: [u64; 9] =
    [0, 1, 0x7f, 0x80, 0xff, 0x7fff_ffff, 0xffff_ffff, i64::MAX as u64, u64::MAX];

/// Returns the corpus folder of a target.
fn folder(target: &str) -> PathBuf {
    PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/fuzz/corpus")).join(target)
}

/// Returns the stored inputs of a target with their names. There is at least one.
pub fn corpus(target: &str) -> Vec<(String, Vec<u8>)> {
    let folder = folder(target);
    let entries = std::fs::read_dir(&folder).unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
    let mut inputs: Vec<(String, Vec<u8>)> = entries
        .map(|entry| {
            let path = entry.unwrap_or_else(|error| panic!("{}: {error}", folder.display())).path();
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            (name, std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display())))
        })
        .collect();
    inputs.sort();
    assert!(!inputs.is_empty(), "{}: the folder contains no inputs", folder.display());
    inputs
}

/// Stores an input of a target, for tests that regenerate the corpora.
pub fn store_input(target: &str, name: &str, bytes: &[u8]) {
    let folder = folder(target);
    std::fs::create_dir_all(&folder).unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
    let file = folder.join(name);
    std::fs::write(&file, bytes).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
}

/// The environment variable that sets the number of mutated inputs, for long runs.
pub const VARIABLE: &str = "FLOTILLA_TEST_CHANGES";

/// Passes every stored input of `target` to `parse`, then mutated inputs: `copies` in a long run, and
/// otherwise a quarter of them. The environment can set the number of copies ([`VARIABLE`]) and the seed
/// ([`crate::seed::VARIABLE`]).
pub fn replay(target: &str, copies: usize, parse: impl Fn(&[u8])) {
    let copies = crate::size::default_or_long(copies.div_ceil(4), copies);
    let copies = std::env::var(VARIABLE).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(copies);
    let inputs = corpus(target);
    let run = |description: String, bytes: &[u8]| {
        let guard = PrintInputOnPanic { target, description, bytes };
        parse(guard.bytes);
    };
    for (name, bytes) in &inputs {
        run(format!("corpus file {name}"), bytes);
    }
    let mut rng = seed::generator(seed::from_environment());
    for number in 0..copies {
        let (name, bytes) = &inputs[rng.random_range(0..inputs.len())];
        let (_, other) = &inputs[rng.random_range(0..inputs.len())];
        let mut bytes = bytes.clone();
        for _ in 0..rng.random_range(1..=4) {
            mutate(&mut bytes, other, &mut rng);
        }
        bytes.truncate(BYTES_MAX);
        run(format!("mutation {number} of corpus file {name}"), &bytes);
    }
}

/// Applies one random mutation, such as a bit flip, a truncation or a malicious edit.
fn mutate(bytes: &mut Vec<u8>, other: &[u8], rng: &mut SmallRng) {
    let start = rng.random_range(0..=bytes.len());
    let end = (start + rng.random_range(0..=16)).min(bytes.len());
    match rng.random_range(0..8) {
        0 | 1 if start < bytes.len() => bytes[start] ^= 1 << rng.random_range(0..8),
        2 if start < bytes.len() => bytes[start] = rng.random(),
        3 => bytes.truncate(start),
        4 => drop(bytes.drain(start..end)),
        5 => {
            let copy = bytes[start..end].to_vec();
            bytes.splice(start..start, copy);
        }
        6 => {
            let from = rng.random_range(0..=other.len());
            let to = (from + rng.random_range(0..=64)).min(other.len());
            bytes.splice(start..end, other[from..to].iter().copied());
        }
        _ => {
            let boundary = BOUNDARY_VALUES[rng.random_range(0..BOUNDARY_VALUES.len())].to_le_bytes();
            let width = [1, 2, 4, 8][rng.random_range(0..4)];
            let end = (start + width).min(bytes.len());
            bytes[start..end].copy_from_slice(&boundary[..end - start]);
        }
    }
}

/// Prints the current input if the function under test panics.
struct PrintInputOnPanic<'a> {
    target: &'a str,
    description: String,
    bytes: &'a [u8],
}

impl Drop for PrintInputOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let hex: String = self.bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            let PrintInputOnPanic { target, description, .. } = self;
            eprintln!("target {target}, {description}; to add it to the corpus, run in the repository root:");
            eprintln!("  xxd -r -p > tests/fuzz/corpus/{target}/NAME <<< {hex}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mutations_vary_and_are_reproducible() {
        let mutated = |seed: u64| -> Vec<Vec<u8>> {
            let mut rng = crate::seed::generator(seed);
            let mut mutated = vec![b"a kept input of some length".to_vec(); 200];
            mutated.iter_mut().for_each(|bytes| mutate(bytes, b"another one", &mut rng));
            mutated
        };
        let mut first = mutated(1);
        assert_eq!(first, mutated(1));
        first.sort();
        first.dedup();
        assert!(first.len() > 120, "{} different inputs", first.len());
    }

    #[test]
    #[should_panic(expected = "parser panic")]
    fn panicking_parser_fails_replay() {
        replay("scan_token", 1, |_| panic!("parser panic"));
    }
}
