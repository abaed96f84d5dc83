//! Tests that compare filters on rows in memory with their definition, with the same values and filters as for sealed rows.

use std::collections::BTreeSet;

use flotilla_model::fulltext::{Analyzer, Language};
use rustc_hash::FxHashMap;

use super::*;
use crate::growing::GrowingSegment;
use crate::text::TextField;
use crate::{SegmentView, StoredRow, WordMarks};

pub(super) fn rows(payloads: &[Payload]) -> Vec<StoredRow> {
    let row = |(row, payload): (u64, Result<Bytes, Fault>)| StoredRow {
        key: Key::Number(row).to_bytes(),
        vectors: vec![],
        payload: payload.unwrap(),
    };
    (0..).zip(encoded(payloads)).map(row).collect()
}

fn is_wanted(word: &str) -> bool {
    !word.len().is_multiple_of(3)
}

proptest! {
    #![proptest_config(config(400))]

    #[test]
    fn growing_rows_match_filter_definition(
        payloads in prop::collection::vec(payload(), 0..30),
        filters in prop::collection::vec(filter(), 1..24),
        batch in 1_usize..12,
    ) {
        let mut growing = GrowingSegment::default();
        let spec = spec(declared());
        // Rows arrive in batches, like commands; every filter runs again after each batch.
        let rows = rows(&payloads);
        for (number, batch) in rows.chunks(batch).enumerate() {
            growing.append(number as u64 + 1, batch, &[]);
            let view = growing.chunks().bind(number as u64 + 1, growing.live(), [].into());
            for filter in &filters {
                let Ok(filter) = CompiledFilter::new(filter, &spec) else { continue };
                let found: Vec<u32> = view.matching(&filter).unwrap().iter().collect();
                prop_assert_eq!(found, naive(&filter, &payloads[..view.rows() as usize]), "{:?}", filter);
            }
        }
    }

    #[test]
    fn growing_words_match_tokenized_texts(payloads in prop::collection::vec(payload(), 1..30), batch in 1_usize..12) {
        let mut growing = GrowingSegment::default();
        for (version, batch) in (1..).zip(rows(&payloads).chunks(batch)) {
            growing.append(version, batch, &[]);
        }
        let view = growing.chunks().bind(u64::MAX, growing.live(), [].into());
        let selected_rows: Vec<u32> = (0..view.rows()).filter(|row| row % 3 != 1).collect();
        let plain = Analyzer::default();
        for (path, analyzer) in [("prose", plain), ("said", Language::English.into()), ("disks.name", plain)] {
            let field = TextField::new(path, analyzer);
            let mut wanted = vec![];
            let mut counts = vec![];
            for row in &selected_rows {
                let mut count = 0;
                field.words(&payloads[*row as usize], &mut |position, word| {
                    count += 1;
                    wanted.extend(is_wanted(word).then(|| (*row, position, word.to_owned())));
                });
                counts.push((*row, count));
            }
            // Some words are wanted, selected by a function and by name.
            let wanted_words: BTreeSet<String> = wanted.iter().map(|(_, _, word)| word.clone()).collect();
            let marks: FxHashMap<String, u32> = wanted_words.iter().cloned().zip(1..).collect();
            let mut mark_of = |word: &str| if is_wanted(word) { marks[word] } else { 0 };
            for mut word_marks in [WordMarks::By(&mut mark_of), WordMarks::Of(&marks)] {
                let mut found = vec![];
                let mut counted = vec![];
                let mut each = |row, count: usize, marked: &[(u32, u32)]| {
                    counted.push((row, count));
                    let word = |mark: &u32| wanted_words.iter().nth(*mark as usize - 1).cloned().unwrap();
                    found.extend(marked.iter().map(|(position, mark)| (row, *position, word(mark))));
                    Ok(())
                };
                view.words(&field, &selected_rows, &mut word_marks, &mut each).unwrap();
                prop_assert_eq!((&found, &counted), (&wanted, &counts));
            }
        }
    }
}
