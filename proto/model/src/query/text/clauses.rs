//! Converts the parts of an input to clauses.
//!
//! Fields can split the input differently: `diskFull` has one word in prose and two in code. The finest split
//! determines the clauses, and each field contributes its word that covers the clause's bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use flotilla_meter as meter;

use super::syntax::InputPart;
use super::{ClauseSource, FieldExpansion, SearchedField, TextOptions, TextWarning};
use crate::charged_sort;
use crate::fulltext::{
    Analyzer, Clause, LookupWord, MatchMode, Pattern, QueryToken, Role, RunPart, TermExpansion,
    UnfinishedWord, Variant, Word, WordSet, edit_factor, is_run_part, word_tokens, words_after_elision,
};
use crate::limits::{TEXT_SYNONYM_WORDS_MAX, TEXT_WORDS_MAX};

/// The highest weight of a substitute relative to that of the typed word. With more, their ranges of scores
/// would overlap.
pub(super) const SUBSTITUTE_FACTOR: f64 = 0.5;

/// Collects the clauses of a query within its limits.
#[derive(Default)]
pub(super) struct ClauseBuilder<'a> {
    fields: &'a [SearchedField<'a>],
    options: TextOptions,
    pub(super) clauses: Vec<Clause>,
    pub(super) sources: Vec<ClauseSource>,
    pub(super) warnings: BTreeSet<TextWarning>,
    /// The typed words in the clauses, including each word of a phrase.
    word_count: usize,
    synonym_word_count: usize,
    /// The synonyms of similar words are added last, so that those of the typed words have priority within
    /// the limit.
    similar_synonyms: Vec<SimilarSynonym<'a>>,
}

/// A synonym of a word that a clause matches by edits or by a prefix.
struct SimilarSynonym<'a> {
    clause: usize,
    field: usize,
    text: &'a String,
    edits: u8,
}

/// A word of the input.
struct TypedWord {
    token: QueryToken,
    term: String,
}

/// The words of a part in one field. Fields with the same analyzer share them.
struct FieldWords {
    field: usize,
    words: Rc<[TypedWord]>,
}

/// The effect of a field's lists on a word.
#[derive(Clone, Default)]
struct ListEffect {
    is_stop_word: bool,
    /// The positions of the words that form an entry of the synonyms, including this one.
    entry: Option<Range<usize>>,
}

/// The typed variant of a clause that is not added yet.
#[derive(Default)]
struct ClauseDraft {
    patterns: Vec<Pattern>,
    spellings: Vec<String>,
    expansions: Vec<FieldExpansion>,
    /// Other texts that an unfinished word can stand for, each with the position of its field.
    shortened: Vec<(usize, String)>,
}

