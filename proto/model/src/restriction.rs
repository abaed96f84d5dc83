//! The part of a shared collection that a caller may use: the records that match a row filter, without the
//! hidden fields.
//!
//! Invariant: no result depends on the other records or on the values of hidden fields. So a request must not
//! name a hidden field, a field within it, or a field that contains it.

mod patch_condition;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_meter as meter;

pub use self::patch_condition::PatchEffect;
use crate::Violation;
use crate::filter::text::{self, ClaimLookup};
use crate::filter::{CompiledFilter, Filter};
use crate::json_path::JsonPath;
use crate::record::{Payload, Value, names_on_path, visit_values};
use crate::schema::{CollectionSpec, FieldType, check_max, check_path};

const ROW_FILTER_BYTES_MAX: usize = 4_096;
/// Each reference copies its claim, and the holder of any key can sign a token with both.
const CLAIM_REFERENCES_MAX: usize = 16;
const HIDDEN_FIELDS_MAX: usize = 64;

/// A restriction as a key, a token or the configuration states it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestrictionRule {
    /// A filter in text form, in which `$token.name` is the value of a claim.
    pub row_filter: Option<String>,
    /// Dotted paths, each optionally in backquotes.
    pub hidden_fields: Vec<String>,
}

impl RestrictionRule {
    /// Rejects a rule that is invalid for any claims.
    pub fn check(&self) -> Result<(), Violation> {
        self.narrow(None, &|_| Some(Value::Int(0))).map(drop)
    }

    /// Returns a restriction that permits only the data that both `base` and this rule permit.
    ///
    /// # Errors
    /// The rule is invalid, a claim is missing, or the row filter tests a field that `base` hides.
    pub fn narrow(
        &self,
        base: Option<Arc<Restriction>>,
        claims: &ClaimLookup<'_>,
    ) -> Result<Option<Arc<Restriction>>, Violation> {
        if *self == RestrictionRule::default() {
            return Ok(base);
        }
        let mut restriction = base.map(Arc::unwrap_or_clone).unwrap_or_default();
        if let Some(source) = &self.row_filter {
            check_max("row_filter", "bytes", ROW_FILTER_BYTES_MAX, source.len())?;
            check_max("row_filter", "claims", CLAIM_REFERENCES_MAX, source.matches("$token.").count())?;
            let filter = text::parse_with_claims(source, Some(claims))
                .map_err(|error| Violation::new("row_filter", error.to_string()))?;
            // The server converts keys and computes vectors after the check of a write.
            let is_unsupported =
                |part: &Filter| matches!(part, Filter::Keys(_) | Filter::Slice(_) | Filter::HasVector(_));
            if filter.find_map(&|part| is_unsupported(part).then_some(())).is_some() {
                return Err(Violation::new("row_filter", "can test only fields, not keys or vectors"));
            }
            // The holder of a key could otherwise test its hidden fields with derived tokens.
            restriction.check_filter(&filter).map_err(|error| error.with_prefix("row_filter"))?;
            restriction.filter = restriction.and(Some(Arc::new(filter)));
        }
        check_max("hidden_fields", "paths", HIDDEN_FIELDS_MAX, self.hidden_fields.len())?;
        for text in &self.hidden_fields {
            restriction.hidden_fields.insert(hidden_path(text)?.to_owned());
        }
        Ok(Some(Arc::new(restriction)))
    }
}

/// Returns the path that an entry of [`RestrictionRule::hidden_fields`] names. A list, a pattern or the
/// position in a list would hide nothing, so each name that could be one of them needs backquotes.
fn hidden_path(text: &str) -> Result<&str, Violation> {
    let quoted = text.strip_prefix('`').and_then(|rest| rest.strip_suffix('`'));
    let path = quoted.unwrap_or(text);
    check_path("hidden_fields", path)?;
    let is_one_path = if quoted.is_some() {
        !path.contains([',', '*', '[', ']', '`']) && path.trim() == path
    } else {
        path.chars().all(|c| c.is_alphanumeric() || "._-@".contains(c))
            && !path.split('.').skip(1).any(|step| step.bytes().all(|byte| byte.is_ascii_digit()))
    };
    if is_one_path {
        return Ok(path);
    }
    let reason = format!(
        "{text:?} must be one dotted path, without , * [ ]: give each field its own entry, and put a path with \
         spaces, symbols or a number as a step into backquotes, such as `unit cost`"
    );
    Err(Violation::new("hidden_fields", reason))
}

/// The rules of a caller, with the values of its claims.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Restriction {
    filter: Option<Arc<Filter>>,
    hidden_fields: BTreeSet<String>,
}

/// Neither the text of a filter nor a JSON claim can contain NaN.
impl Eq for Restriction {}

impl Restriction {
    /// The row filter; `None`: all records are permitted.
    pub fn filter(&self) -> Option<&Arc<Filter>> {
        self.filter.as_ref()
    }

    /// Compiles the row filter, for records that the router tests itself.
    pub fn compile(&self, spec: &CollectionSpec) -> Result<CompiledFilter, Violation> {
        CompiledFilter::new(self.filter.as_deref().unwrap_or(&Filter::All(Vec::new())), spec)
    }

