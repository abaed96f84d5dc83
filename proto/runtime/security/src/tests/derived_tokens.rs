//! Keys of the cluster, and the tokens that their owners sign.

use flotilla_model::placement::PlacementMap;
use flotilla_model::stored_key::{KEY_ORIGIN_ENTRY, StoredKey};
use flotilla_proto::access::{Caller, Right};
use flotilla_proto::api_error::ApiError;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::cluster_keys::{self, ClusterKeys, GeneratedKey};
use crate::credentials::{GrantRow, Keys, NewKey};
use crate::{Secret, derived_token};

const NOW: u64 = 1_000;

fn generate(grants: &[&str], base: NewKey) -> GeneratedKey {
    let grants = grants.iter().map(|grant| GrantRow::parse(grant).unwrap()).collect();
    cluster_keys::generate(NewKey { name: "app".to_owned(), grants, ..base }, "ops").unwrap()
}

fn map_with(key: &GeneratedKey, is_revoked: bool) -> PlacementMap {
    let mut map = PlacementMap::default();
    let entry = StoredKey { is_revoked, tenant: "", definition: &key.definition }.encode();
    map.entries.insert(StoredKey::entry_name(&key.id), entry.into());
    map.entries.insert(KEY_ORIGIN_ENTRY.to_owned(), "first".into());
    map
}

fn restored_file(key: &GeneratedKey) -> Keys {
    Keys::parse(cluster_keys::to_key_file(&map_with(key, false)).unwrap().as_bytes()).unwrap()
}

fn validate(key: &GeneratedKey, token: &str) -> Result<Arc<Caller>, String> {
    let id = derived_token::key_id(token).ok_or("not a derived token")?;
    derived_token::validate(token, &id, &restored_file(key), NOW)
}

fn derive(key: &GeneratedKey, changes: &Value) -> Result<Arc<Caller>, String> {
    let mut claims = json!({"sub": "ann", "exp": NOW + 60, "iat": NOW});
    claims.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    validate(key, derived_token::sign(&key.secret, &claims).unwrap().expose())
}

#[test]
fn token_keeps_the_limits_of_its_key_and_errors_name_the_claim() {
    let limits = NewKey {
        tenant: Some("acme".to_owned()),
        expires: Some(NOW + 10),
        row_filter: Some("shop = 1".to_owned()),
        hidden_fields: vec!["cost".to_owned()],
        ..NewKey::default()
    };
    let key = generate(&["read:docs-*"], limits);
    let owner = restored_file(&key).find(key.secret.expose(), NOW).unwrap();
    let caller = derive(&key, &json!({})).unwrap();
    assert_eq!(caller.key_id(), Some(key.id.as_str()));
    assert_eq!(Caller { name: owner.name.clone(), ..Caller::clone(&caller) }, *owner);
    for (claims, expected) in [
        (json!({"exp": NOW}), "has expired"),
        (json!({"exp": null}), "lacks exp"),
        (json!({"exp": NOW + 90_000}), "at most 86400 s ahead, got 90000"),
        (json!({"sub": ""}), "sub"),
        (json!({"role": "admin"}), "role"),
        (json!({"role": "write"}), "role"),
        (json!({"collections": []}), "collections"),
        (json!({"collections": ["docs*"]}), "`docs*`"),
        (json!({"tenant": "beta"}), "tenant"),
        (json!({"rowFilter": "a = 1"}), "rowFilter"),
        (json!({"row_filter": ""}), "row_filter"),
        (json!({"row_filter": "a = $token.org"}), "org"),
        (json!({"row_filter": "cost > 5"}), "hidden"),
    ] {
        let error = derive(&key, &claims).unwrap_err();
        assert!(error.contains(expected), "{claims}: {error}");
    }
}

#[test]
fn neither_stored_values_nor_another_token_yield_a_signature() {
    let key = generate(&["admin"], NewKey::default());
    assert!(!key.definition.contains(key.secret.expose().rsplit('_').next().unwrap()));
    let stored: Value = serde_json::from_str(&key.definition).unwrap();
    let genuine = derived_token::sign(&key.secret, &json!({"sub": "ann", "exp": NOW + 60})).unwrap();
    let (_, signature) = genuine.expose().rsplit_once('.').unwrap();
    for field in ["sha256", "public_key"] {
        let guess = Secret::new(format!("fl_{}_{}", key.id, stored[field].as_str().unwrap()));
        let forged = derived_token::sign(&guess, &json!({"sub": "eve", "exp": NOW + 60})).unwrap();
        let (message, _) = forged.expose().rsplit_once('.').unwrap();
        for token in [forged.expose().to_owned(), format!("{message}."), format!("{message}.{signature}")] {
            assert!(validate(&key, &token).unwrap_err().contains("no key of the cluster"));
        }
    }
}

#[test]
fn restored_file_does_not_undo_a_revocation() {
    let key = generate(&["read"], NewKey::default());
    let select = |map: Option<PlacementMap>| {
        let cluster = ClusterKeys::default();
        cluster.follow(move || map.clone().map(Arc::new));
        let keys = cluster.select(&key.id, Arc::new(restored_file(&key)));
        keys.map(|keys| keys.find(key.secret.expose(), NOW).map(drop))
    };
    assert_eq!(select(Some(PlacementMap::default())).unwrap(), Ok(()));
    assert_eq!(select(Some(map_with(&key, true))).unwrap(), Err("the API key is revoked"));
    assert!(matches!(select(None), Err(ApiError::Unavailable(_))));
    // A new key has taken the place of the revoked one.
    let mut later = map_with(&generate(&["read"], NewKey::default()), false);
    assert!(select(Some(later.clone())).unwrap().is_err());
    later.entries.insert(KEY_ORIGIN_ENTRY.to_owned(), "another cluster".into());
    assert_eq!(select(Some(later)).unwrap(), Ok(()));
}

#[test]
fn file_revokes_a_key_of_the_cluster() {
    let key = generate(&["read"], NewKey::default());
    let file = Keys::parse(cluster_keys::to_key_file(&map_with(&key, true)).unwrap().as_bytes()).unwrap();
    let map = Arc::new(map_with(&key, false));
    let cluster = ClusterKeys::default();
    cluster.follow(move || Some(map.clone()));
    let keys = cluster.select(&key.id, Arc::new(file)).unwrap();
    assert_eq!(keys.find(key.secret.expose(), NOW).map(drop), Err("the API key is revoked"));
}

proptest! {
    #[test]
    fn token_has_no_right_that_its_key_lacks(
        grants in prop::array::uniform2("(monitor|read|backup|write|admin)(:[ab]{1,2}\\*?)?"),
        role in "read|write",
        collections in prop::option::of(prop::collection::vec("[ab*]{1,3}", 1..3)),
    ) {
        let key = generate(&grants.each_ref().map(String::as_str), NewKey::default());
        let owner = restored_file(&key).find(key.secret.expose(), NOW).unwrap();
        let Ok(caller) = derive(&key, &json!({"role": role, "collections": collections})) else { return Ok(()) };
        prop_assert!(!caller.has_right(Right::Admin) && !caller.has_right(Right::Backup));
        for right in [Right::Monitor, Right::Read, Right::Write] {
            for name in ["a", "b", "aa", "ab", "ba", "bb", "aab", "abb", "c"].map(Some).into_iter().chain([None]) {
                prop_assert!(caller.check(right, name).is_err() || owner.check(right, name).is_ok());
            }
        }
    }
}
