//! The analyzed full-text queries that routers send to nodes. A node checks their limits, like those of any
//! other request.

use flotilla_meter as meter;
use flotilla_model::Violation;
use flotilla_model::fulltext::{
    Clause, FieldTotals, Language, Pattern, QueryField, Role, TermExpansion, TermQuery, Variant, Word,
};
use flotilla_model::limits::{
    FIELD_K1_MAX, FIELD_WEIGHT_RANGE, TEXT_EXPANSIONS_MAX, TEXT_FIELDS_MAX, TEXT_QUERY_BYTES_MAX,
    TEXT_SYNONYM_WORDS_MAX, TEXT_WORDS_MAX,
};
use flotilla_model::schema::{CollectionSpec, check_max};

use super::enums::WireEnum as _;
use super::fulltext::{checked_edits, checked_number, combination_from_wire};
use crate::shard;
use crate::shard::term_query as wire;

/// The typed words in each field, again for the completions of a phrase, and all words that a router adds.
const WORDS_MAX: usize = 2 * TEXT_WORDS_MAX * TEXT_FIELDS_MAX + TEXT_SYNONYM_WORDS_MAX + TEXT_EXPANSIONS_MAX;

/// Converts and checks a query. Each part contains at least one word, so the limit on words bounds all parts.
pub fn term_query_from_wire(query: shard::TermQuery, spec: &CollectionSpec) -> Result<TermQuery, Violation> {
    let fields = converted("terms.fields", query.fields, TEXT_FIELDS_MAX, |field| {
        Ok(QueryField {
            analyzer: spec
                .text_analyzer(&field.name)
                .map_err(|error| error.with_prefix("terms.fields"))?
                .clone(),
            name: field.name,
            weight: checked_number("terms.weight", field.weight, FIELD_WEIGHT_RANGE)?,
            k1: checked_number("terms.k1", field.k1, (0.0, FIELD_K1_MAX))?,
            b: checked_number("terms.b", field.b, (0.0, 1.0))?,
            totals: FieldTotals { records: field.records, words: field.words },
        })
    })?;
    check_max("terms.matches_min", "clauses", TEXT_WORDS_MAX, query.matches_min as usize)?;
    let query = TermQuery {
        clauses: converted("terms.clauses", query.clauses, TEXT_WORDS_MAX, |clause| {
            clause_from_wire(clause, fields.len())
        })?,
        fields,
        matches_min: query.matches_min as u16,
        combination: combination_from_wire(query.combination)?,
    };
    check_max(
        "terms",
        "words",
        WORDS_MAX,
        query.patterns().flat_map(|pattern| &pattern.slots).map(Vec::len).sum(),
    )?;
    Ok(query)
}

/// Converts a list of 1 to `len_max` items.
fn converted<W, T>(
    location: &str,
    items: Vec<W>,
    len_max: usize,
    convert: impl FnMut(W) -> Result<T, Violation>,
) -> Result<Vec<T>, Violation> {
    if !(1..=len_max).contains(&items.len()) {
        return Err(Violation::range(location, 1, format!("{len_max} items"), items.len()));
    }
    items.into_iter().map(convert).collect()
}

fn clause_from_wire(clause: wire::Clause, field_count: usize) -> Result<Clause, Violation> {
    let unscored =
        if clause.unscored.is_empty() { Ok(Vec::new()) } else { postcard::from_bytes(&clause.unscored) };
    Ok(Clause {
        unscored: unscored.map_err(|error| Violation::new("terms.unscored", error.to_string()))?,
        role: Role::from_wire(clause.role)
            .ok_or_else(|| Violation::range("terms.role", 0, 3, clause.role))?,
        boost: checked_number("terms.boost", clause.boost, (f64::EPSILON, FIELD_WEIGHT_RANGE.1))?,
        names_field: clause.names_field,
        variants: converted("terms.variants", clause.variants, WORDS_MAX, |variant| {
            variant_from_wire(variant, field_count)
        })?,
    })
}

fn variant_from_wire(variant: wire::Variant, field_count: usize) -> Result<Variant, Violation> {
    let mut has_pattern = [false; TEXT_FIELDS_MAX];
    let patterns = converted("terms.patterns", variant.patterns, field_count, |pattern| {
        let field = pattern.field as usize;
        if field >= field_count || std::mem::replace(&mut has_pattern[field], true) {
            return Err(Violation::new(
                "terms.patterns",
                format!("field {field} is unknown or occurs twice"),
            ));
        }
        let slots = converted("terms.slots", pattern.slots, TEXT_WORDS_MAX, |slot| {
            converted("terms.words", slot.words, WORDS_MAX, word_from_wire)
        })?;
        Ok(Pattern { field, slots })
    })?;
    Ok(Variant {
        factor: checked_number("terms.factor", variant.factor, (f64::EPSILON, 1.0))?,
        is_substitute: variant.is_substitute,
        patterns,
    })
}

fn word_from_wire(shard::Word { text, is_form, records, languages }: shard::Word) -> Result<Word, Violation> {
    check_max("words", "bytes of a word", TEXT_QUERY_BYTES_MAX, text.len())?;
    Ok(Word { text, is_form, records, languages })
}

/// Converts the words that a router wants to count in one field.
pub fn words_from_wire(words: Vec<shard::Word>) -> Result<Vec<Word>, Violation> {
    check_max("words", "words", WORDS_MAX, words.len())?;
    words.into_iter().map(word_from_wire).collect()
}

