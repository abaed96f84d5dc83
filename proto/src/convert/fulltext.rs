//! Full-text queries.

use flotilla_model::Violation;
use flotilla_model::fulltext::{Clause, MatchMode, TermExpansion, TextQuery};
use flotilla_model::limits::{FUZZY_EDITS_MAX, TEXT_EXPANSIONS_MAX, TEXT_QUERY_BYTES_MAX, TEXT_WORDS_MAX};
use flotilla_model::schema::{CollectionSpec, check_max};

use crate::{shard, v1};

/// Converts and checks a query.
pub fn text_query_from_wire(query: &v1::TextQuery, spec: &CollectionSpec) -> Result<TextQuery, Violation> {
    let match_mode = match v1::TextOperator::try_from(query.operator) {
        Ok(_) if query.phrase => MatchMode::Phrase,
        Ok(v1::TextOperator::Unspecified | v1::TextOperator::Any) => MatchMode::Any,
        Ok(v1::TextOperator::All) => MatchMode::All,
        Err(_) => return Err(Violation::range("text.operator", 0, 2, query.operator)),
    };
    TextQuery::new(spec, &query.field, &query.query, match_mode, query.prefix_last, query.fuzzy_edits)
}

/// Converts the clauses that a router sends to a node.
pub fn clauses_from_wire(location: &str, clauses: Vec<shard::TextClause>) -> Result<Vec<Clause>, Violation> {
    check_max(location, "clauses", TEXT_WORDS_MAX, clauses.len())?;
    let terms = clauses.iter().map(|clause| clause.terms.len() + clause.forms.len()).sum();
    check_max(location, "terms", TEXT_EXPANSIONS_MAX + TEXT_WORDS_MAX, terms)?;
    clauses.into_iter().map(|clause| clause_from_wire(location, clause)).collect()
}

fn terms_from_wire(location: &str, terms: Vec<shard::TextTerm>) -> Result<Vec<(String, u32)>, Violation> {
    let terms = terms.into_iter().map(|term| {
        check_max(location, "bytes of a term", TEXT_QUERY_BYTES_MAX, term.word.len())?;
        Ok((term.word, checked_edits(location, term.edits)?))
    });
    terms.collect()
}

fn clause_from_wire(location: &str, clause: shard::TextClause) -> Result<Clause, Violation> {
    if !clause.weight.is_finite() || clause.weight < 0.0 {
        return Err(Violation::new(
            location,
            format!("a weight is {}, expected a finite number of at least 0", clause.weight),
        ));
    }
    let terms = terms_from_wire(location, clause.terms)?;
    let forms = terms_from_wire(location, clause.forms)?;
    Ok(Clause { terms, forms, weight: clause.weight })
}

/// Converts a clause to a message.
pub fn clause_to_wire(clause: &Clause) -> shard::TextClause {
    shard::TextClause {
        terms: clause.terms.iter().map(term_to_wire).collect(),
        weight: clause.weight,
        forms: clause.forms.iter().map(term_to_wire).collect(),
    }
}

fn term_to_wire((word, edits): &(String, u32)) -> shard::TextTerm {
    shard::TextTerm { word: word.clone(), edits: *edits }
}

/// Converts the words that a router wants to expand.
pub fn expansions_from_wire(
    location: &str,
    expansions: Vec<shard::TextExpansion>,
) -> Result<Vec<TermExpansion>, Violation> {
    // A word can match both terms and forms.
    check_max(location, "expansions", 2 * TEXT_WORDS_MAX, expansions.len())?;
    let expansions = expansions.into_iter().map(|expansion| {
        check_max(location, "bytes of a word", TEXT_QUERY_BYTES_MAX, expansion.word.len())?;
        let edits = u8::try_from(checked_edits(location, expansion.edits)?).unwrap_or(0);
        Ok(if expansion.forms {
            TermExpansion::of_forms(&expansion.word, expansion.prefix, edits)
        } else {
            TermExpansion::new(&expansion.word, expansion.prefix, edits)
        })
    });
    expansions.collect()
}

/// Converts a word to expand to a message.
pub fn expansion_to_wire(expansion: &TermExpansion) -> shard::TextExpansion {
    shard::TextExpansion {
        word: expansion.word().to_owned(),
        prefix: expansion.is_prefix(),
        edits: expansion.edits_max().into(),
        forms: expansion.matches_forms(),
    }
}

fn checked_edits(location: &str, edits: u32) -> Result<u32, Violation> {
    if edits > FUZZY_EDITS_MAX {
        return Err(Violation::range(format!("{location}.edits"), 0, FUZZY_EDITS_MAX, edits));
    }
    Ok(edits)
}

#[cfg(test)]
mod tests {
    use flotilla_model::fulltext::{Analyzer, Language, QueryWord};
    use flotilla_model::schema::FieldType;

    use super::*;

    fn spec() -> CollectionSpec {
        let about = ("about", FieldType::TextIn(Language::English));
        let fields = [("subject", FieldType::Text), ("cpu", FieldType::Integer), about];
        CollectionSpec {
            fields: fields.map(|(path, kind)| (path.to_owned(), kind)).into(),
            ..Default::default()
        }
    }

    fn query(field: &str, query: &str) -> v1::TextQuery {
        v1::TextQuery { field: field.into(), query: query.into(), ..Default::default() }
    }

