//! Text searches after patches of single fields, in memory and in layers.

use std::time::Duration;

use flotilla_storage::InPlace;

use super::*;

/// Makes each record large enough for patches.
fn padded(record: Record) -> Record {
    record.field("padding", "x".repeat(4_000))
}

impl TextFixture {
    /// Changes one text of the existing ones among some records.
    fn patch(&mut self, rng: &mut TestRandom) {
        let keys: BTreeSet<Key> = (0..1 + rng.below(4)).map(|_| key(rng)).collect();
        let mut rows = Vec::new();
        for (key, old) in self.records.iter_mut().filter(|(key, _)| keys.contains(key)) {
            let name = ["deep", "title"][rng.below(2)];
            old.payload.remove(name);
            old.payload.extend(record(rng, key.clone(), true).payload.remove_entry(name));
            rows.push(StoredRow::from_domain(old, &self.store.spec()).unwrap());
        }
        self.index += 1;
        self.store.upsert_with(self.index, rows, Some(&InPlace::new(true))).unwrap();
        self.store.publish(self.index);
    }
}

#[test]
fn patched_texts_have_the_scores_of_a_fresh_load() {
    let mut layers_max = 0;
    for seed in 0..4 {
        let mut rng = TestRandom::new(seed);
        let kind = &english();
        let mut fixture = TextFixture::new(Some(kind));
        let mut earlier = None;
        for step in 0..50 {
            match rng.below(12) {
                _ if step == 1 && seed > 0 => fixture.seal(),
                draw if draw == 0 || step == 0 => {
                    let keys: BTreeSet<Key> =
                        (0..if step == 0 { 200 } else { 3 }).map(|_| key(&mut rng)).collect();
                    fixture.upsert(keys.into_iter().map(|key| padded(record(&mut rng, key, true))).collect());
                }
                1 => fixture.delete(vec![key(&mut rng)]),
                2..5 if seed > 0 => {
                    fixture.seal();
                    while fixture.store.fold_patches(Duration::MAX, &Progress::new()).unwrap() {}
                }
                _ => fixture.patch(&mut rng),
            }
            let present = (fixture.store.view(), fixture.records.clone());
            for (view, records) in [&present].into_iter().chain(&earlier) {
                let corpus = Corpus::new(records.values(), kind);
                let case = random_case(&mut rng, kind, 4, listed_word);
                assert_eq!(
                    search_partitions(std::slice::from_ref(view), &case),
                    corpus.best(&case),
                    "{seed} {step}: {case:?}"
                );
                let words =
                    flotilla_model::filter::text::parse(r#"title match "disk" or deep.text match "host""#)
                        .unwrap();
                let filter = CompiledFilter::new(&words, &spec(Some(kind))).unwrap();
                let passing = records.values().filter(|record| filter.matches(&record.key, &record.payload));
                let segments: Vec<&dyn SegmentView> = view.segments().collect();
                assert!(
                    crate::matching_keys(&segments, &filter)
                        .unwrap()
                        .iter()
                        .eq(passing.map(|record| &record.key))
                );
                let parts =
                    segments[0].words(&flotilla_storage::TextField::new("title", &kind.analyzer())).unwrap();
                layers_max = parts.iter().map(|part| part.indexes().count() - 1).fold(layers_max, usize::max);
            }
            earlier = rng.one_in(2).then_some(present).or(earlier);
        }
    }
    assert!(layers_max >= 3, "at most {layers_max} layers");
}
