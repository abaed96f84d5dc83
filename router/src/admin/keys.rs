//! Creates, lists and revokes the API keys of the cluster.
//!
//! Only an administrator of all collections may do this, so no grant can exceed those of the creator. An
//! administrator with a tenant manages only the keys of that tenant.

use flotilla_model::Violation;
use flotilla_model::history::format_time;
use flotilla_model::ids::Epoch;
use flotilla_model::schema::check_max;
use flotilla_model::stored_key::{KEY_DEFINITION_BYTES_MAX, StoredKey};
use flotilla_port::budget::RequestAccount;
use flotilla_proto::access::Caller;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::{shard, v1};
use flotilla_security::cluster_keys::{self, GeneratedKey};
use flotilla_security::credentials::{NAME_BYTES_MAX, NewKey};
use prost::Message as _;
use tonic::{Code, Status};

use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::ResendPolicy;
use crate::nodes::node_client::rpc;
use crate::request::scope::Scope;

pub(crate) async fn create(
    router: &Router,
    scope: &Scope,
    request: v1::CreateKeyRequest,
    deadline: Deadline,
) -> Result<v1::CreateKeyResponse, Status> {
    // Anybody could otherwise leave a key that becomes valid when the server is protected.
    let creator =
        scope.administrator()?.filter(|caller| caller.name != Caller::ANONYMOUS).ok_or_else(|| {
            ApiError::FailedPrecondition(
            "this server requires no credentials: create the first key with `flotilla keys create --file`, \
             and set security.api_keys_file"
                .to_owned(),
        )
        })?;
    let spec = request.spec.unwrap_or_default();
    check_max("spec", "bytes", KEY_DEFINITION_BYTES_MAX, spec.encoded_len()).map_err(invalid)?;
    let key = NewKey::try_from(spec).and_then(|key| limit_to_creator(key, creator)).map_err(invalid_spec)?;
    if key.tenant.is_some() && router.tenants.settings.is_none() {
        return Err(invalid_spec("tenant: requires hub.enabled, which separates the tenants".to_owned()));
    }
    let tenant = key.tenant.clone().unwrap_or_default();
    let GeneratedKey { id, definition, secret } =
        cluster_keys::generate(key, &creator.name).map_err(invalid_spec)?;
    update(router, shard::UpdateKeyRequest { id: id.clone(), tenant, definition }, deadline).await?;
    // The router now has each earlier revocation. The key must not survive the deletion of its tenant.
    if let Err(status) = scope.administrator() {
        update(router, shard::UpdateKeyRequest { id, ..Default::default() }, deadline).await?;
        return Err(status);
    }
    scope.audit_outcome(Some(&id), Code::Ok);
    Ok(v1::CreateKeyResponse { id, key: secret.expose().to_owned() })
}

/// Gives the key the tenant, the class and the expiry of its creator.
fn limit_to_creator(mut key: NewKey, creator: &Caller) -> Result<NewKey, String> {
    if let Some(tenant) = &creator.tenant {
        inherit("tenant", &mut key.tenant, tenant)?;
        inherit("class", &mut key.class, creator.class.name())?;
    }
    // The expiry of a login token ends a session, not the rights of the user.
    if creator.key_id().is_some()
        && let Some(max) = creator.expires
    {
        let expires = *key.expires.get_or_insert(max);
        if expires > max {
            let end = format_time(max.saturating_mul(1_000)).replace(".000", "");
            return Err(format!(
                "expires_ms: a new key cannot outlast that of the caller, which ends at {end}"
            ));
        }
    }
    Ok(key)
}

fn inherit(field: &str, value: &mut Option<String>, own: &str) -> Result<(), String> {
    let value = value.get_or_insert_with(|| own.to_owned());
    if value == own {
        Ok(())
    } else {
        Err(format!("{field}: must be `{own}`, that of the caller, got `{value}`"))
    }
}

fn invalid_spec(reason: String) -> Status {
    invalid(match reason.split_once(": ").filter(|(field, _)| !field.contains(' ')) {
        Some((field, reason)) => Violation::new(field, reason).with_prefix("spec"),
        None => Violation::new("spec", reason),
    })
}

pub(crate) async fn list(
    router: &Router,
    scope: &Scope,
    deadline: Deadline,
) -> Result<v1::ListKeysResponse, Status> {
    let tenant = scope.administrator()?.and_then(|caller| caller.tenant.as_deref());
    let map = router.placement.wait_for_map(deadline).await?;
    let keys = cluster_keys::rows(&map, tenant).into_iter().map(v1::ApiKey::from).collect();
    let response = v1::ListKeysResponse { keys };
    RequestAccount::reserve_for_response(size_of_val(&response.keys[..]) + 2 * response.encoded_len())?;
    Ok(response)
}

pub(crate) async fn revoke(
    router: &Router,
    scope: &Scope,
    id: String,
    deadline: Deadline,
) -> Result<v1::RevokeKeyResponse, Status> {
    let tenant = scope.administrator()?.and_then(|caller| caller.tenant.clone()).unwrap_or_default();
    check_max("id", "bytes", NAME_BYTES_MAX, id.len()).map_err(invalid)?;
    // A whole key, sent by mistake, must not reach the log of the meta group or an error message.
    if !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(invalid(Violation::new("id", "must be the hexadecimal part ID of a key fl_ID_SECRET")));
    }
    // The meta group decides, because the map of this router may still lack a new key.
    let request = shard::UpdateKeyRequest { id: id.clone(), tenant: tenant.clone(), ..Default::default() };
    update(router, request, deadline).await?;
    let map = router.placement.wait_for_map(deadline).await?;
    let key = map.entries.get(&StoredKey::entry_name(&id)).and_then(|entry| StoredKey::decode(entry));
    if !key.is_some_and(|key| tenant.is_empty() || key.tenant == tenant) {
        return Err(ApiError::NotFound("key of the cluster", id).into());
    }
    scope.audit_outcome(Some(&id), Code::Ok);
    Ok(v1::RevokeKeyResponse {})
}

/// Returns when the change is in effect on this router.
async fn update(router: &Router, request: shard::UpdateKeyRequest, deadline: Deadline) -> Result<(), Status> {
    let response = router.fanout.meta(deadline, ResendPolicy::Always, request, rpc!(update_key)).await?;
    router.placement.wait_for(Epoch(response.epoch), deadline).await
}