    #[test]
    fn query_is_split_into_words() {
        let read = |query: &v1::TextQuery| text_query_from_wire(query, &spec()).unwrap();
        let word = |word: &str, is_prefix, edits| QueryWord::new(word, Analyzer::default(), is_prefix, edits);
        let exact = |words: &[&str]| words.iter().map(|text| word(text, false, 0)).collect::<Vec<_>>();
        let plain = read(&query("subject", "Disk full, disk"));
        assert_eq!((plain.match_mode, plain.words), (MatchMode::Any, exact(&["disk", "full"])));
        let all = v1::TextQuery { operator: 2, prefix_last: true, fuzzy_edits: 1, ..query("subject", "a b") };
        assert_eq!(read(&all).words, [word("a", false, 1), word("b", true, 1)]);
        assert_eq!(read(&all).match_mode, MatchMode::All);
        let phrase = v1::TextQuery { phrase: true, ..query("subject", "no no") };
        assert_eq!(
            (read(&phrase).match_mode, read(&phrase).words),
            (MatchMode::Phrase, exact(&["no", "no"]))
        );
    }

    #[test]
    fn long_query_uses_its_first_words() {
        let read = |text: &str| text_query_from_wire(&query("subject", text), &spec()).unwrap();
        // In these scripts, each pair of characters is a word.
        let question: String = ('\u{4e00}'..).take(70).collect();
        let long = read(&question);
        assert!(long.words.len() == TEXT_WORDS_MAX && long.has_omitted_words);
        let start: String = question.chars().take(TEXT_WORDS_MAX + 1).collect();
        assert_eq!(read(&start), TextQuery { has_omitted_words: false, ..long });
        let repeated = read(&"disk full ".repeat(TEXT_WORDS_MAX));
        assert!(repeated.words.len() == 2 && !repeated.has_omitted_words);
    }

    #[test]
    fn prefixes_in_a_language_apply_to_forms() {
        let read = |query: &v1::TextQuery| text_query_from_wire(query, &spec()).unwrap().words;
        let term = |term: &str, edits| TermExpansion::new(term, false, edits);
        let plain = query("about", "Uploads, uploading certificates");
        let prefix = v1::TextQuery { prefix_last: true, ..plain.clone() };
        let fuzzy = v1::TextQuery { fuzzy_edits: 1, ..query("about", "certificates") };
        let upload = QueryWord { terms: term("upload", 0), forms: None };
        let certif = |edits, forms| QueryWord { terms: term("certif", edits), forms };
        assert_eq!(read(&plain), [upload.clone(), certif(0, None)]);
        let forms = TermExpansion::of_forms("certificates", true, 0);
        assert_eq!(read(&prefix), [upload, certif(0, Some(forms))]);
        let forms = TermExpansion::of_forms("certificates", false, 1);
        assert_eq!(read(&fuzzy), [certif(1, Some(forms))]);
    }

    #[test]
    fn invalid_queries_are_rejected() {
        let base = || query("subject", "a");
        for (invalid, expected) in [
            (query("cpu", "a"), "text.field: `cpu` is declared as integer"),
            (query("other", "a"), "text.field: `other` is not declared"),
            (query("", "a"), "text.field: is missing"),
            (query("subject", ""), "text.query: at least one word is needed"),
            (query("subject", "?! …"), "text.query: at least one word is needed"),
            (
                v1::TextQuery { operator: 2, ..query("subject", &"a ".repeat(65)) },
                "text.query: 65 words, the limit is 64",
            ),
            (query("subject", &"a".repeat(5_000)), "text.query: 5000 bytes, the limit is 4096"),
            (v1::TextQuery { fuzzy_edits: 3, ..base() }, "text.fuzzy_edits: must be 0 to 2, got 3"),
            (v1::TextQuery { fuzzy_edits: u32::MAX, ..base() }, "text.fuzzy_edits: must be 0 to 2"),
            (v1::TextQuery { fuzzy_edits: 1, phrase: true, ..base() }, "text.fuzzy_edits: is 1"),
            (v1::TextQuery { operator: 7, ..base() }, "text.operator: must be 0 to 2, got 7"),
        ] {
            let error = text_query_from_wire(&invalid, &spec()).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error} is not {expected}");
        }
    }

    #[test]
    fn clauses_and_expansions_survive_conversion() {
        let terms = vec![("disk".into(), 0), ("disc".into(), 1)];
        let clause = Clause { terms, forms: vec![("disks".into(), 2)], weight: 1.5 };
        assert_eq!(clauses_from_wire("c", vec![clause_to_wire(&clause)]), Ok(vec![clause]));
        for expansion in [TermExpansion::new("disk", true, 2), TermExpansion::of_forms("disks", false, 1)] {
            assert_eq!(expansions_from_wire("k", vec![expansion_to_wire(&expansion)]), Ok(vec![expansion]));
        }
        let term = |edits| shard::TextTerm { word: "a".into(), edits };
        let of = |terms: Vec<shard::TextTerm>, weight| {
            let clause = shard::TextClause { terms: terms.clone(), weight, ..Default::default() };
            let with_forms = shard::TextClause { forms: terms, weight, ..Default::default() };
            [clause, with_forms].into_iter().all(|clause| clauses_from_wire("c", vec![clause]).is_err())
        };
        assert!(of(vec![term(3)], 1.0) && of(vec![term(0); 1_065], 1.0));
        assert!(of(vec![], f64::NAN) && of(vec![], -1.0) && of(vec![], f64::INFINITY));
        assert!(clauses_from_wire("c", vec![shard::TextClause::default(); 65]).is_err());
        assert!(
            expansions_from_wire("k", vec![shard::TextExpansion { edits: 3, ..Default::default() }]).is_err()
        );
    }
}