/// Converts a query to a message.
pub fn term_query_to_wire(query: &TermQuery) -> shard::TermQuery {
    let fields = query.fields.iter().map(|field| wire::Field {
        name: field.name.clone(),
        weight: field.weight,
        k1: field.k1,
        b: field.b,
        records: field.totals.records,
        words: field.totals.words,
    });
    shard::TermQuery {
        fields: fields.collect(),
        clauses: query.clauses.iter().map(clause_to_wire).collect(),
        matches_min: query.matches_min.into(),
        combination: query.combination.into_wire(),
    }
}

fn clause_to_wire(clause: &Clause) -> wire::Clause {
    let variants = clause.variants.iter().map(|variant| wire::Variant {
        factor: variant.factor,
        is_substitute: variant.is_substitute,
        patterns: variant.patterns.iter().map(pattern_to_wire).collect(),
    });
    wire::Clause {
        role: clause.role.into_wire(),
        boost: clause.boost,
        names_field: clause.names_field,
        variants: variants.collect(),
        unscored: postcard::to_vec(&clause.unscored).unwrap_or_default(),
    }
}

fn pattern_to_wire(pattern: &Pattern) -> wire::Pattern {
    meter::charge(100 * pattern.slots.len());
    let slots =
        pattern.slots.iter().map(|slot| wire::Slot { words: slot.iter().map(word_to_wire).collect() });
    wire::Pattern { field: pattern.field as u32, slots: slots.collect() }
}

/// Converts a word to a message.
pub fn word_to_wire(word: &Word) -> shard::Word {
    shard::Word {
        text: word.text.clone(),
        is_form: word.is_form,
        records: word.records,
        languages: word.languages,
    }
}

/// Converts the words that a router wants to expand.
pub fn expansions_from_wire(
    location: &str,
    expansions: Vec<shard::TextExpansion>,
) -> Result<Vec<TermExpansion>, Violation> {
    // A word can match both terms and forms, and an elision has several expansions.
    check_max(location, "expansions", 3 * TEXT_WORDS_MAX, expansions.len())?;
    let expansions = expansions.into_iter().map(|expansion| {
        check_max(location, "bytes of a word", TEXT_QUERY_BYTES_MAX, expansion.word.len())?;
        let edits = checked_edits(location, expansion.edits)?;
        check_max(location, "languages", Language::ALL.len(), expansion.languages.len())?;
        let languages =
            Vec::from_iter(expansion.languages.iter().filter_map(|name| Language::from_name(name)));
        let converted = if !languages.is_empty() {
            TermExpansion::of_inflections(&expansion.word, &languages)
        } else if expansion.forms {
            TermExpansion::of_forms(&expansion.word, expansion.prefix, edits)
        } else {
            TermExpansion::new(&expansion.word, expansion.prefix, edits)
        };
        Ok(converted.with_last_char_max(char::from_u32(expansion.last_char_max)))
    });
    expansions.collect()
}

/// Converts a word to expand to a message.
pub(super) fn expansion_to_wire(expansion: &TermExpansion) -> shard::TextExpansion {
    shard::TextExpansion {
        word: expansion.word().to_owned(),
        prefix: expansion.is_prefix(),
        edits: expansion.edits_max().into(),
        forms: expansion.matches_forms(),
        last_char_max: expansion.last_char_max().map_or(0, u32::from),
        languages: expansion.languages().map(|language| language.name().to_owned()).collect(),
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::schema::FieldType;

    use super::*;
    use crate::convert::text_query_from_wire;
    use crate::v1;

    #[test]
    fn query_survives_conversion_and_invalid_parts_are_rejected() {
        let fields = ["a", "b"].map(|name| (name.to_owned(), FieldType::TEXT)).into();
        let spec = CollectionSpec { fields, ..Default::default() };
        let text = v1::TextQuery {
            query: "+x -y* a:\"z z\"".into(),
            syntax: true,
            combination: 2,
            ..Default::default()
        };
        let query = text_query_from_wire(&text, &spec, false).unwrap().terms;
        assert_eq!(term_query_from_wire(term_query_to_wire(&query), &spec).unwrap(), *query);
        let damages: [fn(&mut shard::TermQuery); _] = [
            |query| query.fields[0].name = "c".into(),
            |query| query.fields[0].k1 = f64::INFINITY,
            |query| query.matches_min = 1 << 16,
            |query| query.clauses = vec![query.clauses[0].clone(); 65],
            |query| query.clauses[0].boost = f64::NAN,
            |query| query.clauses[0].role = 4,
            |query| query.clauses[0].variants = vec![query.clauses[0].variants[0].clone(); WORDS_MAX],
            |query| query.clauses[0].variants[0].factor = -1.0,
            |query| query.clauses[0].variants[0].patterns[0].field = 1,
            |query| query.clauses[0].variants[0].patterns[0].field = 2,
            |query| query.clauses[0].variants[0].patterns[0].slots.clear(),
        ];
        for (number, damage) in damages.iter().enumerate() {
            let mut wire = term_query_to_wire(&query);
            damage(&mut wire);
            assert!(term_query_from_wire(wire, &spec).is_err(), "{number}");
        }
    }

    #[test]
    fn expansions_survive_conversion() {
        for expansion in [
            TermExpansion::new("disk", true, 2).with_last_char_max(Some('m')),
            TermExpansion::of_forms("disks", false, 1),
            TermExpansion::of_inflections("disks", &[Language::English, Language::German]),
        ] {
            assert_eq!(expansions_from_wire("k", vec![expansion_to_wire(&expansion)]), Ok(vec![expansion]));
        }
        assert!(
            expansions_from_wire("k", vec![shard::TextExpansion { edits: 3, ..Default::default() }]).is_err()
        );
    }
}