impl<'a> ClauseBuilder<'a> {
    pub(super) fn build(
        fields: &'a [SearchedField<'a>],
        parts: &[InputPart<'_>],
        options: TextOptions,
    ) -> ClauseBuilder<'a> {
        let mut builder = ClauseBuilder { fields, options, ..ClauseBuilder::default() };
        let default_role = if options.match_mode == MatchMode::All { Role::Required } else { Role::Optional };
        for part in parts {
            let role = part.role.unwrap_or(default_role);
            if part.is_phrase { builder.add_phrase(part, role) } else { builder.add_words(part, role) }
        }
        parts.iter().filter(|part| !part.is_phrase).for_each(|part| builder.add_identifiers(part));
        for SimilarSynonym { clause, field, text, edits } in std::mem::take(&mut builder.similar_synonyms) {
            builder.add_substitute(clause, field, SUBSTITUTE_FACTOR * edit_factor(edits), text);
        }
        builder
    }

    /// Whether a word remains besides exclusions and stop words.
    pub(super) fn has_searched_word(&self) -> bool {
        self.clauses.iter().any(|clause| matches!(clause.role, Role::Optional | Role::Required))
    }

    fn analyzer(&self, field: usize) -> &'a Analyzer {
        &self.fields[field].rules.analyzer
    }

    /// Returns the words of each field that the part applies to.
    fn analyze(
        &mut self,
        part: &InputPart<'_>,
        tokenize: impl Fn(&Analyzer) -> Vec<QueryToken>,
    ) -> Vec<FieldWords> {
        let mut analyzed: Vec<FieldWords> = Vec::new();
        for field in part.field.map_or(0..self.fields.len(), |field| field..field + 1) {
            let analyzer = self.analyzer(field);
            meter::charge(
                100 + analyzed.len() * analyzer.qdrant().map_or(5, |rules| 20 + 5 * rules.stop_words.len()),
            );
            let same = analyzed.iter().find(|other| self.analyzer(other.field) == analyzer);
            let words = same.map(|other| other.words.clone()).unwrap_or_else(|| {
                let mut tokens = tokenize(analyzer);
                self.warnings
                    .extend(tokens.extract_if(.., |token| token.is_too_long).map(|_| TextWarning::LongWord));
                with_terms(tokens, analyzer)
            });
            analyzed.push(FieldWords { field, words });
        }
        analyzed
    }

    fn add_phrase(&mut self, part: &InputPart<'_>, role: Role) {
        let mut draft = ClauseDraft::default();
        let analyzed = self.analyze(part, |analyzer| word_tokens(part.text, analyzer, true));
        for &FieldWords { field, ref words } in &analyzed {
            let mut kept = &words[..words.len().min(TEXT_WORDS_MAX - self.word_count)];
            self.warnings.extend((kept.len() < words.len()).then_some(TextWarning::ManyWords));
            // The last pair contains the last character, and only the last slot can have completions.
            if let [first @ .., last] = kept
                && part.is_last_prefix
                && matches!(last.token.part, RunPart::Character { .. })
                && !self.unfinished(field, last, part).is_complete_term()
            {
                kept = first;
            }
            let Some(last) = kept.last() else { continue };
            draft.add(field, kept, part.text);
            draft.add_expansions(
                field,
                self.dictionary_expansions(field, last, part, part.is_last_prefix),
                0,
            );
            if part.is_last_prefix && role != Role::Excluded {
                let word = self.unfinished(field, last, part);
                let start = &part.text[..last.token.range.start];
                if !word.may_be_elided() {
                    draft.shortened.extend(word.shortened().map(|end| (field, format!("{start}{end}"))));
                } else if kept.len() > 1 {
                    draft.shortened.push((field, start.to_owned()));
                } else {
                    draft.add_expansions(field, words_after_elision(), 1);
                }
            }
        }
        if let Some(clause) = self.add_clause(draft, part, role) {
            analyzed
                .iter()
                .for_each(|typed| self.add_lower_case(clause, typed.field, &typed.words, part.text));
        }
    }

    fn add_words(&mut self, part: &InputPart<'_>, role: Role) {
        let analyzed = self.analyze(part, |analyzer| word_tokens(part.text, analyzer, false));
        let effects: Vec<_> = analyzed.iter().map(|words| self.list_effects(words, part)).collect();
        let ranges = finest_ranges(&analyzed);
        let prefix_end = ranges.last().filter(|_| part.is_last_prefix).map_or(usize::MAX, |last| last.end);
        // For each field and each of its words, the clauses that contain the word.
        let mut word_clauses: Vec<_> =
            analyzed.iter().map(|typed| vec![Vec::new(); typed.words.len()]).collect();
        for range in &ranges {
            meter::charge(300 * analyzed.len());
            let mut draft = ClauseDraft::default();
            let mut role = role;
            let mut positions = Vec::new();
            for (number, &FieldWords { field, ref words }) in analyzed.iter().enumerate() {
                // A record that has all words in this field must match. So if the field omits the word, as an
                // elision or as a stop word, the other fields cannot require it.
                let Some(position) = covering(words, range) else {
                    if self.analyzer(field).qdrant().is_none() {
                        role = Role::Bonus;
                    }
                    continue;
                };
                let word = &words[position];
                let is_prefix = word.token.range.end >= prefix_end;
                if effects[number][position].is_stop_word && !is_prefix {
                    role = Role::Bonus;
                    continue;
                }
                draft.add(field, std::slice::from_ref(word), part.text);
                draft.add_expansions(field, self.dictionary_expansions(field, word, part, is_prefix), 0);
                positions.push((number, position));
                if !is_prefix {
                    continue;
                }
                let word = self.unfinished(field, word, part);
                if !word.may_be_elided() {
                    draft.shortened.extend(word.shortened().map(|text| (field, text)));
                } else if position > 0 || self.has_searched_word() {
                    role = Role::Bonus;
                } else {
                    draft.add_expansions(field, words_after_elision(), 1);
                }
            }
            if let Some(clause) = self.add_clause(draft, part, role) {
                for &(number, position) in &positions {
                    let FieldWords { field, words } = &analyzed[number];
                    if let Some(entry) = effects[number][position].entry.clone() {
                        self.add_synonyms(clause, *field, &words[entry]);
                    }
                    self.add_lower_case(clause, *field, adjoining(words, position), part.text);
                    word_clauses[number][position].push(clause);
                }
            } else if self.warnings.contains(&TextWarning::ManyWords) {
                break;
            }
        }
        if part.is_last_prefix || self.options.fuzziness.is_some() {
            for (words, clauses) in analyzed.iter().zip(&word_clauses) {
                self.find_similar_synonyms(words, clauses, part, prefix_end);
            }
        }
    }

    /// Looks up the words in the list of synonyms itself, because no record needs to contain the correct or
    /// finished word. `clauses` has a list for each word.
    fn find_similar_synonyms(
        &mut self,
        &FieldWords { field, ref words }: &FieldWords,
        clauses: &[Vec<usize>],
        part: &InputPart<'_>,
        prefix_end: usize,
    ) {
        let Some(synonyms) = &self.fields[field].rules.synonyms else { return };
        // A query can repeat its words, so the limit on clauses does not bound the time.
        let lookups = words.iter().take(2 * TEXT_WORDS_MAX).map(|word| LookupWord {
            term: &word.term,
            expansions: self.expansions(field, word, part, word.token.range.end >= prefix_end),
        });
        let lookups: Vec<_> = lookups.collect();
        for start in 0..lookups.len() {
            let mut entries = synonyms.similar_entries(&lookups[start..]);
            entries.sort_by_key(|entry| entry.edits);
            for entry in entries {
                meter::charge(100 * entry.len);
                // A completion ranks like an edit.
                let edits = entry.edits.max(1);
                for &clause in clauses[start..start + entry.len].iter().flatten() {
                    let found =
                        synonyms.of_entry(&entry).map(|text| SimilarSynonym { clause, field, text, edits });
                    // One synonym above the limit causes the warning.
                    let room = TEXT_SYNONYM_WORDS_MAX + 1 - self.similar_synonyms.len();
                    self.similar_synonyms.extend(found.take(room));
                }
            }
        }
    }

    /// Adds each whole identifier, so that records with it precede those with only its parts.
    fn add_identifiers(&mut self, part: &InputPart<'_>) {
        let analyzed = self.analyze(part, |analyzer| {
            analyzer
                .query_tokens(part.text)
                .into_iter()
                .filter(|token| token.part == RunPart::Compound)
                .collect()
        });
        // Under Qdrant's rules, an identifier can contain another one, as `get_userName` does. Both count.
        let mut drafts: BTreeMap<(usize, usize), ClauseDraft> = BTreeMap::new();
        for FieldWords { field, words } in &analyzed {
            for word in words.iter() {
                let draft = drafts.entry((word.token.range.start, word.token.range.end)).or_default();
                draft.add(*field, std::slice::from_ref(word), part.text);
            }
        }
        for draft in drafts.into_values() {
            self.add_clause(draft, part, Role::Bonus);
        }
    }

    fn list_effects(
        &self,
        FieldWords { field, words }: &FieldWords,
        part: &InputPart<'_>,
    ) -> Vec<ListEffect> {
        let rules = &self.fields[*field].rules;
        meter::charge(50 * words.len());
        let omits_stop_words = part.is_plain() && !self.options.keeps_stop_words;
        let mut effects = Vec::with_capacity(words.len());
        // An entry such as `don't` has several words without white space between them.
        for joined in words.chunk_by(|a, b| {
            !part
                .text
                .get(a.token.range.end..b.token.range.start)
                .unwrap_or_default()
                .contains(char::is_whitespace)
        }) {
            let forms = joined.iter().map(|word| word.token.form.as_str());
            let is_entry =
                joined.len() > 1 && rules.stop_words.contains(&forms.clone().collect::<Vec<_>>().join(" "));
            effects.extend(forms.map(|form| ListEffect {
                is_stop_word: omits_stop_words && (is_entry || rules.stop_words.contains(form)),
                entry: None,
            }));
        }
        let Some(synonyms) = &rules.synonyms else { return effects };
        let mut start = 0;
        while start < words.len() {
            let len = synonyms.longest_match(terms_of(&words[start..])).map_or(0, |(len, _)| len);
            let entry = start..start + len;
            // An entry such as `IT` needs a clause for its synonyms.
            let has_other_word = effects[entry.clone()].iter().any(|effect| !effect.is_stop_word);
            for effect in &mut effects[entry.clone()] {
                effect.is_stop_word &= has_other_word;
                effect.entry = Some(entry.clone());
            }
            start += len.max(1);
        }
        effects
    }

    fn unfinished<'b>(&self, field: usize, word: &'b TypedWord, part: &InputPart<'b>) -> UnfinishedWord<'b>
    where
        'a: 'b,
    {
        UnfinishedWord { text: part.text, token: &word.token, analyzer: self.analyzer(field) }
    }

    /// Returns the ways in which a word matches other words. A stem need not start like its words, so
    /// prefixes refer to forms.
    fn expansions(
        &self,
        field: usize,
        word: &TypedWord,
        part: &InputPart<'_>,
        is_prefix: bool,
    ) -> Vec<TermExpansion> {
        let form = &word.token.form;
        // Pairs of characters are too short for edits.
        let fuzziness = self.options.fuzziness.filter(|_| !part.is_phrase && !is_run_part(form));
        if !is_prefix && fuzziness.is_none() {
            return Vec::new();
        }
        let [term_edits, form_edits] =
            [&word.term, form].map(|text| fuzziness.map_or(0, |fuzziness| fuzziness.edits(text)));
        let has_forms = self.analyzer(field).has_forms();
        let mut expansions = Vec::new();
        expansions
            .extend((has_forms || !is_prefix).then(|| TermExpansion::new(&word.term, false, term_edits)));
        if is_prefix {
            expansions.push(self.unfinished(field, word, part).completions(form_edits));
        } else if has_forms {
            expansions.push(TermExpansion::of_forms(form, false, form_edits));
        }
        expansions.retain(TermExpansion::has_expansions);
        expansions
    }

    /// Like [`ClauseBuilder::expansions`], but omits those that would find no further records, and adds the
    /// inflections.
    fn dictionary_expansions(
        &self,
        field: usize,
        word: &TypedWord,
        part: &InputPart<'_>,
        is_prefix: bool,
    ) -> Vec<TermExpansion> {
        let is_prefix = is_prefix && !self.unfinished(field, word, part).is_complete_term();
        let mut expansions = self.expansions(field, word, part, is_prefix);
        let languages = &self.fields[field].rules.languages;
        if !languages.is_empty() && !part.is_phrase {
            let inflections = TermExpansion::of_inflections(&word.token.form, languages);
            expansions.extend(Some(inflections).filter(TermExpansion::has_expansions));
        }
        expansions
    }

    /// Returns the position of the clause, or of an earlier one for the same word. Returns `None` if it is
    /// empty or does not fit.
    fn add_clause(&mut self, draft: ClauseDraft, part: &InputPart<'_>, role: Role) -> Option<usize> {
        let ClauseDraft { patterns, spellings, mut expansions, shortened } = draft;
        let words = patterns.iter().map(|pattern| pattern.slots.len()).max()?;
        meter::charge(10 * self.clauses.len() * patterns.len());
        let repeated = self.clauses.iter().zip(&self.sources).position(|(clause, source)| {
            let covers_role = clause.role == role || clause.role == Role::Required || role == Role::Bonus;
            covers_role
                && clause.unscored.is_empty()
                && clause.variants[0].patterns == patterns
                && prefixes(&source.expansions).eq(prefixes(&expansions))
        });
        if repeated.is_some() {
            return repeated;
        }
        if self.word_count + words > TEXT_WORDS_MAX {
            self.warnings.insert(TextWarning::ManyWords);
            return None;
        }
        self.word_count += words;
        // Exclusions need no statistics, and so no list of their words.
        let unscored = expansions.extract_if(.., |_| role == Role::Excluded).filter_map(|expansion| {
            let start = patterns.iter().find(|pattern| pattern.field == expansion.field)?.start();
            Some((
                expansion.field,
                WordSet { start, expansions: vec![expansion.words], ..WordSet::default() },
            ))
        });
        let unscored = unscored.collect();
        let variants = vec![Variant { factor: 1.0, is_substitute: false, patterns }];
        self.clauses.push(Clause { role, boost: 1.0, names_field: part.field.is_some(), variants, unscored });
        self.sources.push(ClauseSource { spellings: vec![spellings], expansions });
        let clause = self.clauses.len() - 1;
        for (field, text) in &shortened {
            self.add_substitute(clause, *field, SUBSTITUTE_FACTOR * edit_factor(1), text);
        }
        Some(clause)
    }

    /// Adds the synonyms of an entry to the clause of one of its words. A record with a synonym thus matches
    /// each of the words.
    fn add_synonyms(&mut self, clause: usize, field: usize, entry: &[TypedWord]) {
        let rules = &self.fields[field].rules;
        let found = rules.synonyms.as_ref().and_then(|synonyms| synonyms.longest_match(terms_of(entry)));
        let synonyms = found.into_iter().flat_map(|(_, synonyms)| synonyms);
        let added = self.add_variants(clause, field, entry, SUBSTITUTE_FACTOR, synonyms);
        added.iter_mut().for_each(|variant| variant.is_substitute = true);
    }

    /// Adds a text that scores below the typed one.
    fn add_substitute(&mut self, clause: usize, field: usize, factor: f64, text: &String) {
        let added = self.add_variants(clause, field, &[], factor, std::iter::once(text));
        added.iter_mut().for_each(|variant| variant.is_substitute = true);
    }

    /// In code, the case splits words: `JavaScript` has two, and `javascript` one. The latter is a variant,
    /// so that the former finds it, requires it or excludes it.
    fn add_lower_case(&mut self, clause: usize, field: usize, words: &[TypedWord], text: &str) {
        let [first, .., last] = words else { return };
        let is_code = matches!(self.analyzer(field), Analyzer::Native(rules) if rules.splits_identifiers);
        if is_code && words.len() <= TEXT_WORDS_MAX {
            let lower_case = text[first.token.range.start..last.token.range.end].to_lowercase();
            self.add_variants(clause, field, words, SUBSTITUTE_FACTOR, std::iter::once(&lower_case));
        }
    }

    /// Adds other ways to write `entry`, and returns the new variants.
    fn add_variants<'b>(
        &mut self,
        clause: usize,
        field: usize,
        entry: &[TypedWord],
        factor: f64,
        synonyms: impl Iterator<Item = &'b String>,
    ) -> &mut [Variant] {
        let rules = &self.fields[field].rules;
        let variants = &mut self.clauses[clause].variants;
        let spellings = &mut self.sources[clause].spellings;
        let first_added = variants.len();
        for synonym in synonyms {
            meter::charge(20 * variants.len());
            let words = with_terms(word_tokens(synonym, &rules.analyzer, true), &rules.analyzer);
            // Repeated synonyms count too, which bounds the time.
            self.synonym_word_count += words.len();
            if self.synonym_word_count > TEXT_SYNONYM_WORDS_MAX {
                self.warnings.insert(TextWarning::ManySynonyms);
                break;
            }
            let pattern = pattern_of(field, &words);
            if terms_of(&words).eq(terms_of(entry))
                || !(1..=TEXT_WORDS_MAX).contains(&words.len())
                || words.iter().any(|word| word.token.is_too_long)
                || variants.iter().any(|variant| variant.patterns.contains(&pattern))
            {
                continue;
            }
            // All fields with this synonym share a variant.
            let shared = (1..variants.len())
                .find(|other| spellings[*other][0] == *synonym && variants[*other].factor == factor);
            let position = shared.unwrap_or_else(|| {
                variants.push(Variant { factor, is_substitute: false, patterns: Vec::new() });
                spellings.push(Vec::new());
                variants.len() - 1
            });
            variants[position].patterns.push(pattern);
            spellings[position].push(synonym.clone());
        }
        &mut variants[first_added..]
    }
}

