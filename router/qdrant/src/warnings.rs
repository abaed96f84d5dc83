//! The warnings of all calls of one request, as the value of one header.

use percent_encoding::{CONTROLS, utf8_percent_encode};

/// Proxies accept about 4 KiB for all headers of a response.
const HEADER_BYTES_MAX: usize = 3_000;
const WARNING_BYTES_MAX: usize = 1_000;
const SEPARATOR: &str = " | ";
/// Precedes the keys of the records that a warning names.
const KEYS_START: &str = ": `";
const FURTHER_KEYS: &str = ", and others in later parts of the request";
const OMISSION: &str = "further warnings are omitted";

/// The first warning about each problem, in printable ASCII, which gRPC metadata requires.
#[derive(Debug, Default)]
pub(crate) struct Warnings {
    texts: Vec<String>,
    is_incomplete: bool,
}

impl Warnings {
    pub(crate) fn add(&mut self, text: &str) {
        let mut text = utf8_percent_encode(text, CONTROLS).to_string();
        text.truncate(WARNING_BYTES_MAX);
        if let Some(first) = self.texts.iter_mut().find(|first| problem(first) == problem(&text)) {
            if *first != text && !first.ends_with(FURTHER_KEYS) {
                first.push_str(FURTHER_KEYS);
            }
            return;
        }
        let sizes =
            self.texts.iter().chain([&text]).map(|text| text.len() + FURTHER_KEYS.len() + SEPARATOR.len());
        if sizes.sum::<usize>() + OMISSION.len() <= HEADER_BYTES_MAX {
            self.texts.push(text);
        } else {
            self.is_incomplete = true;
        }
    }

    pub(crate) fn header(&self) -> Option<String> {
        let texts = self.texts.iter().map(String::as_str).chain(self.is_incomplete.then_some(OMISSION));
        (!self.texts.is_empty()).then(|| Vec::from_iter(texts).join(SEPARATOR))
    }
}

fn problem(warning: &str) -> &str {
    warning.split_once(KEYS_START).map_or(warning, |(problem, _)| problem)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_problem_hides_no_other() {
        let mut warnings = Warnings::default();
        assert_eq!(warnings.header(), None);
        for key in 0..1_000 {
            warnings.add(&format!("no text: `{key}`"));
        }
        warnings.add("truncated: `ä`");
        warnings.add("truncated: `ä`");
        assert_eq!(warnings.header().unwrap(), format!("no text: `0`{FURTHER_KEYS} | truncated: `%C3%A4`"));
    }

    #[test]
    fn header_is_bounded_and_reports_omissions() {
        for length in [1, 5_000] {
            let mut warnings = Warnings::default();
            for number in 0..1_000 {
                warnings.add(&format!("{} {}: `{number}`", number % 500, "ä".repeat(length)));
            }
            let header = warnings.header().unwrap();
            assert!(header.len() <= HEADER_BYTES_MAX && header.ends_with(OMISSION), "{header}");
        }
    }
}
