//! The repository's files for the checks in `tidy.rs`: whole texts, and lines of product code without
//! comments and tests.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// Extensions and names of the files that the text checks cover.
const TEXT_EXTENSIONS: &[&str] = &[
    "rs",
    "md",
    "txt",
    "toml",
    "yaml",
    "yml",
    "tpl",
    "proto",
    "sh",
    "py",
    "ts",
    "json",
    "Dockerfile",
    "run",
    "gitignore",
];
/// Folders with generated code, which the checks skip.
const GENERATED_FOLDER: &str = "generated";
/// Attributes that mark the next item as test code. The second one marks fuzz targets, which may panic like
/// tests.
const TEST_ATTRIBUTES: [&str; 2] = ["#[cfg(test)]", "#[cfg(any(test, feature = \"fuzz\"))]"];

/// A text file. The path is relative to the repository root and uses slashes.
pub struct File {
    pub path: String,
    pub text: String,
    is_test: bool,
}

/// All text files of the repository.
pub struct Tree(Vec<File>);

/// Returns the repository root.
pub fn root() -> PathBuf {
    let manifest_dir =
        std::env::var("CARGO_MANIFEST_DIR").unwrap_or_else(|_| env!("CARGO_MANIFEST_DIR").to_owned());
    Path::new(&manifest_dir).parent().unwrap().to_owned()
}

/// Returns the files of the repository, which are read only once.
pub fn tree() -> &'static Tree {
    static TREE: OnceLock<Tree> = OnceLock::new();
    TREE.get_or_init(read)
}

/// Returns the entries of the repository root, without ignored ones.
pub fn root_entries() -> BTreeSet<String> {
    let ignored = ignored();
    let entries = std::fs::read_dir(root()).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name != ".git" && !ignored.contains(name)).collect()
}

/// Returns the entries of `.gitignore` without wildcards and slashes.
fn ignored() -> BTreeSet<String> {
    let text = std::fs::read_to_string(root().join(".gitignore")).unwrap_or_default();
    text.lines()
        .map(|line| line.trim_matches('/').to_owned())
        .filter(|name| !name.contains(['*', '/']))
        .collect()
}

fn read() -> Tree {
    let mut files = Vec::new();
    let ignored = ignored();
    for name in root_entries() {
        walk(&root().join(name), &ignored, &mut files);
    }
    let tests: BTreeSet<String> = files.iter().flat_map(test_modules).collect();
    for file in &mut files {
        let stem = file.path.trim_end_matches(".rs");
        let is_below = |test: &String| stem == test || stem.starts_with(&format!("{test}/"));
        file.is_test = stem.starts_with("tests/") || stem.contains("/tests/") || tests.iter().any(is_below);
    }
    files.sort_by(|a, b| a.path.cmp(&b.path));
    Tree(files)
}

fn walk(path: &Path, ignored: &BTreeSet<String>, files: &mut Vec<File>) {
    let name = path.file_name().unwrap().to_string_lossy().into_owned();
    if ignored.contains(&name) || name == GENERATED_FOLDER || path.is_symlink() {
        return;
    }
    if path.is_dir() {
        for entry in std::fs::read_dir(path).unwrap() {
            walk(&entry.unwrap().path(), ignored, files);
        }
    } else if name.rsplit('.').next().is_some_and(|ending| TEXT_EXTENSIONS.contains(&ending)) {
        let relative = path.strip_prefix(root()).unwrap().to_string_lossy().replace('\\', "/");
        let text = std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{relative}: {error}"));
        files.push(File { path: relative, text, is_test: false });
    }
}

/// Returns the modules that a file declares only for tests, as paths without extension.
fn test_modules(file: &File) -> Vec<String> {
    let (folder, name) = file.path.rsplit_once('/').unwrap_or(("", &file.path));
    let module_path = match name {
        "lib.rs" | "main.rs" => folder.to_owned(),
        name => format!("{folder}/{}", name.trim_end_matches(".rs")),
    };
    let lines: Vec<&str> = file.text.lines().map(str::trim).collect();
    let declared = lines.windows(2).filter(|pair| TEST_ATTRIBUTES.contains(&pair[0])).filter_map(|pair| {
        let declaration = pair[1].trim_start_matches("pub(crate) ").trim_start_matches("pub ");
        declaration.strip_circumfix("mod ", ';')
    });
    declared.map(|module| format!("{module_path}/{module}")).collect()
}

