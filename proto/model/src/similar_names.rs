//! Finds the known names that are similar to an unknown one, for errors and warnings.

use std::cmp::Reverse;

use flotilla_meter as meter;

/// [`most_similar`] ignores names that are less similar, from 0 to 1.
const SIMILARITY_MIN: f64 = 0.5;
/// Similarity of a longer name that starts with the unknown one.
const SIMILARITY_OF_START: f64 = 0.85;
/// Factor for names that are only similar in the last step of their paths.
const LAST_STEP_FACTOR: f64 = 0.9;
/// Minimum length in bytes of the start of a name.
const START_BYTES_MIN: usize = 3;
/// Shorter names that differ by one letter are usually different words.
const TYPO_CHARS_MIN: usize = 5;
/// Longer names are not compared, because the time grows with the square of the length.
const NAME_BYTES_MAX: usize = 64;

/// Lists with at most this many names are complete.
const COMPLETE_MAX: usize = 10;
/// Number of names that represent a longer list.
const SIMILAR_MAX: usize = 5;

/// Returns the most similar of `names`, if one is similar enough. `name` and `names` are dotted paths. The
/// case does not matter.
pub fn most_similar<'a>(name: &str, names: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let similar = names.into_iter().map(|known| (similarity(name, known), known));
    let similar = similar.filter(|(similarity, _)| *similarity >= SIMILARITY_MIN);
    similar.max_by(|a, b| a.0.total_cmp(&b.0).then_with(|| b.1.cmp(a.1))).map(|(_, known)| known)
}

/// Whether the names differ only in case, by two swapped characters, or by one letter of a long name. Other
/// similar names are often meant, as `lock` beside `block`, or `step2` beside `step1`.
pub fn is_typo(name: &str, known: &str) -> bool {
    let [name, known] = [name, known].map(str::to_lowercase);
    let digits = |name: &str| name.replace(|c: char| !c.is_numeric(), "");
    let is_slip = || {
        name.chars().count().min(known.chars().count()) >= TYPO_CHARS_MIN
            || strsim::levenshtein(&name, &known) != 1
    };
    strsim::osa_distance(&name, &known) <= 1 && digits(&name) == digits(&known) && is_slip()
}

/// Returns `[a, b, c]`, or for a long list its length and the names most similar to `name`.
pub(crate) fn list<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> String {
    let mut names: Vec<&str> = known.collect();
    let count = names.len();
    if count <= COMPLETE_MAX {
        return format!("[{}]", names.join(", "));
    }
    names.sort_by_cached_key(|known| Reverse((similarity(name, known) * 1e6) as u64));
    names.truncate(SIMILAR_MAX);
    format!("{count} names, most similar: [{}]", names.join(", "))
}

/// Returns the similarity of two dotted names, from 0 to 1 for names that differ at most in case.
fn similarity(name: &str, known: &str) -> f64 {
    if name.len().max(known.len()) > NAME_BYTES_MAX {
        return 0.0;
    }
    meter::charge(200 + 5 * name.len() * known.len());
    let name = name.to_lowercase();
    let known = known.to_lowercase();
    similarity_of_text(&name, &known)
        .max(LAST_STEP_FACTOR * similarity_of_text(last_step(&name), last_step(&known)))
}

fn last_step(path: &str) -> &str {
    path.rsplit('.').next().unwrap_or_default()
}

fn similarity_of_text(name: &str, known: &str) -> f64 {
    let chars = name.chars().count().max(known.chars().count()).max(1);
    let similarity = 1.0 - strsim::osa_distance(name, known) as f64 / chars as f64;
    let is_start = name.len() >= START_BYTES_MIN && known.starts_with(name);
    if is_start { similarity.max(SIMILARITY_OF_START) } else { similarity }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_slips_are_typos() {
        for (name, known) in
            [("txet", "text"), ("Lock", "lock"), ("staus", "status"), ("revizion", "revision")]
        {
            assert!(is_typo(name, known), "{name}");
        }
        let meant = [("deleted_at", "created_at"), ("lock", "block"), ("rev", "ref"), ("step2", "step1")];
        assert!(meant.iter().all(|(name, known)| !is_typo(name, known)));
    }

    #[test]
    fn misspelled_names_are_corrected() {
        let names = ["Preis €", "stadt", "http.status_code", "owner.team", "id", "Menge (Stück, gesamt)"];
        for (name, expected) in [
            ("Preis", Some("Preis €")),
            ("pries €", Some("Preis €")),
            ("stadtt", Some("stadt")),
            ("STADT", Some("stadt")),
            ("http", Some("http.status_code")),
            ("status_code", Some("http.status_code")),
            ("http.statuscode", Some("http.status_code")),
            ("pries", Some("Preis €")),
            ("taem", Some("owner.team")),
            ("menge", Some("Menge (Stück, gesamt)")),
            ("", None),
            ("zz", None),
        ] {
            assert_eq!(most_similar(name, names), expected, "{name}");
        }
        assert_eq!(most_similar("ab1", ["ab3", "ab2"]), Some("ab2"), "the first of equally similar names");
        let long = "x".repeat(NAME_BYTES_MAX + 1);
        assert_eq!(most_similar(&long, [long.as_str()]), None);
    }

    #[test]
    fn long_lists_contain_the_most_similar_names() {
        assert_eq!(list("x", ["b", "a"].into_iter()), "[b, a]");
        let names: Vec<String> = (0..200).map(|n| format!("column_{n:03}")).collect();
        let known = || names.iter().map(String::as_str).chain(["Preis €", "address.city"]);
        let described = list("preis", known());
        assert!(described.starts_with("202 names, most similar: [Preis €, "), "{described}");
        assert!(list("city", known()).contains("[address.city, "));
        assert!(list("colunm_117", known()).contains("[column_117, "));
        assert_eq!(described.matches(", ").count(), SIMILAR_MAX);
    }
}
