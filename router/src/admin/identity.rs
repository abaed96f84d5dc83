//! Describes a caller to itself, so that a user interface can offer only the permitted actions.

use flotilla_proto::access::{Caller, Collections, Grant, Right, Rights, Role};
use flotilla_proto::v1;

/// Each role with the right that it adds, from the least to the most rights.
const ROLES: [(Role, Right); 5] = [
    (Role::Monitor, Right::Monitor),
    (Role::Read, Right::Read),
    (Role::Backup, Right::Backup),
    (Role::Write, Right::Write),
    (Role::Admin, Right::Admin),
];

/// `caller` is `None` on a port without authentication.
pub(crate) fn identify(caller: Option<&Caller>) -> v1::IdentifyResponse {
    let anonymous = Caller::with_all_collections(Caller::ANONYMOUS, Rights::DATA);
    let caller = caller.unwrap_or(&anonymous);
    v1::IdentifyResponse {
        has_authentication: *caller != anonymous,
        name: caller.name.clone(),
        tenant: caller.tenant.clone().unwrap_or_default(),
        grants: caller.grants.iter().map(grant_to_wire).collect(),
        expires_ms: caller.expires.unwrap_or(0).saturating_mul(1_000),
    }
}

fn grant_to_wire(grant: &Grant) -> v1::CallerGrant {
    let included = ROLES.iter().filter(|(_, right)| grant.rights.include(*right));
    let rights: Vec<String> = included.map(|(role, _)| role.name().to_owned()).collect();
    v1::CallerGrant {
        role: rights.last().cloned().unwrap_or_default(),
        rights,
        has_all_collections: grant.collections == Collections::All,
        collections: match &grant.collections {
            Collections::All => Vec::new(),
            Collections::Named(patterns) => patterns.clone(),
        },
    }
}
