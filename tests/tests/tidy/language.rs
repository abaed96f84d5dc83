//! Counts constructions that make prose hard to read, such as "what is ..." as a noun, and type names that
//! occur twice in a crate.

use std::collections::BTreeMap;

use super::source::{File, Tree};

/// Words that may follow "what" in a question, but not in a statement.
const AFTER_WHAT: &[&str] =
    &["is", "was", "were", "has", "had", "came", "comes", "a", "the", "it", "they", "lies", "stands"];
/// Verbs that do not fit a machine, and pronouns that replace a noun.
const WORDS: &[&str] = &[
    "tell", "tells", "told", "telling", "say", "says", "said", "saying", "stand", "stands", "stood", "who",
    "whom", "whose", "whoever",
];

/// Verbs that plain comments use often.
const ORDINARY_VERBS: &[&str] = &[
    "return", "returns", "contain", "contains", "create", "creates", "store", "stores", "send", "sends",
    "provide", "provides", "used",
];

/// Returns the comments of a Rust file.
fn comments(file: &File) -> String {
    let comments = file.text.lines().filter_map(|line| line.trim_start().strip_prefix("//"));
    comments.collect::<Vec<_>>().join("\n")
}

/// Returns the text of a file that people read: comments, messages, and pages without their code blocks.
fn prose(file: &File) -> String {
    let after = |mark: &'static str| {
        let comments = file.text.lines().filter_map(move |line| Some(line.split_once(mark)?.1));
        comments.collect::<Vec<_>>().join("\n")
    };
    match file.path.rsplit('.').next() {
        Some("rs") => {
            // Literals without a space are names.
            let messages = file.literals().into_iter().filter(|literal| literal.contains(' '));
            messages.fold(comments(file), |text, message| text + "\n" + &message)
        }
        Some("proto") => after("//"),
        Some("md") => file.text.split("```").step_by(2).collect(),
        Some("txt" | "tpl" | "yaml" | "yml") => file.text.clone(),
        // Scripts: comments, and the documentation of Python functions.
        _ => {
            let documentation: Vec<&str> = file.text.split("\"\"\"").skip(1).step_by(2).collect();
            after("# ") + "\n" + &documentation.join("\n")
        }
    }
}

/// Splits a text in lower case into words.
fn words(text: &str) -> Vec<&str> {
    text.split(|c: char| !c.is_alphabetic() && c != '\'').filter(|word| !word.is_empty()).collect()
}

/// Returns the number of stilted constructions in a text.
pub fn stilted(text: &str) -> usize {
    let text = text.to_lowercase();
    let words = words(&text);
    let is_stilted = |index: &usize| {
        let before = &words[..*index];
        let after = &words[index + 1..];
        match words[*index] {
            "what" => after.first().is_some_and(|next| AFTER_WHAT.contains(next)),
            // "There is no ..." and "is no longer" are plain English.
            "is" | "are" => {
                before.last() != Some(&"there")
                    && matches!(after, ["none" | "no", rest @ ..] if rest.first() != Some(&"longer"))
            }
            word => WORDS.contains(&word),
        }
    };
    (0..words.len()).filter(is_stilted).count()
}

/// Returns the number of ordinary verbs per 1,000 words in the comments of all Rust files.
pub fn ordinary_verbs(tree: &Tree) -> usize {
    let text = tree.rust().map(comments).collect::<Vec<_>>().join("\n").to_lowercase();
    let words = words(&text);
    words.iter().filter(|word| ORDINARY_VERBS.contains(word)).count() * 1_000 / words.len().max(1)
}

/// Returns the number of stilted constructions of each file that has some.
pub fn stilted_files(tree: &Tree) -> BTreeMap<&str, usize> {
    let counts = tree.texts().map(|file| (file.path.as_str(), stilted(&prose(file))));
    counts.filter(|(_, count)| *count > 0).collect()
}

/// Returns the types that share their name with another type of the same crate, as `crate: name`.
pub fn shared_type_names(tree: &Tree) -> Vec<String> {
    let manifests = tree.texts().filter_map(|file| file.path.strip_suffix("/Cargo.toml"));
    let crates: Vec<&str> = manifests.collect();
    let mut names: BTreeMap<(&str, &str), usize> = BTreeMap::new();
    // This folder replaces the folder `unix`.
    for file in tree.rust().filter(|file| !file.path.contains("platform/src/windows/")) {
        let crate_path = crates
            .iter()
            .filter(|crate_path| file.path.starts_with(&format!("{crate_path}/")))
            .max_by_key(|crate_path| crate_path.len());
        for (_, line) in file.product_code() {
            let declaration =
                line.trim_start().trim_start_matches("pub(crate) ").trim_start_matches("pub(super) ");
            let mut words = declaration.trim_start_matches("pub ").split(|c: char| !c.is_alphanumeric());
            if let (Some("struct" | "enum" | "trait"), Some(name), Some(crate_path)) =
                (words.next(), words.next(), crate_path)
            {
                *names.entry((crate_path, name)).or_default() += 1;
            }
        }
    }
    let is_shared = |((_, name), count): &((&str, &str), usize)| {
        *count > 1 && !["Options", "Config", "Error"].contains(name)
    };
    names
        .into_iter()
        .filter(is_shared)
        .map(|((crate_path, name), _)| format!("{crate_path}: {name}"))
        .collect()
}
