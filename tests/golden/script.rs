//! The language of golden scripts.
//!
//! A script is a list of statements, separated by blank lines. Lines that start with `#` are comments. A
//! statement consists of a line with a verb and its arguments, optional input lines, and `----` with the
//! expected result:
//!
//! ```text
//! create {"fields": {"cpu": "integer"}, "strict": false}
//!
//! upsert
//! 1 {"cpu": 8, "name": "web"}
//! "vm-2" {"cpu": 16}
//!
//! query cpu, name where cpu >= 8
//! ----
//! 1 | 8 | "web"
//! "vm-2" | 16 | -
//!
//! count where cpu = 16
//! ----
//! 1
//!
//! delete where cpu < 10
//! ----
//! 1
//! ```
//!
//! `create` replaces the only collection of the script. Each line after `upsert` contains a key and a payload
//! as JSON. `query` takes the paths of fields and returns one row per record, sorted by key. Values are JSON,
//! and `-` marks a missing value. Errors are returned as `error:` with the message.
//!
//! `aggregate` and `search` take the arguments of the commands with these names, without the collection.
//! `aggregate` returns the table without its last line, and `search` returns keys with scores and passages,
//! then the total and the warnings. `analyze` and `update` do the same for `flotilla analyze` and
//! `flotilla collections update`. In the arguments of `update`, `FILE` is a file with the input lines.

use std::path::{Path, PathBuf};

use flotilla_client::{CollectionSpec, FieldType, Filter, Record};
use serde_json::Value as Json;

/// The operation of a statement.
pub enum Verb {
    Create(CollectionSpec),
    Upsert(Vec<Record>),
    Delete(Result<Filter, String>),
    Count(Result<Filter, String>),
    Query(Vec<String>, Result<Filter, String>),
    /// The arguments of `flotilla aggregate`.
    Aggregate(Vec<String>),
    /// The arguments of `flotilla search`.
    Search(Vec<String>),
    /// The arguments of `flotilla analyze`.
    Analyze(Vec<String>),
    /// The arguments of `flotilla collections update`, and the content of `FILE`.
    Update(Vec<String>, String),
}

/// A statement of a script.
pub struct Statement {
    /// Number of its first line, from 1.
    pub line: usize,
    pub verb: Verb,
    /// The expected result, line by line.
    pub expected: Vec<String>,
    /// The lines before the expected result.
    head: Vec<String>,
}

/// A file of statements.
pub struct Script {
    pub path: PathBuf,
    parts: Vec<Part>,
}

/// A block of lines without blank lines.
enum Part {
    Comment(Vec<String>),
    Statement(Box<Statement>),
}

impl Script {
    /// Reads a script. Panics with the line number if a line is invalid.
    pub fn read(path: &Path) -> Script {
        let text = std::fs::read_to_string(path).unwrap();
        let mut parts = Vec::new();
        let mut lines = text.lines().enumerate().map(|(i, line)| (i + 1, line.trim_end())).peekable();
        while lines.peek().is_some() {
            let block: Vec<(usize, &str)> = lines.by_ref().take_while(|(_, line)| !line.is_empty()).collect();
            if !block.is_empty() {
                parts.extend(part(path, &block));
            }
        }
        Script { path: path.to_owned(), parts }
    }

    /// Returns the name of the collection.
    pub fn name(&self) -> String {
        self.path.file_stem().unwrap().to_string_lossy().into_owned()
    }

    pub fn statements(&self) -> impl Iterator<Item = &Statement> {
        self.parts.iter().filter_map(|part| match part {
            Part::Statement(statement) => Some(&**statement),
            Part::Comment(_) => None,
        })
    }

    /// Writes the script with these results, one for each statement.
    pub fn write(&self, results: &[Vec<String>]) {
        let mut results = results.iter();
        let mut blocks = Vec::new();
        for part in &self.parts {
            let lines = match part {
                Part::Comment(lines) => lines.clone(),
                Part::Statement(statement) => {
                    let mut lines = statement.head.clone();
                    let result = results.next().unwrap();
                    let has_result = !result.is_empty()
                        || !matches!(statement.verb, Verb::Create(_) | Verb::Upsert(_) | Verb::Update(..));
                    if has_result {
                        lines.push("----".to_owned());
                        lines.extend(result.iter().cloned());
                    }
                    lines
                }
            };
            blocks.push(lines.join("\n"));
        }
        std::fs::write(&self.path, blocks.join("\n\n") + "\n").unwrap();
    }
}

