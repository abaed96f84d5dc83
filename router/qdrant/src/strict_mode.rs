//! The strict mode of a collection: limits on requests, with the errors of Qdrant. This module contains the
//! checks that need only the request and the schema. Rates and sizes are in `usage`.

use std::collections::BTreeMap;
use std::fmt::Display;

use flotilla_model::record::Vector;
use flotilla_model::schema::CollectionSpec;
use serde::Deserialize;

use crate::failure::Failure;
use crate::filter::{FilterJson, IndexNeed};
use crate::names::shown_vector;
use crate::settings;

/// The members of `strict_mode_config`. An absent member is no limit.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct StrictMode {
    #[serde(rename = "enabled")]
    pub(crate) is_enabled: bool,
    max_query_limit: Option<usize>,
    /// In seconds.
    pub(crate) max_timeout: Option<u64>,
    pub(crate) unindexed_filtering_retrieve: Option<bool>,
    unindexed_filtering_update: Option<bool>,
    pub(crate) search_max_hnsw_ef: Option<u64>,
    pub(crate) search_allow_exact: Option<bool>,
    pub(crate) search_max_oversampling: Option<f32>,
    pub(crate) upsert_max_batchsize: Option<usize>,
    pub(crate) search_max_batchsize: Option<usize>,
    /// Both rates are in tokens per minute.
    pub(crate) read_rate_limit: Option<u64>,
    pub(crate) write_rate_limit: Option<u64>,
    pub(crate) max_points_count: Option<u64>,
    pub(crate) max_collection_vector_size_bytes: Option<u64>,
    pub(crate) max_collection_payload_size_bytes: Option<u64>,
    pub(crate) max_resident_memory_percent: Option<u64>,
    filter_max_conditions: Option<usize>,
    condition_max_size: Option<usize>,
    multivector_config: BTreeMap<String, LengthLimit>,
    sparse_config: BTreeMap<String, LengthLimit>,
    max_payload_index_count: Option<usize>,
}

#[derive(Debug, Deserialize)]
struct LengthLimit {
    #[serde(alias = "max_vectors")]
    max_length: Option<usize>,
}

impl StrictMode {
    /// Returns the limits of a collection. It has none unless the mode is enabled.
    ///
    /// # Errors
    /// Flotilla's own API has stored a value of another type.
    pub(crate) fn of(spec: &CollectionSpec) -> Result<StrictMode, Failure> {
        let config = settings::section(spec, "strict_mode_config");
        if config["enabled"] != true {
            return Ok(StrictMode::default());
        }
        StrictMode::deserialize(&config).map_err(|error| {
            Failure::bad_input(format!("the annotations `qdrant.strict_mode_config.*` are invalid: {error}"))
        })
    }

    /// Checks the filter and the limit of a read. Returns its cost in tokens.
    pub(crate) fn check_read(
        &self,
        spec: &CollectionSpec,
        filter: Option<&FilterJson>,
        limit: Option<usize>,
    ) -> Result<usize, Failure> {
        check_limit("limit", limit, self.max_query_limit)?;
        Ok(1 + self.check_filter(spec, filter, self.unindexed_filtering_retrieve)?)
    }

    /// Checks the filter that selects the points of a write.
    pub(crate) fn check_write(&self, spec: &CollectionSpec, filter: &FilterJson) -> Result<(), Failure> {
        self.check_filter(spec, Some(filter), self.unindexed_filtering_update).map(drop)
    }

    /// Returns the number of conditions.
    fn check_filter(
        &self,
        spec: &CollectionSpec,
        filter: Option<&FilterJson>,
        allows_unindexed: Option<bool>,
    ) -> Result<usize, Failure> {
        let Some(filter) = filter.filter(|_| self.is_enabled) else { return Ok(0) };
        let profile = filter.profile(spec);
        if let (Some(false), Some((path, need))) = (allows_unindexed, profile.unindexed) {
            return Err(missing_index(&path, need, "filter"));
        }
        for (subject, value, max, help) in [
            ("Filter condition", profile.conditions, self.filter_max_conditions, "Use fewer conditions."),
            ("Condition size", profile.condition_size, self.condition_max_size, "Use fewer values."),
        ] {
            if let Some(max) = max.filter(|max| value > *max) {
                return Err(rejection(format!("{subject} limit reached ({value} > {max})"), help));
            }
        }
        Ok(profile.conditions)
    }

    pub(crate) fn check_exact(&self, is_exact: Option<bool>) -> Result<(), Failure> {
        if is_exact == Some(true) && self.search_allow_exact == Some(false) {
            return Err(rejection("Exact search disabled!", "Set exact=false."));
        }
        Ok(())
    }

    /// Checks the dotted path of a field that forms groups or facets.
    pub(crate) fn check_grouping(&self, spec: &CollectionSpec, path: &str) -> Result<(), Failure> {
        if self.unindexed_filtering_retrieve != Some(false) || IndexNeed::EQUALITY.is_met(spec, path) {
            return Ok(());
        }
        let reason = match spec.fields.get(path) {
            None => format!("Index required but not found for \"{path:.300}\""),
            Some(kind) if kind.is_text() => format!("Index of type \"Text\" found for \"{path}\""),
            Some(kind) => format!("Index of type \"{kind:?}\" found for \"{path}\""),
        };
        Err(rejection(reason, "Create an index supporting `match` for this key."))
    }

    /// Checks the length of a written vector.
    pub(crate) fn check_vector(&self, stored_name: &str, vector: &Vector) -> Result<(), Failure> {
        let (limits, len, form, items) = match vector {
            Vector::Multi(rows) => (&self.multivector_config, rows.len(), "Multivector", "vectors"),
            Vector::Sparse(pairs) => (&self.sparse_config, pairs.len(), "Sparse vector", "indices"),
            Vector::Dense(_) | Vector::Passages(_) => return Ok(()),
        };
        let name = shown_vector(stored_name);
        match limits.get(&*name).and_then(|limit| limit.max_length) {
            Some(max) if len > max => Err(Failure::bad_request(&format!(
                "{form} '{name}' has a limit of {max} {items}, but {len} were provided!"
            ))),
            _ => Ok(()),
        }
    }

    pub(crate) fn check_new_index(&self, spec: &CollectionSpec) -> Result<(), Failure> {
        match self.max_payload_index_count {
            Some(max) if spec.fields.len() >= max => Err(rejection(
                format!("Collection already has the maximum number of payload indices ({max})"),
                "Please delete an existing index before creating a new one.",
            )),
            _ => Ok(()),
        }
    }
}

/// Rejects the parameter `name` if both it and its maximum are present, and it is larger.
pub(crate) fn check_limit<T: PartialOrd + Display>(
    name: &str,
    value: Option<T>,
    max: Option<T>,
) -> Result<(), Failure> {
    match value.zip(max) {
        Some((value, max)) if value > max => Err(rejection(
            format!("Limit exceeded {value} > {max} for \"{name}\""),
            format!("Reduce the \"{name}\" parameter to or below {max}."),
        )),
        _ => Ok(()),
    }
}

/// `part` names the part of the request that contains the field.
pub(crate) fn missing_index(path: &str, need: IndexNeed, part: &str) -> Failure {
    let types = need.types.join(", ");
    rejection(
        format!("Index required but not found for \"{path:.300}\" of one of the following types: [{types}]"),
        format!("Create an index for this key or use a different {part}."),
    )
}

pub(crate) fn rejection(reason: impl Display, help: impl Display) -> Failure {
    Failure::bad_request(&format!("{reason}. Help: {help}"))
}
