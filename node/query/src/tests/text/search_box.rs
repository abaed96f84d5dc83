//! Searches for text that a user is still typing.

use super::*;

/// For each of [`Language::ALL`].
const TITLES: [&str; Language::ALL.len()] = [
    "سيرة مُحَمّ\u{64e}د في المدينـة",
    "Den grimme ælling og de 7 søer",
    "'s-Hertogenbosch: de auto's van IJsland",
    "To be or not: the patient's e-mails don't certify 3.14",
    "Seitsemän veljestä ja EU:n yöt",
    "L'avion qu’il n'a pas vu jusqu'à l'été d'Œdipe",
    "Die Größe der Straßen-Häuser",
    "Ο ΔΡΌΜΟΣ της Οδύσσειας",
    "A Pál utcai fiúk és az őrök",
    "Dell'arte e un'idea sull'isola dall'8 all'una",
    "Et dukkehjem på Østlandet",
    "As canções d'água do guarda-chuva",
    "Într-o țară și pădurile ei",
    "Ёлки и кто-то из новой войны",
    "¿Quién habló de los años 1.000?",
    "Män som är på öarna",
    "IŞIK İstanbul'da ve 1923'te Ankara'nın",
];

const OTHER_TITLES: [&str; 5] = [
    "東京都のiPhone15と猫 ｶﾞｲﾄﾞﾌﾞｯｸ",
    "เด็กดื่มน้ำที่โรงเรียน ភាសាខ្មែរ",
    "विद्यालय की किताबें",
    "getXMLParser in C++Builder: page#top, ERR_HTTPUser",
    "Ｆｕｌｌ oﬃce Donau\u{ad}dampfer ½",
];

/// The texts of some records in three partitions. The key of a record is the position of its text.
struct Shop {
    spec: CollectionSpec,
    views: Vec<View>,
    _partitions: Vec<TextFixture>,
}

impl Shop {
    fn new(kind: &FieldType, texts: &[&str]) -> Shop {
        let mut partitions: Vec<_> = (0..3).map(|_| TextFixture::new(Some(kind))).collect();
        for (n, text) in texts.iter().enumerate() {
            let deep = Value::Map([("text".to_owned(), Value::from(*text))].into());
            partitions[n % 3].upsert(vec![Record::new(n as u64).field("deep", deep)]);
        }
        let mut spec = CollectionSpec::clone(&spec(Some(kind)));
        let list = "couch, sofa\nssd, solid state drive\ncarpet, rug\ntelevisions => tv\n沙发, divan";
        let synonyms = Some(WordList::new(list));
        spec.text_settings.insert(FIELDS[0].into(), TextSettings { synonyms, ..Default::default() });
        Shop { spec, views: views(&partitions), _partitions: partitions }
    }

    /// Searches the first `fields` of [`FIELDS`]. The second one is empty, and has other rules.
    fn find(&self, fields: usize, input: &str, options: TextOptions) -> Vec<u64> {
        let fields = FIELDS[..fields].iter().map(|name| SearchedField {
            name,
            weight: 1.0,
            rules: self.spec.text_field(name).unwrap(),
        });
        let query = TextQuery::new(&self.spec, fields.collect(), input, options).unwrap();
        let hits = search_partitions(&self.views, &Case::of(query)).into_iter();
        hits.map(|(key, _)| (0..).find(|n| key == Key::Number(*n)).unwrap()).collect()
    }

    fn assert_finds_first_record(&self, input: &str) {
        for (fields, options) in [
            (1, typing(MatchMode::Any)),
            (1, typing(MatchMode::All)),
            (1, typing(MatchMode::Phrase)),
            (2, TextOptions { has_syntax: true, fuzziness: Some(Fuzziness::Auto), ..typing(MatchMode::All) }),
        ] {
            let kind = &self.spec.fields[FIELDS[0]];
            assert!(self.find(fields, input, options).contains(&0), "`{input}` in {kind}: {options:?}");
        }
    }
}

fn typing(match_mode: MatchMode) -> TextOptions {
    TextOptions { match_mode, is_last_prefix: true, ..TextOptions::default() }
}