    /// Returns the filter for the permitted records that match `other`.
    pub fn and(&self, other: Option<Arc<Filter>>) -> Option<Arc<Filter>> {
        match (&self.filter, other) {
            (Some(own), Some(other)) => {
                Some(Arc::new(Filter::All(vec![Filter::clone(own), Arc::unwrap_or_clone(other)])))
            }
            (own, other) => other.or_else(|| own.clone()),
        }
    }

    /// Returns a field that the row filter tests with `=`, if it has several values in `payload`. Such a
    /// record would also match the filters of other customers.
    pub fn shared_field(&self, payload: &Payload) -> Option<String> {
        self.filter.as_ref()?.find_map(&|part| shared_field(part, payload).map(str::to_owned))
    }

    /// Whether any field is hidden.
    pub fn has_hidden_fields(&self) -> bool {
        !self.hidden_fields.is_empty()
    }

    /// Whether the value at a dotted path is hidden, or can contain a hidden one.
    pub fn hides(&self, path: &str) -> bool {
        self.hidden_fields.iter().any(|hidden| overlap(hidden, path))
    }

    /// Whether a vector is derived from a hidden field.
    pub fn hides_vector(&self, name: &str, spec: &CollectionSpec) -> bool {
        spec.embeddings.get(name).is_some_and(|derived| derived.fields.iter().any(|path| self.hides(path)))
    }

    /// Rejects the first path that the restriction [hides](Restriction::hides).
    pub fn check_fields(&self, paths: impl IntoIterator<Item = impl AsRef<str>>) -> Result<(), Violation> {
        match paths.into_iter().find(|path| self.hides(path.as_ref())) {
            Some(path) => Err(hidden(path.as_ref())),
            None => Ok(()),
        }
    }

    /// Like [`Restriction::check_fields`], for the fields to return. They may contain hidden ones, which
    /// [`Restriction::remove_hidden`] removes.
    pub fn check_projection(&self, paths: &[String]) -> Result<(), Violation> {
        self.check_fields(
            paths.iter().filter(|path| self.hidden_fields.iter().any(|hidden| is_within(path, hidden))),
        )
    }

    /// Rejects a condition on a hidden field.
    pub fn check_filter(&self, filter: &Filter) -> Result<(), Violation> {
        if !self.has_hidden_fields() {
            return Ok(());
        }
        filter.find_map(&|part| self.check_fields(tested_path(part)).err()).map_or(Ok(()), Err)
    }

    /// Returns the schema against which to check the filters and the queries of the caller. It lacks the
    /// hidden vectors, and its hidden fields are no text fields, so no default of a search selects them. They
    /// remain declared, because the row filter can test them.
    pub fn query_spec<'a>(&self, spec: &'a CollectionSpec) -> Cow<'a, CollectionSpec> {
        let mut visible = Cow::Borrowed(spec);
        for (path, _) in spec.fields.iter().filter(|(path, kind)| kind.is_text() && self.hides(path)) {
            visible.to_mut().fields.insert(path.clone(), FieldType::Keyword);
        }
        for name in spec.embeddings.keys().filter(|name| self.hides_vector(name, spec)) {
            visible.to_mut().vectors.remove(name);
            visible.to_mut().embeddings.remove(name);
        }
        visible
    }

    /// Removes the hidden fields. Returns the path of one that the payload contained.
    pub fn remove_hidden(&self, payload: &mut Payload) -> Option<&str> {
        let mut found = None;
        for path in &self.hidden_fields {
            if remove_path(payload, path) {
                found = Some(path.as_str());
            }
        }
        found
    }
}

fn shared_field<'a>(condition: &'a Filter, payload: &Payload) -> Option<&'a str> {
    let Filter::Equal(field, _) = condition else { return None };
    let path: Vec<String> = field.split('.').map(str::to_owned).collect();
    let mut first = None;
    visit_values(payload, &path, &mut |value| first.get_or_insert_with(|| value.clone()) != value)
        .then_some(field)
}

fn hidden(path: &str) -> Violation {
    Violation::new(format!("{path:.255}"), "the field or a part of it is hidden from the caller")
}

/// Returns the dotted path of the values that a condition reads.
fn tested_path(filter: &Filter) -> Option<Cow<'_, str>> {
    match filter {
        // The compiler rejects an invalid path.
        Filter::ValueAt(selector, _) => Some(JsonPath::parse(&selector.path).ok()?.without_brackets().into()),
        _ => filter.field().map(Cow::Borrowed),
    }
}

fn is_within(path: &str, outer: &str) -> bool {
    meter::charge(10);
    path.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

fn overlap(a: &str, b: &str) -> bool {
    is_within(a, b) || is_within(b, a)
}

/// Removes a path in each of its forms: a name can consist of several steps. Returns whether it existed.
fn remove_path(fields: &mut Payload, path: &str) -> bool {
    let count = fields.len();
    fields.retain(|name, _| !is_within(name, path));
    let mut is_found = fields.len() < count;
    for name in names_on_path(path) {
        if let Some((value, rest)) = fields.get_mut(name).zip(path.get(name.len() + 1..)) {
            is_found |= remove_below(value, rest);
        }
    }
    is_found
}

fn remove_below(value: &mut Value, path: &str) -> bool {
    meter::charge(10);
    match value {
        Value::Map(fields) => remove_path(fields, path),
        Value::List(items) => {
            items.iter_mut().fold(false, |is_found, item| remove_below(item, path) | is_found)
        }
        _ => false,
    }
}
