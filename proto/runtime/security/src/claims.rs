//! Reads the claims of a verified token. Each error names its claim.

use std::sync::Arc;

use flotilla_model::restriction::{Restriction, RestrictionRule};
use serde::Deserialize;
use serde_json::{Map, Value as Json};

use crate::credentials::NAME_BYTES_MAX;
use crate::restriction::{find_claim, narrow};

#[derive(Deserialize)]
pub(crate) struct TokenClaims(Map<String, Json>);

pub(crate) fn missing_claim(name: &str) -> String {
    format!("the token lacks the claim `{name}`")
}

impl TokenClaims {
    /// Dots in the name can separate nested claims. Null counts as missing.
    pub(crate) fn get(&self, name: &str) -> Option<&Json> {
        find_claim(&self.0, name).filter(|claim| !claim.is_null())
    }

    pub(crate) fn text(&self, name: &str) -> Result<Option<String>, String> {
        let text = self.get(name).map(String::deserialize).transpose();
        text.map_err(|_| format!("the claim `{name}` must be a text"))
    }

    pub(crate) fn texts(&self, name: &str) -> Result<Option<Vec<String>>, String> {
        let texts = self.get(name).map(Vec::deserialize).transpose();
        texts.map_err(|_| format!("the claim `{name}` must be a list of texts"))
    }

    pub(crate) fn required_text(&self, name: &str) -> Result<String, String> {
        let text = self.text(name)?.ok_or_else(|| missing_claim(name))?;
        if text.is_empty() || text.len() > NAME_BYTES_MAX {
            return Err(format!(
                "the claim `{name}` must be 1 to {NAME_BYTES_MAX} bytes, got {}",
                text.len()
            ));
        }
        Ok(text)
    }

    /// The id by which the key file can revoke the token. Entra has the claim `uti` instead of `jti`.
    pub(crate) fn id(&self) -> Result<Option<String>, String> {
        self.text("jti")?.map_or_else(|| self.text("uti"), |id| Ok(Some(id)))
    }

    /// In seconds since 1970. The library has validated the claim, and accepts fractions.
    pub(crate) fn expires(&self) -> Option<u64> {
        self.get("exp")?.as_f64().map(|seconds| seconds as u64)
    }

    /// Rejects a claim such as `rowFilter` or `collection` without the claim that it resembles, because the
    /// token would have more access than its author has intended.
    pub(crate) fn check_spelling(&self) -> Result<(), String> {
        let stem = |name: &str| name.to_lowercase().replace(['_', '-'], "").trim_suffix('s').to_owned();
        for name in self.0.keys().filter(|name| name.len() >= "rowFilter".len()) {
            let mut known = ["collections", "row_filter", "hidden_fields"].into_iter();
            if let Some(known) = known.find(|known| !self.0.contains_key(*known) && stem(known) == stem(name))
            {
                return Err(format!("the claim `{name}` restricts nothing: name it `{known}`"));
            }
        }
        Ok(())
    }

    /// Combines `rule` with the claims `row_filter` and `hidden_fields`, which can only narrow it.
    pub(crate) fn restriction(&self, rule: &RestrictionRule) -> Result<Option<Arc<Restriction>>, String> {
        let own = RestrictionRule {
            row_filter: self.text("row_filter")?,
            hidden_fields: self.texts("hidden_fields")?.unwrap_or_default(),
        };
        narrow(&own, narrow(rule, None, &self.0)?, &self.0)
    }
}
