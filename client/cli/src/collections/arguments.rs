//! Parses the definitions of vectors and fields on the command line.

use flotilla_model::schema::VectorForm;
use itertools::Itertools as _;

use super::*;
use crate::import::{DatatypeArg, DistanceArg, index_kind};
use crate::output::value_name;

pub(super) fn parse_ef_search(word: &str) -> Result<(String, u32), String> {
    let (name, ef) = word.rsplit_once(':').ok_or("expected VECTOR:N")?;
    Ok((name.to_owned(), ef.parse().map_err(|_| format!("`{ef}` is not an integer"))?))
}

/// Parses `[VECTOR:]SHARE`. The name is empty for all vectors, and the share `default` gives no target.
pub(super) fn parse_target_recall(word: &str) -> Result<(String, Option<TargetRecall>), String> {
    let (name, share) = word.rsplit_once(':').unwrap_or(("", word));
    let target = if share == "default" { None } else { Some(share.parse()?) };
    Ok((name.to_owned(), target))
}

pub(super) fn parse_vector(word: &str) -> Result<(String, VectorSpec), String> {
    let parts: Vec<&str> = word.split(':').collect();
    let (name, dims) = match parts.as_slice() {
        [name, dims, ..] if parts.len() <= 4 => (*name, *dims),
        _ => return Err("expected NAME:DIMS[:DISTANCE[:INDEX]], such as default:384".to_owned()),
    };
    let (dims, form) = parse_vector_form(dims)?;
    let distance = match parts.get(2) {
        None => form.distance(),
        Some(word) => parse_option::<DistanceArg>("distance", word)?.into(),
    };
    let index = match (parts.get(3), form) {
        (Some(word), _) => index_kind(word).map_err(|error| error.to_string())?,
        (None, VectorForm::Dense(_)) => IndexKind::SERVER_DEFAULT,
        (None, _) => IndexKind::Flat,
    };
    Ok((name.to_owned(), VectorSpec { dims, distance, index, form }))
}

/// Parses the size of a vector: dimensions, datatype and kind.
fn parse_vector_form(word: &str) -> Result<(u32, VectorForm), String> {
    if word == VectorForm::Sparse.name() {
        return Ok((0, VectorForm::Sparse));
    }
    let (word, is_multi) = word.strip_suffix("/multi").map_or((word, false), |word| (word, true));
    let (dims, datatype) = word.split_once('/').unwrap_or((word, "f32"));
    let datatype = parse_option::<DatatypeArg>("datatype", datatype)?.into();
    let dims = dims
        .parse()
        .map_err(|_| format!("the number of dimensions must be a positive integer, got `{dims}`"))?;
    Ok((dims, if is_multi { VectorForm::Multi(datatype) } else { VectorForm::Dense(datatype) }))
}

/// Parses a word with the names of an option of `flotilla import`.
fn parse_option<T: ValueEnum>(kind: &str, word: &str) -> Result<T, String> {
    T::from_str(word, false).map_err(|_| {
        format!("unknown {kind} `{word}`; use {}", T::value_variants().iter().map(value_name).join(", "))
    })
}

pub(super) fn parse_delimiter(word: &str) -> Result<u8, String> {
    match word.as_bytes() {
        [byte] if byte.is_ascii() && !byte.is_ascii_control() => Ok(*byte),
        _ => Err("expected one ASCII character".to_owned()),
    }
}