#[test]
fn title_is_found_after_each_typed_character() {
    let titles = Language::ALL.into_iter().map(|language| format!("text:{}", language.name())).zip(TITLES);
    for (name, title) in titles.chain(OTHER_TITLES.map(|title| ("text".to_owned(), title))) {
        for options in ["", "/code/ignore_accents"] {
            let shop = Shop::new(&text_type(&format!("{name}{options}")), &[title]);
            let inputs = title.char_indices().map(|(start, char)| &title[..start + char.len_utf8()]);
            for input in inputs.filter(|input| input.contains(char::is_alphanumeric)) {
                shop.assert_finds_first_record(input);
            }
        }
    }
}

#[test]
fn korean_title_is_found_after_each_key() {
    let shop = Shop::new(TEXT, &["서울과 닭고기", "소리", "선물"]);
    let inputs = "ㅅ,서,성,서우,서울,서욹,서울고,서울과,서울과 ㄷ,서울과 다,서울과 달,서울과 닭,서울과 닭ㄱ,서울과 닭곡";
    inputs.split(',').for_each(|input| shop.assert_finds_first_record(input));
    assert_eq!(shop.find(1, "서", typing(MatchMode::All)), [0, 2]);
}

#[test]
fn possible_elision_ranks_below_words_and_ends_with_a_space() {
    let shop =
        Shop::new(&text_type("text:french"), &["L'avion", "Lune", "Train", "Vol d'essai", "Vol direct"]);
    assert_eq!(shop.find(1, "l", typing(MatchMode::All)), [1, 0, 3]);
    assert_eq!(shop.find(1, "vol d", typing(MatchMode::All)), [4, 3]);
    assert_eq!(shop.find(1, "vol d ", typing(MatchMode::All)), [4]);
}

#[test]
fn typed_word_ranks_above_its_completions() {
    let long = format!("red car {}", "word ".repeat(200));
    for (cars, carpets) in [(1, 1), (1, 12), (12, 1)] {
        let texts = [vec!["red carpet red carpet cart"; carpets], vec![long.as_str(); cars]].concat();
        for kind in [TEXT, &english()] {
            let shop = Shop::new(kind, &texts);
            for (input, options) in [
                ("car", typing(MatchMode::Any)),
                ("car", TextOptions { fuzziness: Some(Fuzziness::Edits(1)), ..typing(MatchMode::Any) }),
                ("car", TextOptions { combination: FieldCombination::BestField, ..typing(MatchMode::Any) }),
                ("car*", TextOptions { has_syntax: true, ..TextOptions::default() }),
                ("red car", typing(MatchMode::Phrase)),
            ] {
                let is_car: Vec<_> =
                    shop.find(2, input, options).iter().map(|key| *key >= carpets as u64).collect();
                assert_eq!(is_car, [vec![true; cars], vec![false; carpets]].concat(), "{input}: {options:?}");
            }
        }
    }
}

#[test]
fn typos_and_prefixes_reach_synonyms() {
    let fuzzy = TextOptions {
        match_mode: MatchMode::All,
        fuzziness: Some(Fuzziness::Auto),
        ..TextOptions::default()
    };
    let prefix = typing(MatchMode::All);
    for kind in [TEXT, &english()] {
        // No record contains the entry that the input resembles.
        let shop = Shop::new(kind, &["red sofa", "fast ssd", "tv", "divan", "rug", "solid oak"]);
        for (input, options, expected) in [
            ("cuoch", fuzzy, &[0][..]),
            ("cuoch red", fuzzy, &[0]),
            ("couc", prefix, &[0]),
            ("couc red", prefix, &[]),
            ("cuoch", prefix, &[]),
            ("soild state drvie", fuzzy, &[1]),
            ("fast solid sta", prefix, &[1]),
            ("soli", prefix, &[5, 1]),
            ("soild", fuzzy, &[5]),
            ("televisio", prefix, &[2]),
            ("televisoins", fuzzy, &[2]),
            ("沙", prefix, &[3]),
        ] {
            assert_eq!(shop.find(1, input, options), expected, "{input} in {kind}");
        }
        // The rare synonym in a short text remains below the frequent word in long ones.
        let long = format!("couch {}", "word ".repeat(50));
        let shop = Shop::new(kind, &["sofa sofa", &long, &long, &long]);
        assert_eq!(shop.find(1, "cuoch", fuzzy), [1, 2, 3, 0]);
        assert_eq!(shop.find(1, "couc", prefix), [1, 2, 3, 0]);
        assert_eq!(Shop::new(kind, &["rug", "carpet", "car"]).find(1, "car", prefix), [2, 1, 0]);
    }
}