/// Parses a block: optional comment lines and a statement.
fn part(path: &Path, block: &[(usize, &str)]) -> Vec<Part> {
    let comments = block.iter().take_while(|(_, line)| line.starts_with('#')).count();
    let (comments, block) = block.split_at(comments);
    let mut parts = Vec::new();
    let owned =
        |lines: &[(usize, &str)]| lines.iter().map(|(_, line)| (*line).to_owned()).collect::<Vec<String>>();
    let Some((line, first)) = block.first() else { return vec![Part::Comment(owned(comments))] };
    let separator = block.iter().position(|(_, line)| *line == "----");
    let (head, expected) = block.split_at(separator.unwrap_or(block.len()));
    let location = format!("{}:{line}", path.display());
    let verb = verb(&location, first, &head[1..]);
    let head = [owned(comments), owned(head)].concat();
    let expected = owned(expected.get(1..).unwrap_or_default());
    parts.push(Part::Statement(Box::new(Statement { line: *line, verb, expected, head })));
    parts
}

fn verb(location: &str, first: &str, body: &[(usize, &str)]) -> Verb {
    let (word, rest) = first.split_once(' ').unwrap_or((first, ""));
    let filter = |rest: &str| {
        let text =
            rest.strip_prefix("where ").unwrap_or_else(|| panic!("{location}: `{word}` requires `where`"));
        // Keeps only the first line of the error. It contains the column, which the following lines show
        // graphically.
        crate::filter_arg::parse(text)
            .map_err(|error| error.to_string().lines().next().unwrap_or("").to_owned())
    };
    match word {
        "create" => Verb::Create(spec(location, rest)),
        "upsert" => Verb::Upsert(
            body.iter().map(|(line, text)| record(&format!("{location}+{line}"), text)).collect(),
        ),
        "delete" => Verb::Delete(filter(rest)),
        "count" => Verb::Count(filter(rest)),
        "query" => {
            let (fields, rest) = rest.split_at(rest.find("where ").unwrap_or(0));
            let fields = fields.split(',').map(str::trim).filter(|field| !field.is_empty());
            Verb::Query(fields.map(str::to_owned).collect(), filter(rest))
        }
        "aggregate" => Verb::Aggregate(words(rest)),
        "search" => Verb::Search(words(rest)),
        "analyze" => Verb::Analyze(words(rest)),
        "update" => Verb::Update(words(rest), body.iter().map(|(_, line)| format!("{line}\n")).collect()),
        other => panic!("{location}: unknown statement `{other}`"),
    }
}

/// Splits arguments at spaces. Single quotes keep an argument together.
fn words(text: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    let mut is_quoted = false;
    for char in text.chars() {
        match char {
            '\'' => is_quoted = !is_quoted,
            ' ' if !is_quoted => words.push(String::new()),
            char => words.last_mut().unwrap().push(char),
        }
    }
    words.retain(|word| !word.is_empty());
    words
}

fn spec(location: &str, text: &str) -> CollectionSpec {
    let json: Json = serde_json::from_str(text).unwrap_or_else(|error| panic!("{location}: {error}"));
    let kind = |word: &Json| {
        let field_type = word.as_str().and_then(FieldType::from_name);
        field_type.unwrap_or_else(|| panic!("{location}: unknown type {word}"))
    };
    let fields = json["fields"].as_object().into_iter().flatten();
    CollectionSpec {
        fields: fields.map(|(path, word)| (path.clone(), kind(word))).collect(),
        strict: json["strict"] == true,
        ..CollectionSpec::default()
    }
}

fn record(location: &str, text: &str) -> Record {
    let mut parts = serde_json::Deserializer::from_str(text).into_iter::<Json>();
    let mut next = || {
        parts
            .next()
            .unwrap_or_else(|| panic!("{location}: expected a key and a payload"))
            .unwrap_or_else(|error| panic!("{location}: {error}"))
    };
    let fields = [("key".to_owned(), next()), ("payload".to_owned(), next())];
    crate::json::record_from(fields.into_iter().collect())
        .unwrap_or_else(|error| panic!("{location}: {error}"))
}