impl Tree {
    pub fn texts(&self) -> impl Iterator<Item = &File> {
        self.0.iter()
    }

    pub fn rust(&self) -> impl Iterator<Item = &File> {
        self.0.iter().filter(|file| file.path.ends_with(".rs"))
    }
}

impl File {
    /// Creates a file of the product.
    pub fn new(path: &str, text: &str) -> File {
        File { path: path.to_owned(), text: text.to_owned(), is_test: false }
    }

    /// Returns numbered lines of code without comments, including tests.
    fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        let lines = self.text.lines().enumerate().map(|(n, line)| (n + 1, line));
        lines.map(|(n, line)| (n, line.split(" // ").next().unwrap_or(line))).filter(|(_, line)| {
            let start = line.trim_start();
            !start.starts_with("//")
        })
    }

    /// Returns the lines of code that contain `word`, including tests.
    pub fn code_with(&self, word: &str) -> Vec<String> {
        let found = self.code().filter(|(_, line)| has_word(line, word));
        found.map(|(number, line)| format!("{}:{number}: {}", self.path, line.trim())).collect()
    }

    /// Returns numbered lines of code without comments and tests.
    pub fn product_code(&self) -> Vec<(usize, &str)> {
        let mut product_lines = Vec::new();
        let mut lines = self.code().filter(|_| !self.is_test);
        while let Some((number, line)) = lines.next() {
            if !TEST_ATTRIBUTES.contains(&line.trim()) {
                product_lines.push((number, line));
                continue;
            }
            // Skips the item below the attribute: a single line, or all lines up to the closing brace with
            // the same indentation.
            let closing_line = format!("{}}}", &line[..line.len() - line.trim_start().len()]);
            let mut is_first = true;
            for (_, line) in lines.by_ref().filter(|(_, line)| !line.trim_start().starts_with("#[")) {
                let is_one_line = is_first && (line.trim_end().ends_with(';') || line.ends_with("{}"));
                if is_one_line || line == closing_line {
                    break;
                }
                is_first = false;
            }
        }
        product_lines
    }

    /// Returns the string literals of the product code, without quotes.
    pub fn literals(&self) -> Vec<String> {
        let lines: Vec<&str> = self.product_code().into_iter().map(|(_, line)| line).collect();
        literals(&lines.join("\n"))
    }
}

/// Returns the string literals of Rust code, without quotes and without those in comments.
fn literals(code: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut rest = code;
    while let Some(start) = rest.find(['"', '\'', '/']) {
        let (before, token) = rest.split_at(start);
        let length = if token.starts_with("//") {
            token.find('\n').unwrap_or(token.len())
        } else if let Some(text) = token.strip_prefix('"') {
            let prefix = before.trim_end_matches('#');
            let end = if prefix.ends_with('r') {
                text.find(&format!("\"{}", &before[prefix.len()..]))
            } else {
                closing_quote(text)
            };
            let text = &text[..end.unwrap_or(text.len())];
            found.push(text.to_owned());
            (text.len() + 2).min(token.len())
        } else {
            // A quote as a character must not start a literal.
            ["'\"'", "'\\\"'", "'\\''"]
                .iter()
                .find(|quote| token.starts_with(**quote))
                .map_or(1, |quote| quote.len())
        };
        rest = &token[length..];
    }
    found
}

/// Returns the position of the first quote that is not escaped.
fn closing_quote(text: &str) -> Option<usize> {
    let mut is_escaped = false;
    text.char_indices().find_map(|(index, c)| {
        let is_end = c == '"' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        is_end.then_some(index)
    })
}