impl ClauseDraft {
    /// Adds one or more adjacent words of `text`.
    fn add(&mut self, field: usize, words: &[TypedWord], text: &str) {
        self.patterns.push(pattern_of(field, words));
        self.spellings
            .push(text[words[0].token.range.start..words[words.len() - 1].token.range.end].to_owned());
    }

    fn add_expansions(
        &mut self,
        field: usize,
        expansions: impl IntoIterator<Item = TermExpansion>,
        penalty: u8,
    ) {
        self.expansions.extend(expansions.into_iter().map(|words| FieldExpansion { field, words, penalty }));
    }
}

fn with_terms(tokens: Vec<QueryToken>, analyzer: &Analyzer) -> Rc<[TypedWord]> {
    tokens.into_iter().map(|token| TypedWord { term: analyzer.term_of_form(&token.form), token }).collect()
}

fn terms_of(words: &[TypedWord]) -> impl Iterator<Item = &str> {
    words.iter().map(|word| word.term.as_str())
}

fn pattern_of(field: usize, words: &[TypedWord]) -> Pattern {
    Pattern { field, slots: terms_of(words).map(|term| vec![Word::term(term)]).collect() }
}

fn prefixes(expansions: &[FieldExpansion]) -> impl Iterator<Item = &str> {
    expansions.iter().filter(|expansion| expansion.words.is_prefix()).map(|expansion| expansion.words.word())
}

