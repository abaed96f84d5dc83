//! The options that apply to each file of a run.

use anyhow::{Context as _, ensure};
use flotilla_documents::{Fields, RESERVED_FIELDS};
use flotilla_formats::text::Encoding;

pub struct RunOptions {
    pub fields: Fields,
    pub encoding: Option<&'static Encoding>,
}

impl RunOptions {
    /// Parses the values of `--field` and of `--encoding`.
    pub fn parse(fields: &[String], encoding: Option<&str>) -> anyhow::Result<RunOptions> {
        let fields = fields.iter().map(|option| {
            let (name, value) = option
                .split_once('=')
                .with_context(|| format!("--field: must be NAME=VALUE, got `{option}`"))?;
            ensure!(
                !name.is_empty() && !name.contains('.') && !RESERVED_FIELDS.contains(&name),
                "--field: the name must have no dot, and be none of {}, got `{name}`",
                RESERVED_FIELDS.join(", ")
            );
            Ok((name.to_owned(), serde_json::from_str(value).unwrap_or_else(|_| value.into())))
        });
        let encoding = encoding.map(|label| {
            Encoding::for_label_no_replacement(label.as_bytes()).with_context(|| {
                format!("--encoding: must be a label such as windows-1251 or gbk, got `{label}`")
            })
        });
        Ok(RunOptions { fields: fields.collect::<anyhow::Result<_>>()?, encoding: encoding.transpose()? })
    }
}
