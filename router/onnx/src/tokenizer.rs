//! Converts texts into the tokens of a model, with bounded work for texts of any length.

use std::borrow::Cow;

use flotilla_models::Error;
use tokenizers::{EncodeOptions, Inputs, TruncationParams};

use crate::failure::OrFaulty;
use crate::files::Kind;
use crate::settings::Settings;

/// With this many bytes for each allowed token, the beginning of most texts exceeds the limit.
const TOKEN_BYTES_USUAL: usize = 8;
/// A text is cut after this many bytes for each allowed token, even if it has fewer tokens.
const TOKEN_BYTES_MAX: usize = 64;
const FAILURE: &str = "the tokenizer failed";

/// The input of the graph for a text, or for a query and a text. Only that of a static model can be empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sequence {
    pub ids: Vec<u32>,
    /// Distinguishes the tokens of the query from those of the text.
    pub type_ids: Vec<u32>,
    pub is_truncated: bool,
}

/// Enough of a text to reach the limit of tokens.
struct Beginning {
    text: String,
    tokens: usize,
    is_cut: bool,
}

pub(crate) struct Tokenizer {
    inner: tokenizers::Tokenizer,
    tokens_max: usize,
    is_lowercased: bool,
    is_static: bool,
    /// The token that a static model omits.
    unknown: Option<u32>,
    padding: Option<u32>,
}

impl Tokenizer {
    pub fn new(json: &[u8], settings: &Settings) -> Result<Tokenizer, Error> {
        let inner = tokenizers::from_bytes(json).or_faulty("cannot read `tokenizer.json`")?;
        let mut unknown = None;
        if let Kind::Static { is_model2vec: true, .. } = settings.kind {
            let model = &serde_json::from_slice::<serde_json::Value>(json).unwrap_or_default()["model"];
            let by_name = model["unk_token"].as_str().and_then(|token| inner.token_to_id(token));
            unknown = by_name.or(model["unk_id"].as_u64().map(|id| id as u32));
        }
        let padding = settings.padding.as_ref().map(|token| inner.token_to_id(token).ok_or(token));
        Ok(Tokenizer {
            padding: padding.transpose().or_faulty("`tokenizer.json` lacks the token")?,
            inner,
            tokens_max: settings.tokens_max,
            is_lowercased: settings.is_lowercased,
            is_static: matches!(settings.kind, Kind::Static { .. }),
            unknown,
        })
    }

    /// Encodes a text, after the query if there is one. The longer of the two is cut first.
    pub fn encode(&self, query: Option<&str>, text: &str) -> Result<Sequence, Error> {
        if self.is_static {
            let end = text.floor_char_boundary(self.tokens_max * TOKEN_BYTES_MAX);
            let mut ids = self.tokens(&text[..end])?;
            let is_truncated = end < text.len() || ids.len() > self.tokens_max;
            ids.truncate(self.tokens_max);
            ids.retain(|id| Some(*id) != self.unknown);
            return Ok(Sequence { ids, type_ids: Vec::new(), is_truncated });
        }
        let templates = self.inner.get_post_processor();
        let text = self.beginning(text)?;
        let (input, tokens, is_cut) = match query.map(|query| self.beginning(query)).transpose()? {
            None => (Inputs::from(text.text), templates.single().n_special() + text.tokens, text.is_cut),
            Some(query) => {
                let tokens = templates.pair().n_special() + query.tokens + text.tokens;
                (Inputs::from((query.text, text.text)), tokens, query.is_cut || text.is_cut)
            }
        };

        // The file contains the options of the last call before it was saved, not those of the model.
        let options = EncodeOptions::default().without_padding();
        let options = options.with_truncation(TruncationParams::new(self.tokens_max));
        let encoding = self.inner.encode(input, &options).wait().or_faulty(FAILURE)?.pop();
        let Some(encoding) = encoding.filter(|encoding| !encoding.is_empty()) else {
            return Err(Error::Rejected("a text has no tokens".to_owned()));
        };
        let type_ids = match encoding.type_ids() {
            Some(type_ids) => type_ids.iter().map(|&id| id.into()).collect(),
            None => vec![0; encoding.len()],
        };
        let is_truncated = is_cut || tokens > self.tokens_max;
        let mut ids = encoding.ids().to_vec();
        if let Some(padding) = self.padding {
            ids.resize(self.tokens_max, padding);
        }
        Ok(Sequence { ids, type_ids, is_truncated })
    }

    fn beginning(&self, text: &str) -> Result<Beginning, Error> {
        let text = text.trim();
        let until = |end: usize| {
            let part = self.in_case_of_model(&text[..end]);
            Ok(Beginning {
                tokens: self.tokens(&text[..end])?.len(),
                text: part.into_owned(),
                is_cut: end < text.len(),
            })
        };
        let usual_end = text.floor_char_boundary(self.tokens_max * TOKEN_BYTES_USUAL);
        // A cut inside of a word could change its tokens.
        if usual_end < text.len()
            && let Some(end) = text[..usual_end].rfind(' ')
        {
            let words = until(end)?;
            if words.tokens > self.tokens_max {
                return Ok(words);
            }
        }
        until(text.floor_char_boundary(self.tokens_max * TOKEN_BYTES_MAX))
    }

    /// Returns the tokens of a text, without special tokens.
    pub fn tokens(&self, text: &str) -> Result<Vec<u32>, Error> {
        let options = EncodeOptions::no_specials().without_padding().without_truncation();
        let mut tokens = Vec::new();
        self.inner.encode_into(&self.in_case_of_model(text), &options, &mut tokens).or_faulty(FAILURE)?;
        Ok(tokens.into_iter().map(u32::from).collect())
    }

    fn in_case_of_model<'a>(&self, text: &'a str) -> Cow<'a, str> {
        if self.is_lowercased { text.to_lowercase().into() } else { text.into() }
    }
}
