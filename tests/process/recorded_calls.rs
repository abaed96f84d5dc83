//! Repeats HTTP calls that an earlier version has answered, and compares the responses: see
//! `tests/compat/README.md`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use flotilla_tests::http;
use serde::Deserialize;
use serde_json::Value;

/// The last digits of a score depend on the order of a sum, and so on the processor.
const SCORE_ERROR_MAX: f64 = 1e-5;

/// Returns the folder with one subfolder for each recorded version.
pub fn fixtures() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/compat/servers")
}

/// Whether the versions of records must equal the recorded ones. Those of new writes depend on the position
/// in the log.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Versions {
    Compared,
    Ignored,
}

#[derive(Deserialize)]
struct RecordedCall {
    /// The method and the path.
    request: String,
    /// The name of the API key.
    caller: String,
    body: Value,
    status: u16,
    /// Parts of the response, by JSON pointer.
    expected: BTreeMap<String, Value>,
}

/// A server or router that receives recorded calls.
pub struct Playback<'a> {
    /// The folder with the files of calls.
    pub fixture: &'a Path,
    pub address: SocketAddr,
    /// The folder with the API keys, if the server requires them.
    pub keys: Option<&'a Path>,
    /// Replaces the name `COLLECTION`.
    pub collection: &'a str,
}

impl Playback<'_> {
    /// Sends the calls of a file in order, and fails with a list of the responses that differ.
    #[track_caller]
    pub fn assert_responses(&self, name: &str, versions: Versions) {
        let file = self.fixture.join(format!("{name}.jsonl"));
        let text = std::fs::read_to_string(&file).unwrap().replace("COLLECTION", self.collection);
        assert!(!text.is_empty(), "{} contains no calls", file.display());
        let mut differences = Vec::new();
        for (number, line) in (1..).zip(text.lines()) {
            let call: RecordedCall = serde_json::from_str(line).unwrap();
            let (status, response) = self.send(&call);
            assert_eq!(status, call.status, "{}:{number}: {response}", file.display());
            for (pointer, expected) in &call.expected {
                let found = difference(pointer, Some(expected), response.pointer(pointer), versions);
                differences.extend(found.map(|found| format!("line {number}, {}: {found}", call.request)));
            }
        }
        assert!(differences.is_empty(), "{}:\n{}", file.display(), differences.join("\n"));
    }

    /// Returns the status and the body of the response.
    fn send(&self, call: &RecordedCall) -> (u16, Value) {
        let RecordedCall { request, caller, body, .. } = call;
        let key = self.keys.map(|keys| std::fs::read_to_string(keys.join(format!("{caller}.key"))).unwrap());
        let headers = key.map(|key| format!("Authorization: Bearer {}\r\n", key.trim())).unwrap_or_default();
        let (method, path) = request.split_once(' ').unwrap();
        let page = http::send_json(self.address, method, path, &headers, &body.to_string()).unwrap();
        (page.status, serde_json::from_str(&page.body).unwrap_or_else(|_| panic!("{request}: {page:?}")))
    }
}

/// Describes the first difference between two values at a JSON pointer.
fn difference(pointer: &str, old: Option<&Value>, new: Option<&Value>, versions: Versions) -> Option<String> {
    match (old, new) {
        _ if old == new => None,
        (Some(Value::Object(old)), Some(Value::Object(new))) => {
            // Text analyzers also have a version.
            let is_record = old.contains_key("key") || old.contains_key("id");
            let ignored = (is_record && versions == Versions::Ignored).then_some("version");
            let mut names = old.keys().chain(new.keys()).filter(|name| Some(name.as_str()) != ignored);
            names.find_map(|name| {
                difference(&format!("{pointer}/{name}"), old.get(name), new.get(name), versions)
            })
        }
        (Some(Value::Array(old)), Some(Value::Array(new))) => (0..old.len().max(new.len()))
            .find_map(|n| difference(&format!("{pointer}/{n}"), old.get(n), new.get(n), versions)),
        (Some(old), Some(new)) if pointer.ends_with("/score") && is_same_score(old, new) => None,
        (Some(old), Some(new)) if pointer.contains("/vectors/") && is_now_exact(old, new) => None,
        // These fields of a hit are newer than the recordings, which have neither passages nor lines.
        (None, Some(Value::Array(new))) if pointer.ends_with("/passages") && new.is_empty() => None,
        (None, Some(Value::Array(new))) if pointer.ends_with("/lines") && new.is_empty() => None,
        (None, Some(new)) if pointer.ends_with("/more_lines") && *new == 0 => None,
        _ => Some(format!("{pointer} was {old:?}, and is {new:?}")),
    }
}

/// The calls write whole numbers. For a new cosine vector, earlier versions could return 17.999998 instead
/// of 18.
fn is_now_exact(old: &Value, new: &Value) -> bool {
    is_same_score(old, new) && old.as_f64().map(f64::round) == new.as_f64()
}

fn is_same_score(old: &Value, new: &Value) -> bool {
    let scores = old.as_f64().zip(new.as_f64());
    scores.is_some_and(|(old, new)| (old - new).abs() <= SCORE_ERROR_MAX * old.abs().max(1.0))
}
