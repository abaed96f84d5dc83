//! Parses and shows the search settings of text fields: stop words, synonyms and the parameters of BM25.

use std::collections::BTreeMap;
use std::io::Read as _;

use anyhow::{Context as _, anyhow, ensure};
use clap::Args;
use flotilla_model::limits::TEXT_LIST_BYTES_MAX;
use flotilla_model::schema::{StopWordChoice, TextSettings, WordList};
use serde_json::json;

use crate::{field_arg, files, output};

/// The settings as options. Each is repeatable, for several fields.
#[derive(Args, Debug)]
pub(super) struct TextSettingsArgs {
    /// Words that searches of a text field omit. LIST is a language such as english, none, default (the
    /// language of the field), or a file with one word per line
    #[arg(long, value_name = "FIELD:LIST", value_parser = parse_setting)]
    stop_words: Vec<(String, String)>,
    /// Synonyms of a text field: a file in Solr's format, with lines such as `tv, television`, or none
    #[arg(long, value_name = "FIELD:FILE", value_parser = parse_setting)]
    synonyms: Vec<(String, String)>,
    /// BM25's k1 of a text field, 0 to 100: how much the repetition of a word adds to the score. A new field
    /// has 1.2
    #[arg(long, value_name = "FIELD:N", value_parser = parse_number)]
    k1: Vec<(String, f64)>,
    /// BM25's b of a text field, 0 to 1: how much a long text lowers the score. A new field has 0.75
    #[arg(long, value_name = "FIELD:N", value_parser = parse_number)]
    b: Vec<(String, f64)>,
}

impl TextSettingsArgs {
    /// Reads the files, and returns the settings by field.
    pub fn load(&self) -> anyhow::Result<BTreeMap<String, TextSettings>> {
        let mut settings: BTreeMap<String, TextSettings> = BTreeMap::new();
        for (field, list) in &self.stop_words {
            let choice = match StopWordChoice::from_name(list) {
                Some(choice) => choice,
                None => StopWordChoice::List(
                    read_list(list).context("--stop-words needs a language, none, default or a file")?,
                ),
            };
            let earlier = settings.entry(field.clone()).or_default().stop_words.replace(choice);
            ensure!(earlier.is_none(), "--stop-words names `{field}` twice; a field has one list");
        }
        for (field, file) in &self.synonyms {
            let list =
                if file == "none" { WordList::new("") } else { read_list(file).context("--synonyms")? };
            let earlier = settings.entry(field.clone()).or_default().synonyms.replace(list);
            ensure!(earlier.is_none(), "--synonyms names `{field}` twice; a field has one list");
        }
        for (field, k1) in &self.k1 {
            settings.entry(field.clone()).or_default().k1 = Some(*k1);
        }
        for (field, b) in &self.b {
            settings.entry(field.clone()).or_default().b = Some(*b);
        }
        Ok(settings)
    }
}

fn parse_setting(argument: &str) -> Result<(String, String), String> {
    let (field, value) = field_arg::split_once(argument, ':')
        .ok_or_else(|| format!("name the field, as in title:{argument}"))?;
    Ok((field_arg::parse(field)?, value.to_owned()))
}

fn parse_number(argument: &str) -> Result<(String, f64), String> {
    let (field, value) = parse_setting(argument)?;
    Ok((field, value.parse().map_err(|_| format!("`{value}` is not a number"))?))
}

fn read_list<T>(path: &str) -> anyhow::Result<WordList<T>> {
    let mut bytes = Vec::new();
    files::open(path.as_ref())?.take(TEXT_LIST_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() <= TEXT_LIST_BYTES_MAX, "{path} exceeds the limit of {TEXT_LIST_BYTES_MAX} bytes");
    let text = str::from_utf8(&bytes).map_err(|error| {
        let line = bytes[..error.valid_up_to()].split(|byte| *byte == b'\n').count();
        anyhow!("{path}: line {line} is not valid UTF-8")
    })?;
    Ok(WordList::new(text))
}

/// Describes the settings that are present. Lists appear only with their size.
pub(super) fn format(settings: &TextSettings) -> String {
    let stop_words = settings.stop_words.as_ref().map(|choice| match choice {
        StopWordChoice::List(list) => format_size(list),
        choice => choice.name().to_owned(),
    });
    let parts = [
        settings.k1.map(|k1| format!("k1: {k1}")),
        settings.b.map(|b| format!("b: {b}")),
        stop_words.map(|words| format!("stop words: {words}")),
        settings.synonyms.as_ref().map(|list| format!("synonyms: {}", format_size(list))),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

fn format_size<T>(list: &WordList<T>) -> String {
    output::counted(list.text().lines().count() as u64, "line")
}

/// Converts the settings of all fields, with the whole lists. A default is null.
pub(super) fn to_json(by_field: &BTreeMap<String, TextSettings>) -> serde_json::Value {
    let entries = by_field.iter().map(|(field, settings)| {
        let json = json!({
            "k1": settings.k1,
            "b": settings.b,
            "stop_words": settings.stop_words.as_ref().map(StopWordChoice::name),
            "stop_word_list": settings.stop_word_list(),
            "synonyms": settings.synonyms.as_ref().map(WordList::text),
        });
        (field.clone(), json)
    });
    entries.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(line: &str, content: &[u8]) -> anyhow::Result<BTreeMap<String, TextSettings>> {
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, content)?;
        let words = line.split(' ').map(|word| word.replace("FILE", &file.path().to_string_lossy()));
        crate::tests::parsed::<TextSettingsArgs>(&words.collect::<Vec<_>>())?.load()
    }

    #[test]
    fn settings_are_parsed_and_shown() {
        let line = "--k1 a:2 --synonyms a:FILE --stop-words a:german --b `x:y`:0 --stop-words `x:y`:FILE";
        let settings = load(line, b"tv, telly\n").unwrap();
        assert_eq!(format(&settings["a"]), "k1: 2, stop words: german, synonyms: 1 line");
        assert_eq!(format(&settings["x:y"]), "b: 0, stop words: 1 line");
        assert_eq!(to_json(&settings)["a"]["synonyms"], "tv, telly\n");
    }

    #[test]
    fn invalid_arguments_and_files_are_rejected() {
        for (line, content, expected) in [
            ("--stop-words english", &b""[..], "as in title:english"),
            ("--stop-words a:klingon", b"", "needs a language"),
            ("--synonyms a:FILE --synonyms a:none", b"", "names `a` twice"),
            ("--synonyms a:FILE", b"a, b\nf\xfcr, pro", "line 2 is not valid UTF-8"),
            ("--synonyms a:/dev/zero", b"", "exceeds the limit of 524288 bytes"),
        ] {
            let error = format!("{:#}", load(line, content).unwrap_err());
            assert!(error.contains(expected), "{error}");
        }
    }
}
