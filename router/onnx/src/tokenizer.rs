//! Converts texts into the tokens of a model, with bounded work for texts of any length.

use flotilla_models::Error;
use tokenizers::{Encoding, PostProcessor, TruncationParams, truncate_encodings};

use crate::failure::OrFaulty;
use crate::settings::Settings;

/// With this many bytes for each allowed token, the beginning of most texts exceeds the limit.
const TOKEN_BYTES_USUAL: usize = 8;
/// A text is cut after this many bytes for each allowed token, even if it has fewer tokens.
const TOKEN_BYTES_MAX: usize = 64;
const FAILURE: &str = "the tokenizer failed";

/// The input of the graph for a text, or for a query and a text. It is not empty and has no padding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sequence {
    pub ids: Vec<u32>,
    /// Distinguishes the tokens of the query from those of the text.
    pub type_ids: Vec<u32>,
    pub is_truncated: bool,
}

pub(crate) struct Tokenizer {
    inner: tokenizers::Tokenizer,
    tokens_max: usize,
    is_lowercased: bool,
}

impl Tokenizer {
    pub fn new(json: &[u8], settings: &Settings) -> Result<Tokenizer, Error> {
        let mut inner = tokenizers::Tokenizer::from_bytes(json).or_faulty("cannot read `tokenizer.json`")?;
        // The file contains the options of the last call before it was saved, not those of the model.
        inner.with_padding(None).with_truncation(None).or_faulty(FAILURE)?;
        Ok(Tokenizer { inner, tokens_max: settings.tokens_max, is_lowercased: settings.is_lowercased })
    }

    /// Encodes a text, after the query if there is one. The longer of the two is cut first.
    pub fn encode(&self, query: Option<&str>, text: &str) -> Result<Sequence, Error> {
        let (first, mut is_truncated) = self.encode_beginning(query.unwrap_or(text))?;
        let mut second = None;
        if query.is_some() {
            let (mut encoding, is_cut) = self.encode_beginning(text)?;
            encoding.set_type_ids(vec![1; encoding.len()]);
            is_truncated |= is_cut;
            second = Some(encoding);
        }

        let processor = self.inner.get_post_processor();
        let special_tokens = processor.map_or(0, |processor| processor.added_tokens(second.is_some()));
        let max_length = self.tokens_max.saturating_sub(special_tokens);
        let limit = TruncationParams { max_length, ..TruncationParams::default() };
        let (mut first, mut second) = truncate_encodings(first, second, &limit).or_faulty(FAILURE)?;
        for encoding in std::iter::once(&mut first).chain(&mut second) {
            is_truncated |= !encoding.take_overflowing().is_empty();
        }

        let encoding = self.inner.post_process(first, second, true).or_faulty(FAILURE)?;
        if encoding.is_empty() {
            return Err(Error::Rejected("a text has no tokens".to_owned()));
        }
        let ids = encoding.get_ids().to_vec();
        Ok(Sequence { ids, type_ids: encoding.get_type_ids().to_vec(), is_truncated })
    }

    /// Encodes enough of a text to reach the limit. Also returns whether a part of the text remains.
    fn encode_beginning(&self, text: &str) -> Result<(Encoding, bool), Error> {
        let text = text.trim();
        let usual_end = text.floor_char_boundary(self.tokens_max * TOKEN_BYTES_USUAL);
        // A cut inside of a word could change its tokens.
        if usual_end < text.len()
            && let Some((words, _)) = text[..usual_end].rsplit_once(' ')
        {
            let encoding = self.encode_all(words)?;
            if encoding.len() > self.tokens_max {
                return Ok((encoding, true));
            }
        }
        let end = text.floor_char_boundary(self.tokens_max * TOKEN_BYTES_MAX);
        Ok((self.encode_all(&text[..end])?, end < text.len()))
    }

    pub fn encode_all(&self, text: &str) -> Result<Encoding, Error> {
        let lowercased = self.is_lowercased.then(|| text.to_lowercase());
        self.inner.encode_fast(lowercased.as_deref().unwrap_or(text), false).or_faulty(FAILURE)
    }
}
