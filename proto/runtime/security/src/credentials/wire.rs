//! Converts keys to and from the messages of the API.

use flotilla_proto::v1;

use super::{GrantRow, KeyRow, NewKey};

impl TryFrom<v1::ApiKeySpec> for NewKey {
    type Error = String;

    fn try_from(spec: v1::ApiKeySpec) -> Result<NewKey, String> {
        Ok(NewKey {
            name: spec.name,
            grants: spec.grants.iter().map(|grant| GrantRow::parse(grant)).collect::<Result<_, _>>()?,
            tenant: Some(spec.tenant).filter(|tenant| !tenant.is_empty()),
            class: Some(spec.tenant_class).filter(|class| !class.is_empty()),
            expires: (spec.expires_ms > 0).then_some(spec.expires_ms / 1_000),
            row_filter: spec.row_filter,
            hidden_fields: spec.hidden_fields,
        })
    }
}

impl From<KeyRow> for v1::ApiKey {
    fn from(row: KeyRow) -> v1::ApiKey {
        let spec = v1::ApiKeySpec {
            name: row.name,
            grants: row.grants.iter().map(GrantRow::to_string).collect(),
            tenant: row.tenant.unwrap_or_default(),
            tenant_class: row.class.unwrap_or_default(),
            expires_ms: row.expires.map_or(0, |seconds| seconds.saturating_mul(1_000).max(1)),
            row_filter: row.row_filter,
            hidden_fields: row.hidden_fields,
        };
        v1::ApiKey {
            id: row.id,
            spec: Some(spec),
            created_ms: row.created.saturating_mul(1_000),
            creator: row.creator.unwrap_or_default(),
            is_revoked: row.revoked,
        }
    }
}

/// The form that [`GrantRow::parse`] reads.
impl std::fmt::Display for GrantRow {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.collections {
            Some(names) => write!(f, "{}:{}", self.role, names.join(",")),
            None => f.write_str(&self.role),
        }
    }
}