/// Returns whether the line contains the whole word.
pub fn has_word(line: &str, word: &str) -> bool {
    let is_word_char = |c: char| c.is_alphanumeric() || c == '_';
    line.match_indices(word).any(|(start, _)| {
        let before = line[..start].chars().next_back();
        let after = line[start + word.len()..].chars().next();
        !before.is_some_and(is_word_char) && !after.is_some_and(is_word_char)
    })
}

/// Returns the names after `crate::` in a line, including those in braces.
pub fn crate_names(line: &str) -> Vec<&str> {
    let is_word_char = |c: char| c.is_alphanumeric() || c == '_';
    let mut names = Vec::new();
    for (start, path) in line.match_indices("crate::") {
        let rest = &line[start + path.len()..];
        let is_ours = !line[..start].ends_with(|c: char| is_word_char(c) || c == '$');
        if !is_ours {
            continue;
        }
        match rest.strip_prefix('{') {
            Some(group) => {
                let group = group.split('}').next().unwrap_or_default();
                names.extend(group.split(',').map(|name| name.trim().split("::").next().unwrap_or_default()));
            }
            None => names.push(rest.split(|c: char| !is_word_char(c)).next().unwrap_or_default()),
        }
    }
    names
}

/// Returns the anchors of a page: its headings in lower case, with hyphens instead of spaces and without
/// punctuation.
pub fn anchors(text: &str) -> impl Iterator<Item = String> {
    let headings = text.split("```").step_by(2).flat_map(str::lines).filter(|line| line.starts_with('#'));
    headings.map(|heading| {
        let is_kept = |c: &char| c.is_alphanumeric() || [' ', '-', '_'].contains(c);
        heading
            .trim_start_matches('#')
            .trim()
            .to_lowercase()
            .chars()
            .filter(is_kept)
            .collect::<String>()
            .replace(' ', "-")
    })
}

/// Returns the link targets in a Markdown text outside code blocks.
pub fn links(text: &str) -> Vec<String> {
    let mut is_code = false;
    let mut found = Vec::new();
    for line in text.lines() {
        if line.trim_start().starts_with("```") {
            is_code = !is_code;
        } else if !is_code {
            let parts = line.split("](").skip(1);
            found.extend(parts.filter_map(|part| Some(part.split_once(')')?.0.to_owned())));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(text: &str) -> File {
        File::new("node/src/a.rs", text)
    }

    #[test]
    fn product_code_excludes_comments_and_tests() {
        let text = "//! door\nfn a() {} // aside\n#[cfg(test)]\nmod tests;\nfn b() {}\n#[cfg(test)]\n\
                    #[allow(x)]\nmod more {\n    fn c() {}\n}\nfn d() {}\n#[cfg(test)]\nfn e() {}\nfn f() {}\n\
                    #[cfg(any(test, feature = \"fuzz\"))]\npub mod fuzz;\n";
        let file = file(text);
        let kept: Vec<(usize, &str)> = file.product_code();
        assert_eq!(kept, [(2, "fn a() {}"), (5, "fn b() {}"), (11, "fn d() {}"), (14, "fn f() {}")]);
        assert_eq!(file.code_with("c").len(), 1);
        assert_eq!(test_modules(&file), ["node/src/a/tests", "node/src/a/fuzz"]);
    }

    #[test]
    fn literals_exclude_comments_and_characters() {
        let code = r##"a("b \"c\"", '"', 'd'); // "e"
            let f: &'static str = r#"g "h""#;"##;
        assert_eq!(literals(code), [r#"b \"c\""#, r#"g "h""#]);
    }

    #[test]
    fn crate_names_are_found() {
        assert_eq!(crate_names("use crate::{log, raft::Group};"), ["log", "raft"]);
        assert_eq!(crate_names("let a = crate::env::now() + crate::index::X;"), ["env", "index"]);
        assert!(crate_names("pub(crate) fn a() { $crate::b!() }").is_empty());
    }

    #[test]
    fn whole_words_and_links_are_found() {
        assert!(has_word("unsafe { a }", "unsafe") && !has_word("unsafe_op", "unsafe"));
        assert_eq!(links("a [b](c.md#d) [e](f)\n```\n[g](h)\n```\n"), ["c.md#d", "f"]);
    }
}
