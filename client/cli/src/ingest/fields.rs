//! Combines the fields of a record. Those of the run and of the user override those from the file, because
//! they can grant access. A user's value also overrides that of a run, until a run has another one.

use anyhow::{Context as _, ensure};
use flotilla_documents::RESERVED_FIELDS;
use serde_json::{Map, Value};

use super::stored::{PartState, content_hash};

pub type Fields = Map<String, Value>;

/// Parses the values of `--field`.
pub fn parse(options: &[String]) -> anyhow::Result<Fields> {
    let fields = options.iter().map(|option| {
        let (name, value) =
            option.split_once('=').with_context(|| format!("--field: must be NAME=VALUE, got `{option}`"))?;
        ensure!(
            !name.is_empty() && !name.contains('.') && !RESERVED_FIELDS.contains(&name),
            "--field: the name must have no dot, and be none of {}, got `{name}`",
            RESERVED_FIELDS.join(", ")
        );
        Ok((name.to_owned(), serde_json::from_str(value).unwrap_or_else(|_| value.into())))
    });
    fields.collect()
}

fn hash(value: &Value) -> String {
    content_hash(value.to_string().as_bytes())
}

/// Whether a run has other fields than the earlier ones.
pub fn are_new(run: &Fields, state: &PartState) -> bool {
    run.iter().any(|(name, value)| state.run_fields.get(name) != Some(&hash(value)))
}

fn is_free((name, _): &(&String, &Value)) -> bool {
    !RESERVED_FIELDS.contains(&name.as_str())
}

/// Iterates over the fields of a stored payload that are not from its file.
pub fn own((payload, state): &(Fields, PartState)) -> impl Iterator<Item = (&String, &Value)> {
    payload.iter().filter(is_free).filter(|(name, value)| state.file_fields.get(*name) != Some(&hash(value)))
}

/// Adds the fields of the run, and those that the user has set in the `former` payload, to a payload from a
/// file. Notes their sources in `state`.
pub fn combine(
    payload: &mut Fields,
    run: &Fields,
    former: Option<&(Fields, PartState)>,
    state: &mut PartState,
) {
    let nothing = Default::default();
    let former = former.unwrap_or(&nothing);
    state.file_fields =
        payload.iter().filter(is_free).map(|(name, value)| (name.clone(), hash(value))).collect();
    state.run_fields = former.1.run_fields.clone();
    let mut own: Fields = own(former).map(|(name, value)| (name.clone(), value.clone())).collect();
    for (name, value) in run {
        let is_new = state.run_fields.insert(name.clone(), hash(value)) != Some(hash(value));
        if is_new || !own.contains_key(name) {
            own.insert(name.clone(), value.clone());
        }
    }
    // The file must not set a field of an earlier run that the user has removed.
    for name in own.keys().chain(state.run_fields.keys()) {
        state.file_fields.remove(name);
        payload.remove(name);
    }
    payload.extend(own);
}
