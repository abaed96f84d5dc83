//! The model `Qdrant/bm25`, which converts a text to a sparse vector. An index is the hash of a term. Its
//! value is the part of BM25 that depends on the text alone; the modifier `idf` of the collection adds the
//! rest during a search.

use std::collections::BTreeMap;

use flotilla_meter as meter;
use flotilla_model::Violation;
use flotilla_model::fulltext::QdrantTokenizer;
use flotilla_model::limits::{PAYLOAD_BYTES_MAX, SPARSE_PAIRS_MAX};
use flotilla_model::parse_memory::take_memory;
use flotilla_model::record::Vector;
use flotilla_model::schema::{check_max, check_range};
use murmurhash32::murmurhash3_with_seed;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::text_options::TextOptions;

/// Whether `model` names this model, which needs no configuration.
pub(crate) fn is_bm25(model: &str) -> bool {
    model.eq_ignore_ascii_case("qdrant/bm25")
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TextRole {
    Point,
    /// Each term has the weight 1.
    Query,
}

/// The member `options` of a text.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct Bm25Model {
    k: Option<f64>,
    b: Option<f64>,
    /// The assumed mean number of terms in a text.
    avg_len: Option<f64>,
    language: Option<String>,
    #[serde(flatten)]
    options: TextOptions,
    /// The options that this model ignores.
    #[serde(flatten)]
    pub(crate) others: BTreeMap<String, IgnoredAny>,
}

impl Bm25Model {
    /// Computes a vector while a request is parsed. It is empty if the text has no terms.
    ///
    /// # Errors
    /// A description for the client.
    pub(crate) fn embed(self, text: &str, role: TextRole) -> Result<Vector, String> {
        let pairs = self.weights(text, role).map_err(|violation| violation.to_string())?;
        take_memory(size_of_val(pairs.as_slice()));
        Ok(Vector::Sparse(pairs))
    }

    fn weights(self, text: &str, role: TextRole) -> Result<Vec<(u32, f32)>, Violation> {
        meter::charge(2_000);
        check_max("text", "bytes", PAYLOAD_BYTES_MAX, text.len())?;
        let k = self.k.unwrap_or(1.2);
        if !(0.0..f64::INFINITY).contains(&k) {
            return Err(Violation::new("options.k", format!("must be finite and at least 0, got {k}")));
        }
        let b = self.b.unwrap_or(0.75);
        check_range("options.b", 0.0, 1.0, b)?;
        let mean_length = self.avg_len.unwrap_or(256.0);
        if !mean_length.is_finite() || mean_length <= 0.0 {
            return Err(Violation::new(
                "options.avg_len",
                format!("must be finite and above 0, got {mean_length}"),
            ));
        }
        let rules = self.options.into_rules(Some(self.language.as_deref().unwrap_or("english")));
        let rules = rules.map_err(|violation| violation.with_prefix("options"))?;

        let mut terms: BTreeMap<u32, (String, f64)> = BTreeMap::new();
        let mut length = 0.0;
        QdrantTokenizer::new(rules.into()).tokenize(text, role == TextRole::Query, &mut |token| {
            length += 1.0;
            if terms.len() <= SPARSE_PAIRS_MAX {
                let index = murmurhash3_with_seed::<0>(token.form.as_bytes()).cast_signed().unsigned_abs();
                let (term, count) = terms.entry(index).or_insert_with(|| (token.form.to_owned(), 0.0));
                // Of two terms with the same index, the first one counts. Qdrant selects one at random.
                *count += f64::from(term == token.form);
            }
        });
        if terms.len() > SPARSE_PAIRS_MAX {
            return Err(Violation::new("text", format!("has more than {SPARSE_PAIRS_MAX} different terms")));
        }
        let length_factor = 1.0 - b + b * length / mean_length;
        let weights = terms.into_iter().map(|(index, (_, count))| match role {
            TextRole::Point => (index, (count * (k + 1.0) / k.mul_add(length_factor, count)) as f32),
            TextRole::Query => (index, 1.0),
        });
        Ok(weights.collect())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn weights(text: &str, options: Value, role: TextRole) -> Result<String, Violation> {
        let pairs = Bm25Model::deserialize(options).unwrap().weights(text, role)?;
        Ok(pairs.iter().map(|(index, weight)| format!("{index}={weight:.4}")).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn vectors_equal_those_of_qdrant() {
        for (text, options, expected) in [
            ("apple apple pie", json!({}), "207604854=1.6787 1085451005=1.9043"),
            ("university added", json!({"avg_len": 10}), "482863870=1.4865 1271291307=1.4865"),
            ("Die Häuser der Stadt", json!({"language": "de"}), "18554856=1.6832 1407327463=1.6832"),
            ("parseHTTP", json!({"tokenizer": "code"}), "218632541=1.6787 853919296=1.6787 884471572=1.6787"),
            ("to be, or not", json!({}), ""),
        ] {
            assert_eq!(weights(text, options, TextRole::Point).unwrap(), expected);
        }
        assert_eq!(weights("apples apple", json!({}), TextRole::Query).unwrap(), "1085451005=1.0000");
    }

    #[test]
    fn invalid_options_are_rejected_by_name() {
        for (name, value) in [
            ("k", json!(-1)),
            ("b", json!(1.5)),
            ("avg_len", json!(0)),
            ("language", json!("English")),
            ("language", json!("ja")),
            ("language", json!("tamil")),
            ("stopwords", json!("none")),
            ("stopwords", json!({"custom": ["a".repeat(20_000)]})),
            ("stemmer", json!({"type": "snowball", "language": "basque"})),
            ("stemmer", json!({"type": "snowball"})),
        ] {
            let violation = weights("a", json!({name: value}), TextRole::Query).unwrap_err();
            assert_eq!(violation.field, format!("options.{name}"));
        }
    }

    #[test]
    fn number_of_terms_is_limited() {
        let text: String = (0..2 * SPARSE_PAIRS_MAX).map(|number| format!("{number} ")).collect();
        assert_eq!(weights(&text, json!({}), TextRole::Point).unwrap_err().field, "text");
    }
}
