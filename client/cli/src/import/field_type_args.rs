//! Options that override the inferred field types of a new collection.

use std::collections::BTreeMap;

use anyhow::ensure;
use clap::Args;
use flotilla_model::fulltext::{Analyzer, Language, NativeRules};
use flotilla_model::schema::FieldType;

use crate::field_arg;

/// Options for the fields of a new collection.
#[derive(Args, Debug)]
pub struct FieldTypeArgs {
    /// With --create: declare a field with this type instead of the inferred one, such as title:text;
    /// repeatable
    #[arg(long = "field", value_name = "PATH:TYPE", requires = "create", value_parser = field_arg::parse_declaration)]
    declarations: Vec<(String, FieldType)>,
    /// With --create: language of the text fields, such as english. Stemming and stop words improve full-text
    /// search
    #[arg(long, value_name = "LANGUAGE", requires = "create", value_parser = parse_language)]
    language: Option<Language>,
}

impl FieldTypeArgs {
    /// Returns whether no option is set.
    pub fn is_empty(&self) -> bool {
        self.declarations.is_empty() && self.language.is_none()
    }

    /// Returns the types of `--field`.
    pub fn declared(&self) -> BTreeMap<String, FieldType> {
        self.declarations.iter().cloned().collect()
    }

    /// Gives the language to the text fields that have none. Fails if it has no effect.
    pub fn set_language(&self, fields: &mut BTreeMap<String, FieldType>) -> anyhow::Result<()> {
        let Some(language) = self.language else { return Ok(()) };
        ensure!(
            fields.values().any(FieldType::is_text),
            "--language has no effect, because the texts of all fields are short: declare a field with --field PATH:text"
        );
        for kind in fields.values_mut() {
            if let FieldType::Text(Analyzer::Native(NativeRules { language: unset @ None, .. })) = kind {
                *unset = Some(language);
            }
        }
        Ok(())
    }
}

fn parse_language(name: &str) -> Result<Language, String> {
    Language::from_name(name).ok_or_else(|| {
        format!("unknown language `{name}`; use {}", Language::ALL.map(Language::name).join(", "))
    })
}
