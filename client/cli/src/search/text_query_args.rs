//! The options of `flotilla search` for words: fields, matching, fusion and highlights.

use anyhow::ensure;
use clap::{ArgGroup, Args, ValueEnum};
use flotilla_client::{Fusion, Highlight, Hit, Search, SearchedField, TextQuery};

use crate::field_arg;

/// Options of the full-text query.
#[derive(Args, Debug)]
#[group(skip)]
#[command(group(ArgGroup::new("any_words").multiple(true).args(["text", "highlight"])))]
pub(super) struct TextQueryArgs {
    /// Text field to search or to highlight, with an optional weight such as title^2; repeatable [default:
    /// all text fields]
    #[arg(long = "text-field", value_name = "FIELD", requires = "any_words", value_parser = parse_weighted_field)]
    text_fields: Vec<WeightedField>,
    /// Score each record by its best field, instead of treating all fields as one text
    #[arg(long, requires = "text")]
    best_field: bool,
    /// Read --text as the input of a search box: "a phrase", +required, -excluded, field:word, prefix*
    #[arg(long, requires = "text", conflicts_with = "phrase")]
    syntax: bool,
    /// Match only records with at least this share of the words: 0 to 1
    #[arg(long, value_name = "SHARE", requires = "text", conflicts_with = "phrase")]
    min_match: Option<f32>,
    /// Search for stop words like for other words
    #[arg(long, requires = "any_words")]
    keep_stop_words: bool,
    /// Match records with any or with all of the words
    #[arg(long, value_enum, default_value = "any", requires = "text", conflicts_with = "phrase")]
    text_operator: TextOperatorArg,
    /// Match the words as a phrase
    #[arg(long, requires = "text")]
    pub phrase: bool,
    /// Match the last word as a prefix
    #[arg(long, requires = "text")]
    pub prefix: bool,
    /// Typing errors to tolerate in each word. auto chooses by the length of the word, and tolerates none in
    /// numbers
    #[arg(
        long,
        value_enum,
        value_name = "EDITS",
        default_value = "0",
        requires = "text",
        conflicts_with = "phrase"
    )]
    fuzzy: FuzzyArg,
    /// How a hybrid search combines both result lists [default: weighted]
    #[arg(long, value_enum, requires = "text")]
    pub fusion: Option<FusionKind>,
    /// Weight of the vector score in a weighted fusion [default: 1]
    #[arg(long, value_name = "WEIGHT", requires = "text")]
    vector_weight: Option<f32>,
    /// Weight of the text score in a weighted fusion [default: 1]
    #[arg(long, value_name = "WEIGHT", requires = "text")]
    text_weight: Option<f32>,
    /// Words to highlight in --text-field, with any kind of search [default: those of --text]
    #[arg(long, value_name = "WORDS", allow_hyphen_values = true)]
    highlight: Option<String>,
    /// Maximum number of highlighted fragments per hit and field; 0 disables them
    #[arg(long, value_name = "N", default_value_t = 1, requires = "any_words", value_parser = clap::value_parser!(u32).range(0..=100))]
    highlights: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum TextOperatorArg {
    Any,
    All,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum FusionKind {
    /// By rank (reciprocal rank fusion)
    Rrf,
    /// By normalized score
    Weighted,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum FuzzyArg {
    #[value(name = "0")]
    Zero,
    #[value(name = "1")]
    One,
    #[value(name = "2")]
    Two,
    Auto,
}

#[derive(Clone, Debug)]
struct WeightedField {
    path: String,
    weight: Option<f32>,
}

/// Parses `FIELD[^WEIGHT]`. A name that contains `^` needs backquotes.
fn parse_weighted_field(argument: &str) -> Result<WeightedField, String> {
    let Some((path, weight)) = argument.rsplit_once('^').filter(|(_, weight)| !weight.contains('`')) else {
        return Ok(WeightedField { path: field_arg::parse(argument)?, weight: None });
    };
    let weight =
        weight.parse().map_err(|_| format!("the weight must be a number, as in title^2, got `{weight}`"))?;
    Ok(WeightedField { path: field_arg::parse(path)?, weight: Some(weight) })
}

impl From<&WeightedField> for SearchedField {
    fn from(field: &WeightedField) -> SearchedField {
        SearchedField::new(&field.path).weight(field.weight.unwrap_or(1.0))
    }
}

impl TextQueryArgs {
    pub fn query(&self, text: &str) -> TextQuery {
        let query = self.plain_query(text);
        let mut query = match self.fuzzy {
            FuzzyArg::Zero => query,
            FuzzyArg::One => query.fuzzy_edits(1),
            FuzzyArg::Two => query.fuzzy_edits(2),
            FuzzyArg::Auto => query.fuzzy_auto(),
        };
        if let Some(share) = self.min_match {
            query = query.min_match(share);
        }
        let query = if self.best_field { query.best_field() } else { query };
        let query = if self.syntax { query.syntax() } else { query };
        let query = if self.text_operator == TextOperatorArg::All { query.all() } else { query };
        let query = if self.phrase { query.phrase() } else { query };
        if self.prefix { query.prefix_last() } else { query }
    }

    /// Applies the options that `--text` and `--highlight` share.
    fn plain_query(&self, text: &str) -> TextQuery {
        let query = TextQuery::in_fields(self.text_fields.iter().map(SearchedField::from), text);
        if self.keep_stop_words { query.keep_stop_words() } else { query }
    }

    pub fn with_highlight(&self, search: Search, has_text: bool) -> Search {
        if self.highlights == 0 {
            return search;
        }
        let highlight = Highlight::new().fragments(self.highlights).marks("[", "]");
        match &self.highlight {
            Some(words) => search.highlight(highlight.text(self.plain_query(words))),
            None if has_text => search.highlight(highlight),
            None => search,
        }
    }

    /// Returns the fragments of a hit. Each starts with its field, unless the arguments allow only one field.
    pub fn fragments(&self, hit: &Hit) -> Vec<String> {
        if self.text_fields.len() == 1 && !self.syntax {
            return hit.highlights.clone();
        }
        let fragments = hit.highlight_fields.iter().zip(&hit.highlights);
        fragments.map(|(field, text)| format!("{field}: {text}")).collect()
    }

    /// Returns `None` if no option of the fusion is set.
    pub fn fusion(&self) -> anyhow::Result<Option<Fusion>> {
        let has_weights = self.vector_weight.is_some() || self.text_weight.is_some();
        if self.fusion == Some(FusionKind::Rrf) {
            ensure!(!has_weights, "--vector-weight and --text-weight require --fusion weighted");
            return Ok(Some(Fusion::rrf()));
        }
        let weighted = Fusion::weighted(self.vector_weight.unwrap_or(1.0), self.text_weight.unwrap_or(1.0));
        Ok((has_weights || self.fusion.is_some()).then_some(weighted))
    }
}
