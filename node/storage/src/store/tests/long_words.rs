//! Long words in a segment of a version that indexed only words of up to 39 characters.
//!
//! That version wrote `tests/compat/short-words/`, with the text field `t`. Rows 0 to 5 contain
//! `commit HASH`, `commit early`, `revert HASH today` with the hash in upper case, `commit` with another
//! hash, `東京 commit`, and `commit` with a word of 256 bytes. The other 94 rows contain `other`.

use flotilla_model::filter::text;
use flotilla_model::fulltext::{Analyzer, FieldTotals, TermExpansion};
use flotilla_model::schema::FieldType;

use super::*;
use crate::TextField;

const HASH: &str = "0123456789abcdef0123456789abcdef01234567";

fn assert_long_words_are_found(store: &Store, spec: &CollectionSpec) {
    let view = store.view();
    let segment = view.segments().find(|segment| segment.rows() == 100).unwrap();
    for (filter, expected) in [
        (format!("t match 'commit {HASH}'"), vec![0]),
        (format!("t match '{HASH}'"), vec![0, 2]),
        (format!("t phrase 'revert {HASH} today'"), vec![2]),
        (format!("t match 'commit' and not t match '{HASH}'"), vec![1, 3, 4, 5]),
    ] {
        let compiled = CompiledFilter::new(&text::parse(&filter).unwrap(), spec).unwrap();
        assert_eq!(segment.matching(&compiled).unwrap().iter().collect::<Vec<_>>(), expected, "{filter}");
    }
    let index = segment.words(&TextField::new("t", &Analyzer::LEGACY)).unwrap().remove(0).index;
    assert_eq!(index.totals(), FieldTotals { records: 100, words: 108 });
    assert_eq!([0, 1, 2, 3, 4, 5].map(|row| index.lengths().unwrap().of(row)), [2, 2, 3, 2, 4, 1]);
    let mut words = Vec::new();
    index
        .expand(&TermExpansion::new("0123", true, 0), &mut |word, list| {
            words.push((word.to_owned(), list.count()))
        })
        .unwrap();
    assert_eq!(words, [(HASH.to_owned(), 2), (format!("{}8", &HASH[..39]), 1)]);
}

#[test]
fn long_words_are_found_before_and_after_the_rewrite_of_an_old_segment() {
    let dir = tempfile::tempdir().unwrap();
    compat::copy(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/compat/short-words"), dir.path());
    let fields = [("t".to_owned(), FieldType::Text(Analyzer::LEGACY))].into();
    let spec = Arc::new(CollectionSpec { fields, ..CollectionSpec::default() });
    let (store, _) = Store::open(dir.path(), spec.clone(), options()).unwrap();
    assert_long_words_are_found(&store, &spec);
    assert!(store.compact(&Progress::new()).unwrap(), "the segment is rewritten");
    assert_long_words_are_found(&store, &spec);
    assert!(!store.compact(&Progress::new()).unwrap(), "only once");
}