/// Returns the byte ranges of the words that contain no shorter word of another field, in order.
fn finest_ranges(analyzed: &[FieldWords]) -> Vec<Range<usize>> {
    let words = analyzed.iter().flat_map(|field| field.words.iter());
    let mut ranges: Vec<_> = words.map(|word| word.token.range.clone()).collect();
    charged_sort::unstable(&mut ranges, |a, b| (a.end, a.len()).cmp(&(b.end, b.len())));
    ranges.dedup_by(|later, kept| later.start <= kept.start);
    ranges
}

/// Returns the word at `position` with those that adjoin it without a separator, up to [`TEXT_WORDS_MAX`] on
/// each side.
fn adjoining(words: &[TypedWord], position: usize) -> &[TypedWord] {
    let before = words[..=position].windows(2).rev().take(TEXT_WORDS_MAX).take_while(are_adjoining).count();
    let after = words[position..].windows(2).take(TEXT_WORDS_MAX).take_while(are_adjoining).count();
    &words[position - before..=position + after]
}

fn are_adjoining(pair: &&[TypedWord]) -> bool {
    pair[0].token.range.end == pair[1].token.range.start
}

/// Returns the position of the word that contains these bytes.
fn covering(words: &[TypedWord], range: &Range<usize>) -> Option<usize> {
    let position = words.partition_point(|word| word.token.range.start <= range.start).checked_sub(1)?;
    (words[position].token.range.end >= range.end).then_some(position)
}
