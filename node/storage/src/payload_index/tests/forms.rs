//! Tests for the forms of words: sealed rows and rows in memory return the same, and patterns find parts of words.

use flotilla_model::fulltext::{Clause, MatchMode, TermExpansion};

use super::growing::rows;
use super::*;
use crate::growing::GrowingSegment;
use crate::text::TextField;
use crate::{SegmentView, TermOccurrences, TermQuery, TopWords};

/// The rows found, each with its length, shares and phrases.
type FoundRows = Vec<(u32, u32, Vec<u32>, u32)>;

fn payloads(texts: &[&str]) -> Vec<Payload> {
    texts.iter().map(|text| Payload::from([("t".to_owned(), Value::from(*text))])).collect()
}

fn field_of(kind: FieldType) -> BTreeMap<String, FieldType> {
    [("t".to_owned(), kind)].into()
}

fn collect(found: &mut FoundRows) -> impl FnMut(u32, &TermOccurrences<'_>) -> Result<(), Fault> {
    move |row, occurrences| {
        found.push((row, occurrences.length, occurrences.shares.to_vec(), occurrences.phrases));
        Ok(())
    }
}

#[test]
fn sealed_and_growing_rows_match_the_same_forms() {
    let texts = [
        "The certificates expire, a certificate follows",
        "Certification of the certificate",
        "certify it",
        "They certified certain cities",
    ];
    let payloads = payloads(&texts);
    let kind = FieldType::TextIn(Language::English);
    let mut growing = GrowingSegment::default();
    growing.append(1, &rows(&payloads), &[]);
    let growing = growing.chunks().bind(1, growing.live(), [].into());
    let (_dir, index) = write_index(&field_of(kind), &payloads, 1 << 30);
    let sealed = index.tokens("t", kind.analyzer()).unwrap();
    let field = TextField::new("t", kind.analyzer());
    let all = AcceptedRows { is_accepted: &|_| true, is_all: true };

    let expand = |form: &str, is_prefix, edits| {
        let expansion = TermExpansion::of_forms(form, is_prefix, edits);
        let mut found = [TopWords::new(100), TopWords::new(100)];
        sealed.expand_terms(&expansion, &all, &mut found[0]).unwrap();
        growing.expand_terms(&field, &expansion, None, &mut found[1]).unwrap();
        let [sealed, growing] = found.map(|words| words.finish().0);
        assert_eq!(sealed, growing, "{form}");
        sealed.into_iter().map(|(word, rows)| format!("{word} {rows}")).collect::<Vec<String>>()
    };
    assert_eq!(expand("certificat", true, 0), ["certificate 2", "certificates 1", "certification 1"]);
    assert_eq!(expand("certifi", true, 0).len(), 4);
    assert_eq!(expand("certifie", false, 1), ["certified 1"]);

    let clause = |term: &str, forms: &[&str]| Clause {
        terms: vec![(term.to_owned(), 0)],
        forms: forms.iter().map(|form| ((*form).to_owned(), 0)).collect(),
        weight: 0.0,
    };
    let the = clause("the", &[]);
    let beginning = clause("certificat", &["certificate", "certificates"]);
    for (clauses, mode, expected) in [
        (vec![beginning.clone()], MatchMode::Any, vec![0, 1]),
        (vec![clause("certifi", &["certification"])], MatchMode::Any, vec![1, 2, 3]),
        (vec![the.clone(), clause("x", &["certification"])], MatchMode::All, vec![1]),
        (vec![the, beginning], MatchMode::Phrase, vec![0, 1]),
    ] {
        let query = TermQuery::new(&clauses);
        let stats = sealed.term_stats(&query, &all).unwrap();
        assert_eq!(stats, growing.term_stats(&field, &query, None).unwrap());
        let mut found = [FoundRows::new(), FoundRows::new()];
        sealed.occurrences(&query, mode, &all, &mut collect(&mut found[0])).unwrap();
        growing.occurrences(&field, &query, mode, None, &mut collect(&mut found[1])).unwrap();
        assert_eq!(found[0], found[1]);
        assert_eq!(found[0].iter().map(|(row, ..)| *row).collect::<Vec<u32>>(), expected, "{clauses:?}");
    }
}

#[test]
fn patterns_find_parts_of_words_in_every_kind_of_text() {
    let texts = [
        "IŞIK Işık ışık",
        "Résumé re\u{301}sume\u{301}",
        "Straße İzmir STRASSE",
        "\u{643}\u{640}\u{62a}\u{627}\u{628}",
        "東京 Ärger",
    ];
    let payloads = payloads(&texts);
    for kind in [
        FieldType::Text,
        FieldType::TextIn(Language::Turkish),
        FieldType::TextIgnoringAccents(None),
        FieldType::TextIgnoringAccents(Some(Language::Turkish)),
    ] {
        let (_dir, index) = write_index(&field_of(kind), &payloads, 1 << 30);
        for text in texts {
            let chars: Vec<char> = text.chars().collect();
            for part in (1..4).flat_map(|len| chars.windows(len)) {
                let pattern = format!("*{}*", part.iter().collect::<String>());
                let ignoring_case = Filter::GlobIgnoringCase("t".into(), pattern.to_ascii_uppercase());
                for filter in [Filter::Glob("t".into(), pattern), ignoring_case] {
                    let filter = CompiledFilter::new(&filter, &spec(field_of(kind))).unwrap();
                    let found: Vec<u32> = index.matching(&filter, &row_of).unwrap().iter().collect();
                    assert!(!found.is_empty());
                    assert_eq!(found, naive(&filter, &payloads), "{kind:?}: {filter:?}");
                }
            }
        }
    }
}
