//! The conditions of a filter as the strict mode counts them, and the payload indexes that they need.

use flotilla_meter as meter;
use flotilla_model::limits::NAME_BYTES_MAX;
use flotilla_model::record::{Value, parse_uuid};
use flotilla_model::schema::{CollectionSpec, FieldType};

use super::super::{CONDITION_WORK, Condition, FilterJson};
use super::{Flag, Literal, Match};
use crate::json_path::JsonPath;
use crate::settings;

/// The payload indexes that support a test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IndexNeed {
    /// The names of their types.
    pub(crate) types: &'static [&'static str],
    /// A parameter that the index must enable, and its default.
    parameter: Option<(&'static str, bool)>,
}

impl IndexNeed {
    /// Supports groups and facets.
    pub(crate) const EQUALITY: IndexNeed =
        IndexNeed::of(&["bool", "integer", "keyword", "uuid"]).with("lookup", true);

    pub(crate) const fn of(types: &'static [&'static str]) -> IndexNeed {
        IndexNeed { types, parameter: None }
    }

    const fn with(self, parameter: &'static str, default: bool) -> IndexNeed {
        IndexNeed { parameter: Some((parameter, default)), ..self }
    }

    /// Whether the field with this dotted path has such an index.
    pub(crate) fn is_met(self, spec: &CollectionSpec, path: &str) -> bool {
        match spec.fields.get(path) {
            None => false,
            Some(FieldType::Text(analyzer)) => {
                let lacks_phrases = analyzer.qdrant().is_some_and(|rules| !rules.has_phrase_matching);
                self.types.contains(&"text") && !(self.parameter.is_some() && lacks_phrases)
            }
            Some(kind) => {
                self.types.contains(&kind.name().as_str())
                    && self.parameter.is_none_or(|(name, default)| {
                        settings::index_parameters(spec, path)[name].as_bool().unwrap_or(default)
                    })
            }
        }
    }
}

/// The properties of a filter that the strict mode limits.
#[derive(Debug, Default)]
pub(crate) struct FilterProfile {
    /// Counts the conditions on all levels, but not the filters around them.
    pub(crate) conditions: usize,
    /// The highest number of values or ids in a condition.
    pub(crate) condition_size: usize,
    /// The first field without a suitable index.
    pub(crate) unindexed: Option<(String, IndexNeed)>,
    /// Whether a condition tests a field with the parameter `is_tenant`.
    pub(crate) has_tenant: bool,
}

impl FilterJson {
    pub(crate) fn profile(&self, spec: &CollectionSpec) -> FilterProfile {
        let mut profile = FilterProfile::default();
        self.conditions().for_each(|condition| profile.add(condition, spec, None));
        profile
    }

    fn conditions(&self) -> impl Iterator<Item = &Condition> {
        let lists = [&self.must, &self.should, &self.must_not].into_iter().flatten();
        lists.chain(self.min_should.as_ref().map(|min| &min.conditions)).flat_map(|list| &list.0)
    }
}

impl FilterProfile {
    /// Within `nested`, `list` is the dotted path of the list.
    fn add(&mut self, condition: &Condition, spec: &CollectionSpec, list: Option<&str>) {
        meter::charge(CONDITION_WORK);
        if let Some(nested) = &condition.nested {
            let mut list = whole_path(list, &nested.key);
            // No declared field has a longer path, and each condition would copy it.
            list.truncate(list.floor_char_boundary(NAME_BYTES_MAX));
            return nested.filter.conditions().for_each(|inner| self.add(inner, spec, Some(&list)));
        }
        let lists = [&condition.must, &condition.should, &condition.must_not].into_iter().flatten();
        let mut lists = lists.chain(condition.min_should.as_ref().map(|min| &min.conditions)).peekable();
        if lists.peek().is_some() {
            return lists.flat_map(|list| &list.0).for_each(|inner| self.add(inner, spec, list));
        }
        self.conditions += 1;
        let values = condition.r#match.as_ref().and_then(|test| test.any.as_ref().or(test.except.as_ref()));
        let size = values.map(|values| values.0.len()).or(condition.has_id.as_ref().map(|ids| ids.0.len()));
        self.condition_size = self.condition_size.max(size.unwrap_or(0));
        let key = match (&condition.key, &condition.is_empty, &condition.is_null) {
            (Some(key), ..) | (_, Some(Flag::Of(key)), _) | (.., Some(Flag::Of(key))) => key,
            _ => return,
        };
        let path = whole_path(list, key);
        self.has_tenant |= settings::index_parameters(spec, &path)["is_tenant"] == true;
        if self.unindexed.is_none()
            && let Some(need) = condition.index_need()
            && !need.is_met(spec, &path)
        {
            self.unindexed = Some((path, need));
        }
    }
}

impl Condition {
    fn index_need(&self) -> Option<IndexNeed> {
        if let Some(test) = &self.r#match {
            return test.index_need();
        }
        Some(if let Some(range) = &self.range {
            let mut bounds = [&range.gt, &range.gte, &range.lt, &range.lte].into_iter().flatten();
            if bounds.any(|bound| matches!(bound.0, Value::Text(_))) {
                IndexNeed::of(&["datetime"])
            } else {
                IndexNeed::of(&["float", "integer"]).with("range", true)
            }
        } else if self.has_geo_tests() {
            IndexNeed::of(&["geo"])
        } else {
            IndexNeed::of(&["bool", "datetime", "float", "geo", "integer", "keyword", "text", "uuid"])
        })
    }
}

impl Match {
    /// Returns `None` for an empty list of values.
    fn index_need(&self) -> Option<IndexNeed> {
        let values = match self {
            Match { value: Some(value), .. } => std::slice::from_ref(value),
            Match { any: Some(values), .. } | Match { except: Some(values), .. } => &values.0,
            Match { phrase: Some(_), .. } => {
                return Some(IndexNeed::of(&["text"]).with("phrase_matching", false));
            }
            Match { prefix: Some(_), .. } => return Some(IndexNeed::of(&["keyword"]).with("prefix", false)),
            Match { substring: Some(_), .. } => return Some(IndexNeed::of(&["keyword"])),
            _ => return Some(IndexNeed::of(&["text"])),
        };
        Some(match values.first()?.0 {
            Value::Text(_) if values.iter().all(is_uuid) => IndexNeed::of(&["keyword", "uuid"]),
            Value::Text(_) => IndexNeed::of(&["keyword"]),
            Value::Bool(_) => IndexNeed::of(&["bool"]),
            _ => IndexNeed::of(&["integer"]).with("lookup", true),
        })
    }
}

fn whole_path(list: Option<&str>, key: &JsonPath) -> String {
    let path = key.without_brackets();
    if let Some(list) = list { format!("{list}.{path}") } else { path }
}

fn is_uuid(literal: &Literal) -> bool {
    matches!(&literal.0, Value::Text(text) if parse_uuid(text).is_some())
}
